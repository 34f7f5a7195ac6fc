"""Weighs and evicts at the end of each step, and takes memory readings."""

from __future__ import annotations

from itertools import islice
from typing import Final

from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import MemoryView
from cronoq_server.engine.events import MemoryRead
from cronoq_server.engine.memory import limits
from cronoq_server.engine.memory.weights import ENTRY

RECOUNT_AFTER: Final = 32
"""Tasks that may come or change before the shared tables are counted again, below half the
limit."""

SWEPT_AT_ONCE: Final = 5000
"""Live tasks that one step strips of their payloads and histories under pressure."""

KINDS_MAX: Final = 10_000
"""Kinds whose mean run time a pool remembers; beyond that, it forgets the older half."""

TRIM_PERCENT: Final = 75
"""Share of the limit from which unused demands must make room: work is held back from there."""

_DEMAND: Final = 400
_LABEL: Final = 300
_ACCOUNT: Final = 850
_TENANT_QUEUE: Final = 1000
_TENANT: Final = 220
_TIMER: Final = 170
_OWNER: Final = 300
_CHILD_LIST: Final = 150
_KIND: Final = 150
_HOLD: Final = 450
_BRANCH: Final = 700
_BUCKET_LEVEL: Final = 200
_BOOKING: Final = 200
SCHEDULE: Final = 2000
_PAUSE: Final = 400


def weigh_shared(state: State) -> int:
    """Bytes of the tables that grow with the distinct values of options, and of the timers."""
    demands, labels, accounts, tenant_queues = state.placement.sizes()
    size = _DEMAND * demands + _LABEL * labels + _ACCOUNT * accounts + _TENANT_QUEUE * tenant_queues
    for pool in state.capacity.pools.values():
        size += _TENANT * len(pool.tenants.usage) + _KIND * len(pool.means)
    return (
        size
        + _TIMER * (len(state.timers.wall) + len(state.timers.mono))
        + _OWNER * len(state.sequences.by_owner)
        + _HOLD * len(state.sequences.holds)
        + _BRANCH * len(state.trees.branches)
        + ENTRY * len(state.trees.deferred)
        + _CHILD_LIST * len(state.graph.child_ids)
        + _BUCKET_LEVEL * len(state.capacity.bucket_levels)
        + _BOOKING * len(state.starts.booked)
        + SCHEDULE * len(state.schedules.by_name)
        + state.kinds.weight
        + _PAUSE * len(state.capacity.paused_kinds)
        + ENTRY * (len(state.schedules.live) + len(state.tasks.deleted) + len(state.tasks.redriven))
        + 2 * ENTRY * len(state.memory.held.tasks)
    )


def view(state: State) -> MemoryView:
    """What the tables take now."""
    memory = state.memory
    used = memory.used - memory.shared + weigh_shared(state)
    return MemoryView(used, limits.limit(state), len(memory.evicted), len(memory.held.tasks))


def end_step(unit: UnitOfWork, written: int) -> None:
    """Weighs what the step has changed, and evicts. Its `written` mutations are made already."""
    state, memory = unit.state, unit.state.memory
    if journals := state.steps.journals:
        for task_id, task in unit.changed.items():
            if task_id in journals:
                memory.reweigh(task)
        memory.held.granted_bytes = 0
        state.steps.cache.trim(limits.cache_budget(state))
    if memory.has_news:
        if state.settings.payload_budget is not None:
            memory.evict_far_future(unit.now.wall)
        memory.evict(limits.payload_budget(state), state.tasks.live)
        memory.evict_histories(limits.history_budget(state), state.tasks.live)
    if memory.sweep_after is not None:
        _sweep(state, memory.sweep_after)
    memory.unweighed += written
    if memory.unweighed >= RECOUNT_AFTER or (memory.unweighed and memory.is_half_full):
        _recount(state)


def _recount(state: State) -> None:
    for pool in state.capacity.pools.values():
        if len(pool.means) > KINDS_MAX:
            pool.means = dict(islice(pool.means.items(), len(pool.means) - KINDS_MAX // 2, None))
    memory = state.memory
    if 100 * memory.used >= TRIM_PERCENT * limits.limit(state):
        state.placement.trim_unused_demands()
    memory.shared, memory.unweighed = weigh_shared(state), 0
    memory.is_half_full = 2 * memory.used >= limits.limit(state)


def _sweep(state: State, after: int) -> None:
    ids = list(islice(state.tasks.walk(after, newest_first=False), SWEPT_AT_ONCE))
    for task_id in ids:
        if (task := state.tasks.live.get(task_id)) is not None:
            state.memory.strip(task)
    state.memory.sweep_after = ids[-1] if len(ids) == SWEPT_AT_ONCE else None


def memory_read(unit: UnitOfWork, event: MemoryRead) -> None:
    """Takes a reading; when the process gets near its cap, a sweep over the live tasks begins."""
    state, pressure = unit.state, unit.state.memory.pressure
    was_high = pressure.is_high
    _recount(state)
    pressure.read(event.taken, event.cap, state.memory.used)
    can_evict = state.settings.payload_budget is not None
    if pressure.is_high and not was_high and can_evict and state.memory.sweep_after is None:
        state.memory.sweep_after = 0


def weigh_recovered(state: State) -> None:
    """Weighs the journals of recovered tasks, and what those tasks share."""
    for task_id in state.steps.journals:
        state.memory.reweigh(state.tasks.live[task_id])
    _recount(state)
