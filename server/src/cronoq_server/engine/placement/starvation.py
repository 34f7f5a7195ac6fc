"""The starvation guard, which lets a task collect several scarce resources.

A claim lasts for one round and needs a free slot, so a task that needs two resources which are
never free together could wait for ever. Per class, the task that has waited longest for resources
therefore counts as *starved*, if that is a minute or more. Amounts are *reserved* for it:
lower-ranked tasks treat them as taken.

Its wait may last a day, so the next oldest task that needs none of its shared accounts is starved
too, and so on. While it lacks an amount of stage 1 or 2 below, it stands only for the tasks that
need exactly its shared accounts. These further tasks are never passed over (see below): behind an
older backlog, they would idle their amounts for as long as that lasts.

Only tasks that resources keep from starting count. One that waits behind busy slots would idle its
amounts for as long as those run, so it needs a free slot. If another task takes that slot, it is
*passed over*, and stays starved without one. Otherwise it could lose every slot in the same way.
That lasts for a minute, since the other task may run for hours; then it reserves nothing until it
is offered a slot again. Each time that a slot comes too late for it, its *patience* doubles, so it
does start in the end.

A starved task that has a slot and all its amounts *yields*: it reserves nothing, and starts in the
usual order. Every task of an old backlog becomes starved in its turn, so starting it first would
override priorities, deadlines and fair share. A minute after its first chance, it does start first,
unless a better-ranked starved task yields in its pool or at one of its accounts. During that
minute it is never passed over: it would idle its amounts for a slot that it then yields again. Nor
is it while a better-ranked starved task yields in its pool.

A reserved amount is idle until the task starts. So the task collects its resources in a fixed
order, and reserves nothing beyond the first one that it lacks. It keeps what it has collected, so
it does get all of them. The order puts the likely long waits first:

1. private accounts, quotas first, since other tenants must not wait for a task at its own limit;
2. shared *quotas*: buckets that take more than a minute to gain the amount;
3. shared semaphores;
4. the other shared buckets.

It leaves out the shared semaphores until it has had all its other amounts once. Otherwise a backlog
behind a rate limit would idle a permit during each task's wait for a token, which is all the time.
It also leaves them out while it lacks tokens that a better-ranked task has reserved. A task that
needs a quota leaves out its private semaphores likewise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush
from itertools import accumulate
from typing import TypeAlias

from cronoq_server.engine.placement.fifo_queue import queue_order
from cronoq_server.engine.placement.pool_queues import PRIORITIES, PoolQueues, is_waiting
from cronoq_server.engine.placement.resources import Needs, Resource
from cronoq_server.engine.placement.urgency import FOREVER, SECOND, Rank, rank_of
from cronoq_server.engine.placement.waiting import WaitingTask

STARVATION_AGE = 60 * SECOND
STARVED_MAX = 8  # per class; each one costs time in every round
_SHARED_SEMAPHORE = 3

Starved: TypeAlias = list[tuple[Rank, WaitingTask, PoolQueues]]


def has_free_slot(task: WaitingTask, pool: PoolQueues) -> bool:
    """Returns whether a worker that fits a waiting task with resources has a free slot."""
    return bool(pool.waiters[task.priority].bit_of(task) & pool.gates.free_bits)


def offered_a_slot(starved: Starved) -> Starved:
    """Returns the oldest starved task of each class, if it has a free slot."""
    oldest_last = sorted(starved, key=lambda entry: queue_order(entry[1]), reverse=True)
    by_class = {entry[1].priority: entry for entry in oldest_last}
    return [entry for entry in by_class.values() if has_free_slot(entry[1], entry[2])]


def note_passed_over(offered: Starved, now: int) -> None:
    """Notes which of the starved tasks that had a slot before a round have lost it."""
    for _, task, pool in offered:
        if now < pool.yields_until.get(task.id, now):
            if pool.passed_over[task.priority] is task:
                pool.passed_over[task.priority] = None
        elif is_waiting(task) and not has_free_slot(task, pool):
            until, length = pool.patience.get(task.id, (FOREVER, STARVATION_AGE))
            if until <= now:
                length *= 2
            pool.passed_over[task.priority] = task
            pool.patience[task.id] = now + length, length


def starved_tasks(pools: Iterable[PoolQueues], now: int) -> Starved:
    """Returns the starved tasks of all classes, best rank first."""
    starved = [
        (rank_of(task, now), task, pool)
        for task, pool in in_line(pools, now)
        if now - task.since >= STARVATION_AGE
    ]
    starved.sort(key=lambda entry: entry[0])
    return starved


def in_line(pools: Iterable[PoolQueues], now: int) -> Iterator[tuple[WaitingTask, PoolQueues]]:
    """Yields the starved tasks of each class, and the task that will be starved next."""
    active = [pool for pool in pools if pool.has_waiters and not pool.paused]
    for priority in PRIORITIES:
        heads = [
            (task.since, task.id, task, pool)
            for pool in active
            if (task := _longest_short(pool, priority, now)) is not None
        ]
        if heads:
            yield from _in_line_of_class(heads, now)


def _in_line_of_class(
    heads: list[tuple[int, int, WaitingTask, PoolQueues]], now: int
) -> Iterator[tuple[WaitingTask, PoolQueues]]:
    heapify(heads)
    chosen: set[tuple[Resource, ...]] = set()
    skipped: defaultdict[int, int] = defaultdict(int)  # gates, by pool
    collected: set[Resource] = set()
    while heads and len(chosen) < STARVED_MAX:
        since, _, task, pool = heappop(heads)
        shared = task.demand.gate.accounts
        if shared not in chosen and collected.isdisjoint(shared):
            yield task, pool
            if now - since < STARVATION_AGE:
                return
            chosen.add(shared)
            if not _awaits_quota(task, now):
                collected.update(shared)
        skipped[pool.index] |= pool.gates.by_accounts[shared]
        for account in collected.intersection(shared):
            skipped[pool.index] |= pool.gates.behind(account)
        if following := _longest_short(pool, task.priority, now, skipped[pool.index]):
            heappush(heads, (following.since, following.id, following, pool))


def _longest_short(
    pool: PoolQueues, priority: int, now: int, skipped_bits: int = 0
) -> WaitingTask | None:
    """Returns the oldest task of a class that wants resources and has a slot or was passed over."""
    waiters, passed = pool.waiters[priority], pool.passed_over[priority]
    task = waiters.first(pool.gates.free_bits & ~skipped_bits)
    if passed is None or pool.patience[passed.id][0] <= now:
        return task
    if not waiters.bit_of(passed) & pool.gates.connected_bits & ~skipped_bits:
        return task
    return task if task and queue_order(task) < queue_order(passed) else passed


def _awaits_quota(task: WaitingTask, now: int) -> bool:
    """Whether it lacks an amount of the first two stages, and so reserves none of the others."""
    for need in task.demand.needs:
        account, amount = need
        if _stage(need) < _SHARED_SEMAPHORE:
            if account.is_bucket:
                account.refill(now)
            if account.available < amount:
                return True
    return False


class Reservations:
    """What the starved tasks of one round keep from lower-ranked tasks.

    Attributes:
        by_account: For each account, the ranks of the tasks that reserve some, and their amounts.
    """

    __slots__ = ("by_account",)

    def __init__(self) -> None:
        self.by_account: dict[Resource, list[tuple[Rank, int]]] = {}

    def above(self, account: Resource, rank: Rank) -> int:
        """Returns how much of an account is reserved for tasks that outrank this rank."""
        return sum(amount for holder, amount in self.by_account.get(account, ()) if holder < rank)

    def leave_enough(self, needs: Needs, now: int) -> bool:
        """Returns whether all these amounts are available beside the reserved ones."""
        return all(self._unreserved(account, now) >= amount for account, amount in needs)

    def to_collect(self, task: WaitingTask, pool: PoolQueues, needs: Needs, now: int) -> Needs:
        """Returns the needs for which a starved task may reserve by now."""
        others = tuple(need for need in needs if _stage(need) != _SHARED_SEMAPHORE)
        if any(map(is_quota, needs)):
            others = tuple(need for need in others if need[0].is_bucket)
        lacking = [account for account, amount in others if self._unreserved(account, now) < amount]
        if not lacking:
            pool.collects_permits.add(task.id)
        is_outranked = any(account in self.by_account for account in lacking)
        return needs if task.id in pool.collects_permits and not is_outranked else others

    def next_level(self, bucket: Resource, wanted: int) -> int:
        """Returns `wanted`, or a lower level at which a starved task has the tokens it reserved."""
        levels = accumulate(amount for _, amount in self.by_account.get(bucket, ()))
        return min(wanted, next((level for level in levels if level > bucket.available), wanted))

    def add(self, needs: Needs, rank: Rank, now: int) -> None:
        """Reserves a task's amounts, up to and including the first one that it lacks."""
        for account, amount in sorted(needs, key=_stage):
            is_lacking = self._unreserved(account, now) < amount
            self.by_account.setdefault(account, []).append((rank, amount))
            if is_lacking:
                return

    def _unreserved(self, account: Resource, now: int) -> int:
        if account.is_bucket:
            account.refill(now)
        return account.available - sum(amount for _, amount in self.by_account.get(account, ()))


def _stage(need: tuple[Resource, int]) -> int:
    """The position of a need in the module's order. Needs are sorted by name, which breaks ties."""
    account = need[0]
    if account.is_private:
        return 0 if is_quota(need) else 1
    if not account.is_bucket:
        return _SHARED_SEMAPHORE
    return 2 if is_quota(need) else 4


def is_quota(need: tuple[Resource, int]) -> bool:
    """Whether it is an amount that its bucket takes more than a minute to gain."""
    account, amount = need
    return account.is_bucket and amount * SECOND > account.rate * STARVATION_AGE
