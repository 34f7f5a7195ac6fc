"""Adding a pool by a reload, also one whose tasks were recovered without its rules.

That case scans the live tasks, once.
"""

from __future__ import annotations

from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.core.records import Attempt, HeldPermits, Pool, Task
from cronoq_server.engine.core.timers import ExpiryList
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import PoolSettings, Status
from cronoq_server.engine.schedules.starts import book_again, watch_start


def add_pool(unit: UnitOfWork, settings: PoolSettings) -> None:
    """Configures a pool; its recovered tasks keep their places, and follow its rules from now."""
    state = unit.state
    pool = state.capacity.pools.get(settings.name)
    if pool is None:
        state.index_sheddable(state.capacity.add_pool(settings), ())
        return
    tasks = [task for task in state.tasks.live.values() if task.spec.pool == settings.name]
    queued = [task for task in tasks if state.placement.is_queued(task)]
    for task in tasks:
        state.placement.withdraw(task)
    old_leases = pool.leases
    state.capacity.configure_orphan(settings)
    _move_leases(unit, pool, old_leases)
    state.index_sheddable(pool, tasks)
    for task in tasks:
        _apply_rules(unit, pool, task)
    unit.newly_ready += queued


def _move_leases(unit: UnitOfWork, pool: Pool, old: ExpiryList) -> None:
    """Pools with the same TTL share a list of deadlines."""
    for node in list(old):
        assert isinstance(node, Attempt | HeldPermits)
        name = node.task.spec.pool if isinstance(node, Attempt) else node.pool
        if name == pool.settings.name:
            old.remove(node)
            pool.leases.renew(node, unit.lease_now)


def _apply_rules(unit: UnitOfWork, pool: Pool, task: Task) -> None:
    state = unit.state
    state.renew_demand(task)  # with fair share it names the tenant
    if not task.attempt:
        task.attempts_max = effective_retry(task.spec.retry, pool.retry).max_attempts
    book_again(state, task)
    if task.id in state.starts.held:
        state.placement.hold(task)
    elif task.miss_at is not None and task.status == Status.SCHEDULED:
        watch_start(unit, task)
