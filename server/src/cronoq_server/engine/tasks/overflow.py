"""Overflow policies: sheds pending tasks for new ones, or reports that the queue is full.

Limits count pending tasks, per pool and in total. A whole batch is checked before the first task is
shed, so a refused batch evicts nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from math import inf

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Pool, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.model import (
    NO_WAIT_DETAIL,
    PENDING,
    ErrorReason,
    Overflow,
    Priority,
    Refusal,
    Status,
)
from cronoq_server.engine.sequences.superseding import replacing
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.readiness import enqueue_ready

ANCESTORS_MAX = 256
"""Bounds the work of a submit at the end of a long chain."""


def queue_full(pool: Pool) -> Refusal:
    """The refusal for a full queue."""
    settings = pool.settings
    shed = settings.overflow in (Overflow.SHED_LOWEST, Overflow.SHED_OLDEST)
    reason = ErrorReason.SHED_NONE if shed else ErrorReason.QUEUE_FULL
    return Refusal(
        reason,
        f"pool {settings.name!r} has no room for more pending tasks (max_pending "
        f"{settings.max_pending}, or max_pending_total)",
        (NO_WAIT_DETAIL,) if settings.overflow == Overflow.REJECT else (),
    )


def shed_for(unit: UnitOfWork, plan: list[PlannedTask], call: int | None = None) -> Pool | None:
    """Makes room as the pools' policies say, in all of them or in none.

    Args:
        unit: The step.
        plan: The tasks to be admitted.
        call: The call, if it was parked already: it yields only to older ones.

    Returns:
        A pool that stays full. While calls wait for a pool it is full for new tasks.
    """
    state = unit.state
    wanted: dict[str, list[int]] = {}
    exempt = replacing(state, plan)
    for planned in plan:
        if not planned.unsatisfiable_reason and planned.index not in exempt:
            wanted.setdefault(planned.spec.pool, []).append(planned.spec.priority)
    counts, over = _shed_counts(state, wanted)
    excess: list[tuple[Pool, int, int]] = []
    full: list[Pool] = []
    pools = [state.capacity.pools[name] for name in wanted]
    if call is not None:
        # Its own queue comes first, so that no other pool refuses it before its turn.
        pools.sort(key=lambda pool: not pool.parked or pool.parked[0] != call)
    for pool in pools:
        name = pool.settings.name
        priorities = wanted[name]
        is_behind = has_parked(state, pool) and (call is None or pool.parked[0] < call)
        growth = len(priorities) - counts[name]
        if is_behind or (growth > 0 and (growth > room_for(state, pool, call) or over > 0)):
            if pool.settings.overflow == Overflow.WAIT:
                full.append(pool)
            elif not full:
                return pool
        elif counts[name]:
            excess.append((pool, max(priorities), pool.pending - counts[name]))
    if full:
        return min(full, key=lambda pool: _queue_rank(state, pool, call))
    needed = _ancestors(state, plan) if excess else set()
    for pool, lowest, most in excess:
        # A victim's end may skip others, in any pool, which makes the same room.
        while pool.pending > most:
            victim = _victim(unit, pool, lowest)
            if victim.id in needed:  # its end would skip the task that it makes room for
                victim = _substitute(state, pool, victim, needed)
            finish(unit, victim, Cause.SHED, "pushed out of a full queue")
    return None


def _ancestors(state: State, plan: list[PlannedTask]) -> set[int]:
    """The live tasks that new ones wait for, the nearest `ANCESTORS_MAX` of them."""
    found: set[int] = set()
    queue = deque(edge.parent for planned in plan for edge in planned.edges)
    while queue and len(found) < ANCESTORS_MAX:
        if (parent := queue.popleft()) not in found and parent in state.tasks.live:
            found.add(parent)
            queue.extend(state.graph.parents.get(parent, ()))
    return found


def _queue_rank(state: State, pool: Pool, call: int | None) -> tuple[bool, float]:
    """Orders a batch's full pools so that it waits for the one most likely to be stalled.

    Waiting behind a reservation would renew it, so such pools come last.
    """
    is_reserved = room_for(state, pool, call) < pool.settings.max_pending - pool.pending
    return is_reserved, pool.parked[0] if pool.parked else inf


def _shed_counts(state: State, wanted: dict[str, list[int]]) -> tuple[dict[str, int], int]:
    """How many tasks each pool sheds for these priorities, and the total's remaining excess.

    The pools' own bounds come first, since the room made for them counts towards the total.
    A pool sheds at most as many tasks as it gains, also if redrives have overfilled it.
    """
    over = state.capacity.pending - state.settings.max_pending_total
    counts: dict[str, int] = {}
    spare: dict[str, int] = {}
    for name, priorities in wanted.items():
        pool = state.capacity.pools[name]
        sheddable = _sheddable(pool, max(priorities))
        lacking = pool.pending + len(priorities) - pool.settings.max_pending
        counts[name] = max(0, min(lacking, sheddable, len(priorities)))
        spare[name] = min(len(priorities), sheddable) - counts[name]
        over += len(priorities) - counts[name]
    for name, most in spare.items():
        more = max(0, min(over, most))
        counts[name] += more
        over -= more
    return counts, over


def room_for(state: State, pool: Pool, call: int | None = None) -> int:
    """The room in a pool, less what is reserved ahead of a parked call, or of a new one.

    So that a stalled pool blocks no other, only the reservations of each queue's first call
    count, and none in an idle pool.
    """
    room = pool.settings.max_pending - pool.pending
    if state.calls.reserved and not _is_idle(state, pool):
        for holder, counts in _reservations(state):
            if call is None or holder < call:
                room -= counts.get(pool.settings.name, 0)
    return room


def has_idle_reservation(state: State) -> bool:
    """Whether calls wait for an idle pool in which room is reserved."""
    pools = (state.capacity.pools[name] for _, counts in _reservations(state) for name in counts)
    return any(pool.parked and _is_idle(state, pool) for pool in pools)


def _reservations(state: State) -> Iterator[tuple[int, Mapping[str, int]]]:
    """The first call of each queue, and the room that it keeps by pool."""
    for pool in state.capacity.pools.values():
        if has_parked(state, pool):
            yield pool.parked[0], state.calls.reserved.get(pool.parked[0], {})


def _is_idle(state: State, pool: Pool) -> bool:
    """Whether a pool has no work, or a free slot and no ready task that its workers could run."""
    name, placement = pool.settings.name, state.placement
    ready = pool.counts[Status.READY]
    if not ready and not pool.counts[Status.RUNNING]:
        return True  # it may be scaled to zero
    return placement.has_free_slot(name) and ready <= placement.unstartable(name)[0]


def has_parked(state: State, pool: Pool) -> bool:
    """Whether calls wait for room in a pool; drops abandoned ones from the front."""
    parked = pool.parked
    while parked and parked[0] not in state.calls.parked:
        parked.popleft()
    return bool(parked)


def _sheddable(pool: Pool, lowest: int) -> int:
    """How many tasks the pool's policy would shed for new tasks down to class `lowest`."""
    if pool.settings.overflow == Overflow.SHED_LOWEST:
        return sum(pool.pending_by_class[lowest + 1 :]) - sum(pool.protected_by_class[lowest + 1 :])
    if pool.settings.overflow == Overflow.SHED_OLDEST:
        return pool.pending_by_class[Priority.LOW] - pool.protected_by_class[Priority.LOW]
    return 0


def _victim(unit: UnitOfWork, pool: Pool, lowest: int) -> Task:
    """The task that the pool's policy sheds next; there must be one."""
    state = unit.state
    if pool.settings.overflow == Overflow.SHED_LOWEST:
        classes = range(Priority.LOW, lowest, -1)
        return next(task for p in classes for task in _pending(state, pool, p, newest_first=True))
    enqueue_ready(unit)
    longest = state.placement.oldest_sheddable(
        pool.settings.name,
        _pending(state, pool, Priority.LOW, newest_first=False),
        lambda task_id: state.tasks.live[task_id] if task_id in state.sheddable else None,
    )
    if longest is not None:
        assert isinstance(longest, Task)
        return longest
    return next(_pending(state, pool, Priority.LOW, newest_first=False))


def _substitute(state: State, pool: Pool, victim: Task, needed: set[int]) -> Task:
    """Another task of the victim's class, if there is one; the search for a ready one is short."""
    is_lowest = pool.settings.overflow == Overflow.SHED_LOWEST
    pending = _pending(state, pool, victim.spec.priority, newest_first=is_lowest)
    others = (task for task in pending if task.id not in needed)
    first = islice(others, 1 if is_lowest else ANCESTORS_MAX)
    return min(first, key=lambda task: task.status != Status.READY, default=victim)


def _pending(state: State, pool: Pool, priority: int, newest_first: bool) -> Iterator[Task]:
    """Pending tasks of one class in order of arrival."""
    for task_id in pool.by_class[priority].walk(0, newest_first):
        task = state.tasks.live.get(task_id)
        if task is not None and task.status in PENDING and task_id in state.sheddable:
            yield task
