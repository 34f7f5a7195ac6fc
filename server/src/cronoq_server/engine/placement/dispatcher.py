"""Selects the tasks that start in one step, in greedy rounds.

A round begins with the starved tasks (see `starvation`). Then it takes the best queued task again
and again: by score, then ready since, then id, over all classes and pools; in a fair class the best
of the tenant whose turn it is. If the task's resources are available, it starts. If not, it stays
and *claims* what it is short of: no lower-ranked task takes any of that in this round. When a round
started something and something is claimed, another round begins.

A class of a fair pool overtakes a higher one only if it outranks all tenants there. Otherwise a new
task of the tenant whose turn it is would hold up the overdue tasks of all others.

Rules a change must keep:

- Within a round gates only close, so the best task of a queue stays the best while its gate is
  open. When it closes, the next one of a queue ranks lower, that of the next tenant maybe higher.
- A pool may be skipped (`is_dirty` False) only after a round in which nobody was short of
  anything: then nothing in it can start before a slot, an account or a task comes.
- A closed account has less than one permit or token, or is claimed.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import TypeAlias

from cronoq_server.engine.placement.gates import HOLDER, Demand
from cronoq_server.engine.placement.pool_queues import PRIORITIES, PoolQueues, Queue
from cronoq_server.engine.placement.resources import Needs, Resource, Resources
from cronoq_server.engine.placement.starvation import (
    STARVATION_AGE,
    Reservations,
    Starved,
    in_line,
    is_quota,
    note_passed_over,
    offered_a_slot,
    starved_tasks,
)
from cronoq_server.engine.placement.urgency import Rank, rank_of, score
from cronoq_server.engine.placement.waiting import STARTED, URGENT, WaitingTask
from cronoq_server.engine.placement.window_timers import WindowTimers

Started: TypeAlias = list[tuple[WaitingTask, int]]
_Candidate: TypeAlias = tuple[int, int, int, WaitingTask, "_QueueHead"]


class _QueueHead:
    """A queue in a round, and the task that is its best while that task's gate is open."""

    __slots__ = ("pool", "queue", "task")

    def __init__(self, pool: PoolQueues, queue: Queue, task: WaitingTask) -> None:
        self.pool = pool
        self.queue = queue
        self.task: WaitingTask | None = task


class Dispatcher:
    """The rounds over all pools, and what they leave for the next step.

    Attributes:
        last_claims: The accounts that were claimed in the latest round.
    """

    def __init__(
        self, pools: list[PoolQueues], resources: Resources, window_timers: WindowTimers
    ) -> None:
        self._pools = pools
        self._resources = resources
        self._window_timers = window_timers
        self._dirty: list[PoolQueues] = []
        self._claimed: list[Resource] = []
        self.last_claims: Mapping[Resource, None] = {}
        self._awaited: dict[Resource, int] = {}  # amounts of buckets that claims wait for
        self._reservations = Reservations()
        self._reopenings: list[tuple[int, str]] = []  # (instant, name) of closed buckets
        self._has_claims = False  # the last round ended with claims
        self._account_changes = 0  # how often an account was closed or opened

    def touch(self, pool: PoolQueues) -> None:
        """Marks a pool as dirty: a task may now be able to start."""
        if not pool.is_dirty:
            pool.is_dirty = True
            self._dirty.append(pool)

    def run(self, now: int) -> Started:
        """Starts what can start now, in the order of dispatch."""
        self._update_accounts(now)
        started: Started = []
        while self._dirty:
            count = len(started)
            self._round(now, started)
            self._has_claims = self._drop_claims()
            if not self._has_claims:
                for pool in self._dirty:
                    pool.is_dirty = False
                self._dirty = []
            elif len(started) == count:
                break
        return started

    def leave(self, task: WaitingTask, pool: PoolQueues, starts: bool = False) -> None:
        """Takes a task out of its queue; the only way out."""
        was_urgent = task.queue_position == URGENT
        pool.leave(task, starts)
        if task.deadline_window is not None:
            task.deadline_window = None
            if not was_urgent:
                self._window_timers.drop()

    def next_refill(self) -> int | None:
        """Returns the monotonic instant at which a bucket that is wanted has enough."""
        heap = self._reopenings
        while heap:
            account = self._resources.find(heap[0][1])
            if account is not None and account.closed:
                break
            heappop(heap)
        first = heap[0][0] if heap else None
        for account, amount in self._awaited.items():
            at = account.instant_of(amount)
            if at is not None and (first is None or at < first):
                first = at
        return first

    def next_turn(self, now: int) -> int | None:
        """Returns the next instant at which a change of ranks could change the claims."""
        if not self._has_claims:
            return None
        first = self._window_timers.next()
        for pool in self._pools:
            if not pool.has_waiters or pool.paused:
                continue
            for priority in PRIORITIES:
                passed = pool.passed_over[priority]
                if passed is not None and (at := pool.patience[passed.id][0]) > now:
                    first = at if first is None or at < first else first
        for task, pool in in_line(self._pools, now):
            if (at := pool.yields_until.get(task.id, task.since + STARVATION_AGE)) > now:
                first = at if first is None or at < first else first
        return first

    def _update_accounts(self, now: int) -> None:
        """Refills buckets that are due and looks again at accounts that changed."""
        resources = self._resources
        resources.advance(now)
        while self._reopenings and self._reopenings[0][0] <= now:
            account = resources.find(heappop(self._reopenings)[1])
            if account is not None and account.closed:
                resources.touched.append(account)
        if not resources.touched:
            return
        touched, resources.touched = resources.touched, []
        for account in dict.fromkeys(touched):
            if account.is_bucket:
                account.refill(now)
            self._update_closed(account)
            if account.closed and account.is_bucket:
                self._await_refill(account)

    def _update_closed(self, account: Resource) -> None:
        """Closes or opens an account by what is left of it and whether it is claimed."""
        closed = account.claimed or account.withheld > 0 or account.available < account.one
        if closed == account.closed:
            return
        account.closed = closed
        self._account_changes += 1
        for index in account.pools:
            pool = self._pools[index]
            for demand in pool.gates.set_closed(account, closed):
                for queue in pool.classes:
                    queue.show(demand)
            if not closed:
                self.touch(pool)
        if closed and account.is_bucket and not account.claimed:
            self._await_refill(account)

    def _await_refill(self, account: Resource) -> None:
        at = account.instant_of(account.one)
        if at is not None and not account.withheld:
            heappush(self._reopenings, (at, account.name))

    def _round(self, now: int, started: Started) -> None:
        self._awaited.clear()
        self._reservations.by_account.clear()
        offered: Starved = []
        for pool in self._pools:
            if pool.has_waiters:
                if starved := starved_tasks(self._pools, now):
                    offered = self._start_starved_tasks(starved, now, started)
                break
        heap, fair = self._candidates(now)
        while heap:
            negative_score, since, task_id, task, head = heap[0]
            if head.task is not task:
                heappop(heap)
                continue
            pool = head.pool
            gates = pool.gates
            if pool.fair_queues and len(rivals := fair[pool.index]) > 1:
                task = pool.fair_choice(task, gates.open_bits, now)
                if task is not head.task:  # its class takes the top of the heap
                    head = next(one for one in rivals if one.queue is pool.queues[task.priority])
                    heappush(heap, (negative_score - 1, since, task_id, task, head))
                    negative_score, since, task_id = rank_of(task, now)
            demand = task.queued_as or task.demand
            changes, was_open = self._account_changes, gates.open_bits
            if (
                demand.gate.bit & was_open
                and not demand.shut_accounts
                and not (
                    demand.needs
                    and self._claim(demand.needs, (negative_score, since, task_id), now)
                )
            ):
                self._start(task, demand, pool, started)
            open_bits = gates.open_bits
            following = head.queue.first(open_bits, now) if open_bits else None
            head.task = following
            if following is None:
                heappop(heap)
            else:
                rank = -score(following, now)
                heapreplace(heap, (rank, following.since, following.id, following, head))
            if fair and (self._account_changes != changes or open_bits != was_open):
                # A start changes its own pool; an account may change any.
                affects_all = self._account_changes != changes
                pools = fair.values() if affects_all else (fair.get(pool.index, ()),)
                for heads in pools:
                    for other in heads:
                        self._check_turn(other, heap, now)
        if offered:
            note_passed_over(offered, now)

    def _candidates(self, now: int) -> tuple[list[_Candidate], dict[int, list[_QueueHead]]]:
        """Returns a heap of the best task per class of each pool that can dispatch.

        Also returns the heads of the fair queues among them, by pool.
        """
        heap: list[_Candidate] = []
        fair: dict[int, list[_QueueHead]] = {}
        for pool in self._dirty:
            open_bits = 0 if pool.paused else pool.gates.open_bits
            if not open_bits:
                continue
            for queue in pool.classes:
                task = queue.first(open_bits, now)
                if task is not None:
                    head = _QueueHead(pool, queue, task)
                    heap.append((*rank_of(task, now), task, head))
                    if pool.fair_queues:
                        fair.setdefault(pool.index, []).append(head)
        heapify(heap)
        return heap, fair

    def _check_turn(self, head: _QueueHead, heap: list[_Candidate], now: int) -> None:
        """Finds the next tenant when the current one's task is no longer eligible.

        Within a queue the next task ranks lower, so it can be found lazily; the next tenant's task
        may rank higher.
        """
        task = head.task
        if task is None:
            return
        open_bits = head.pool.gates.open_bits
        demand = task.queued_as or task.demand
        if demand.gate.bit & open_bits and not demand.shut_accounts:
            return
        task = head.task = head.queue.first(open_bits, now) if open_bits else None
        if task is not None:
            heappush(heap, (*rank_of(task, now), task, head))

    def _claim(self, needs: Needs, rank: Rank, now: int) -> bool:
        """Closes what a task is short of for the rest of the round; returns True if it is short."""
        shortages: list[tuple[Resource, int]] = []
        reservations = self._reservations
        for account, amount in needs:
            if account.is_bucket:
                account.refill(now)
            if reservations.by_account:
                amount += reservations.above(account, rank)
            if account.available < amount:
                shortages.append((account, amount))
        if not shortages:
            return False
        if len(shortages) > 1:  # It idles nothing else during a long wait for tokens.
            quotas = {need[0] for need in needs if is_quota(need)}
            shortages = [each for each in shortages if each[0] in quotas] or shortages
        # A task at its own limit could not use a shared account, so it does not claim one.
        private = [shortage for shortage in shortages if shortage[0].is_private]
        for account, amount in private or shortages:
            if account.is_bucket:
                level = reservations.next_level(account, amount)
                self._awaited[account] = min(level, self._awaited.get(account, level))
            if not account.claimed:
                account.claimed = True
                self._claimed.append(account)
                self._update_closed(account)
        return True

    def _drop_claims(self) -> bool:
        """Ends the round's claims; returns True if there were any."""
        claimed, self._claimed = self._claimed, []
        if claimed or self.last_claims:
            self.last_claims = dict.fromkeys(claimed)
        for account in claimed:
            account.claimed = False
            self._update_closed(account)
        return bool(claimed)

    def _start_starved_tasks(self, starved: Starved, now: int, started: Started) -> Starved:
        """Reserves for the starved tasks that cannot start; starts those that no longer yield.

        Returns those that are passed over if they lose their slot in this round.
        """
        reservations, offered = self._reservations, offered_a_slot(starved)
        wanted: set[PoolQueues | Resource] = set()  # by better-ranked tasks that yield
        for rank, task, pool in starved:
            if pool in wanted:
                offered = [each for each in offered if each[1] is not task]
            demand = task.private_demand or task.queued_as or task.demand
            has_slot = demand.gate.bit & pool.gates.open_bits
            if not (has_slot and reservations.leave_enough(demand.needs, now)):
                reservations.add(reservations.to_collect(task, pool, demand.needs, now), rank, now)
                continue
            pool.collects_permits.discard(task.id)  # it may now lose its tokens
            wants: list[PoolQueues | Resource] = [pool, *(account for account, _ in demand.needs)]
            until = pool.yields_until.setdefault(task.id, now + STARVATION_AGE)
            is_withheld = any(account.withheld for account, _ in demand.needs)
            if until <= now and wanted.isdisjoint(wants) and not is_withheld:
                self._start(task, demand, pool, started)
            else:
                wanted.update(wants)
        return offered

    def _start(self, task: WaitingTask, demand: Demand, pool: PoolQueues, started: Started) -> None:
        workers = pool.workers
        excluding = demand.excluding
        if excluding == HOLDER:
            session = pool.holds.consume(task)
        else:
            # Holds are served before others get a slot, so a task that waits for one has none.
            assert task.id not in pool.holds.by_task, task.id
            session = workers.take(demand.gate.fits, excluding)
            if not session.free:
                pool.gates.refresh()
        if pool.rules.max is not None:
            pool.add_taken(session.number, 1)
            pool.update_full()
        self.leave(task, pool, True)
        task.queue_position = STARTED
        if demand.needs:
            self._take(demand.needs)
        started.append((task, session.number))

    def start_without_slot(self, task: WaitingTask, pool: PoolQueues) -> None:
        """Takes a task out of its queue with its resources, for a session that prefetches."""
        self.leave(task, pool, True)
        task.queue_position = STARTED
        if task.demand.needs:
            self._take(task.demand.needs)

    def _take(self, needs: Needs) -> None:
        self._resources.take(needs)
        for account, _ in needs:
            if account.closed or account.available < account.one:
                self._update_closed(account)
