"""Selects the tasks that a session without a free slot gets ahead.

This runs after the rounds of a step, so whatever could start in a free slot has started. It takes
the session's best task again and again, in the order of the rounds, and stops at the first one that
may not go ahead. The worker's queue then drains, and that task gets a real slot.

A prefetching session never shows a free slot while its queue lasts, so the starvation guard would
not notice its tasks. Each selection therefore counts as a slot that an old task was offered and
lost (see `starvation`). Once that task is due to start out of turn, nothing goes ahead of it.
"""

from __future__ import annotations

from collections.abc import Iterator

from cronoq_server.engine.placement.pool_queues import PRIORITIES, PoolQueues
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.placement.starvation import (
    STARVATION_AGE,
    Reservations,
    note_passed_over,
    starved_tasks,
)
from cronoq_server.engine.placement.urgency import rank_of
from cronoq_server.engine.placement.waiting import WaitingTask
from cronoq_server.engine.placement.worker_index import HELD_BIT, SessionSlots


def best_tasks(pools: list[PoolQueues], session: SessionSlots, now: int) -> Iterator[WaitingTask]:
    """Yields the session's best task while that may go ahead; the caller must dequeue each."""
    pool = pools[session.pool]
    if pool.paused or pool.holds.could_use(session):
        return
    gates = pool.gates
    if gates.is_full and (pool.workers.free != HELD_BIT or pool.room != 0):
        return  # it would never free a slot, for other workers or to get back within `max`
    reach = gates.reach_of(session)
    old = _offer_to_old_waiters(pool, reach, now) if pool.has_waiters else None
    bits = gates.without_shut(reach)
    queues = [queue for queue in pool.classes if queue.first(bits, now) is not None]
    while queues:
        if len(queues) == 1:
            task = queues[0].first(bits, now)
        else:
            heads = [head for queue in queues if (head := queue.first(bits, now)) is not None]
            task = min(heads, key=lambda head: rank_of(head, now), default=None)
            task = task and pool.fair_choice(task, bits, now)
        if task is None:
            return
        if old is not None and old is not task and _has_yielded_enough(pools, pool, old, now):
            return
        old, needs = None, task.demand.needs
        if needs and not _has_spare_permits(pools, task, now):
            return
        yield task
        if needs:
            bits = gates.without_shut(reach)


def _offer_to_old_waiters(pool: PoolQueues, reach: int, now: int) -> WaitingTask | None:
    """Returns the best-ranked one that has all its amounts."""
    heads = (pool.waiters[priority].first(reach) for priority in PRIORITIES)
    old = [task for task in heads if task is not None and now - task.since >= STARVATION_AGE]
    for task in sorted(old, key=lambda task: rank_of(task, now)):
        passed = pool.passed_over[task.priority]
        is_older = passed is None or (task.since, task.id) <= (passed.since, passed.id)
        if is_older or (passed is not None and pool.patience[passed.id][0] <= now):
            note_passed_over([(rank_of(task, now), task, pool)], now)
        if Reservations().leave_enough(task.demand.needs, now):
            return task  # the others would idle their amounts behind its backlog
    return None


def _has_yielded_enough(
    pools: list[PoolQueues], pool: PoolQueues, task: WaitingTask, now: int
) -> bool:
    """Notes a chance of a task that has its amounts; returns whether it is due out of turn."""
    if now < pool.yields_until.setdefault(task.id, now + STARVATION_AGE):
        return False
    accounts = dict(task.demand.needs)
    for _, starved, _ in starved_tasks(pools, now):
        if any(account in accounts for account, _ in starved.demand.needs):
            return starved is task  # a better one may have reserved what is available
    return False


def _has_spare_permits(pools: list[PoolQueues], task: WaitingTask, now: int) -> bool:
    """Whether a task needs only permits that are available, and that no other task could use."""
    needs = task.demand.needs
    for account, amount in needs:
        if account.is_bucket or account.available < amount:
            return False
        if any(_wanted_with_slot(pools[index], account) for index in account.pools):
            return False
    for rank, starved, _ in starved_tasks(pools, now):
        if rank < rank_of(task, now) and any(
            account is wanted for account, _ in needs for wanted, _ in starved.demand.needs
        ):
            return False
    return True


def _wanted_with_slot(pool: PoolQueues, account: Resource) -> bool:
    """Whether a waiting task of a pool wants some of an account, and has a free slot."""
    gates = pool.gates
    if pool.paused or not gates.free_bits:
        return False
    if account.is_private:
        return any(
            demand.waiting and demand.gate.bit & gates.free_bits for demand in gates.users(account)
        )
    bits = gates.behind(account) & gates.free_bits
    return bool(bits) and any(pool.waiters[each].first(bits) is not None for each in PRIORITIES)
