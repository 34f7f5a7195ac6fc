"""When a task may run: parents, delays, fixed starts, backoffs, and what is due at a step.

Wall instants (delay, start, expiry) sit in one timer heap, mono instants (backoff, awaiting,
parking, waiting) in another, so that a clock that jumps makes instants due and nothing else.

Tasks that become ready in a step are enqueued at its end, in order of the instant at which they
became ready: queues require non-decreasing instants.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, pairwise

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Results
from cronoq_server.engine.model import Instant, Now, Status
from cronoq_server.engine.schedules.starts import hold, hold_if_on_time, start_missed, watch_start
from cronoq_server.engine.sequences.turns import has_turns, inherit_ages, on_their_turn
from cronoq_server.engine.steps.waits import expire_waits
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.missing import expire
from cronoq_server.engine.tasks.overrides import forget_start
from cronoq_server.engine.tasks.selection import lift_fence
from cronoq_server.engine.workers.isolation import extend_exclusions

STEP_TIMERS_MAX = 2000
"""Timers of each clock that one step handles; the rest wait for the next."""

_READY = Status.READY
_DUE = TimerKind.DUE
_BECAME_READY = Cause.BECAME_READY


def settle(unit: UnitOfWork, task: Task) -> None:
    """`settle_all` for one task."""
    settle_all(unit, (task,))


def settle_all(unit: UnitOfWork, tasks: Sequence[Task]) -> None:
    """Makes tasks without open edges scheduled or ready, if it is their turn."""
    if has_turns(unit.state):
        tasks = on_their_turn(unit, tasks)
    wall, mono = unit.now.wall, unit.now.mono
    scheduled: list[Task] = []
    ready: list[Task] = []
    for task in tasks:
        due = task.due_at
        if due is not None and due > wall:
            unit.state.timers.wall.arm(due, TimerKind.DUE, task)
            scheduled.append(task)
        else:
            task.since = mono
            ready.append(task)
    if scheduled:
        unit.transition_all(scheduled, Cause.WAITS_FOR_TIME)
        for task in scheduled:
            if task.miss_at is not None:
                watch_start(unit, task)
    if ready:
        _make_ready(unit, ready)


def became_ready(unit: UnitOfWork, task: Task, since: int) -> None:
    """Marks a task as ready; its wait counts from the monotonic instant `since`."""
    task.since = since
    all_became_ready(unit, (task,))


def all_became_ready(unit: UnitOfWork, tasks: Sequence[Task]) -> None:
    """Marks tasks as ready, each with its `since` set, if it is their turn."""
    _make_ready(unit, on_their_turn(unit, tasks) if tasks and has_turns(unit.state) else tasks)


def postpone(unit: UnitOfWork, task: Task, start: Instant) -> None:
    """Puts off the next attempt of a task that has had one, and is in no queue."""
    task.since, task.retry_at = unit.now.mono + start - unit.now.wall, start
    if task.status != _READY:
        unit.transition(task, _BECAME_READY)
    unit.transition(task, Cause.POSTPONED)
    unit.changed[task.id] = task
    unit.state.timers.mono.arm(task.since, TimerKind.BACKOFF, task)


def _postpone_redriven(unit: UnitOfWork, task: Task) -> bool:
    """Puts off a redriven task whose rescheduled start is still ahead; returns whether it is."""
    journal = unit.state.steps.journals.get(task.id)
    if journal is None or not task.attempt or task.status == Status.RETRYING:
        return False
    if journal.not_before is None or journal.not_before <= unit.now.wall:
        return False
    postpone(unit, task, journal.not_before)
    return True


def _make_ready(unit: UnitOfWork, tasks: Sequence[Task]) -> None:
    if unit.state.steps.journals:
        tasks = [task for task in tasks if not (task.put_back and _postpone_redriven(unit, task))]
    if unit.state.sequences.by_owner:
        inherit_ages(unit, tasks)
    pools = unit.state.capacity.pools
    paused = unit.state.capacity.paused_kinds
    startable = [t for t in tasks if (t.spec.pool, t.spec.kind) not in paused] if paused else tasks
    for task in startable:
        pools[task.spec.pool].arrived += 1
    unit.transition_all(tasks, _BECAME_READY)
    unit.newly_ready += tasks


def settle_unblocked(unit: UnitOfWork) -> None:
    """Moves on the tasks whose last edge was satisfied, or whose turn came, in this step."""
    journals = unit.state.steps.journals
    free = {
        task.id: task
        for task in unit.unblocked
        if task.status == Status.BLOCKED
        and not task.unmet
        and not (task.id in journals and journals[task.id].suspended)
    }
    unit.unblocked.clear()
    settle_all(unit, list(free.values()))


def enqueue_ready(unit: UnitOfWork) -> None:
    """Enqueues the step's newly ready tasks, oldest first."""
    ready = unit.newly_ready
    if not ready:
        return
    unit.state.memory.unweighed += len(ready)  # queues grow even if the step writes nothing
    for before, after in pairwise(ready):
        if before.since > after.since or (before.since == after.since and before.id > after.id):
            ready.sort(key=_queue_order)
            break
    mono, placement = unit.now.mono, unit.state.placement
    plain: list[Task] = []  # consecutive tasks of one pool, without a deadline or an exclusion
    pool_name = None
    for task in ready:
        if task.status != _READY:
            continue
        if task.miss_at is not None:
            hold_if_on_time(unit, task)
        spec = task.spec
        is_plain = task.deadline_at is None and (task.offers is None or not task.offers.refusals)
        if not is_plain or spec.pool != pool_name:
            placement.push_all(plain, mono)
            plain, pool_name = [], spec.pool
            pool = unit.state.capacity.pools[pool_name]
            means, default = pool.means, pool.settings.default_duration
        hint = spec.duration_hint
        task.expected = means.get(spec.kind, default) if hint is None else hint
        if is_plain:
            plain.append(task)
        else:
            unit.requeue(task)
    placement.push_all(plain, mono)
    ready.clear()


def clock_moved(state: State, now: Now) -> None:
    """Recomputes the urgency of tasks with deadlines after a wall clock jump."""
    to_mono = now.mono - now.wall
    for task in list(state.tasks.live.values()):
        deadline = task.deadline_at
        if deadline is not None and task.status == Status.READY:
            latest = deadline - task.expected + to_mono
            state.placement.set_latest(task, now.mono, latest, task.expected)


def _queue_order(task: Task) -> tuple[int, int]:
    return task.since, task.id


def wake(unit: UnitOfWork) -> bool:
    """Handles what is due by now, except for leases and timeouts.

    Returns:
        False if wall timers are left over. Nothing may start then: it might have expired.
    """
    now, state = unit.now, unit.state
    if not (state.timers.wall.has_due(now.wall) or state.timers.mono.has_due(now.mono)):
        return True
    last_mono = state.timers.last_mono
    due: dict[int, Task] = {}  # consecutive tasks whose delays are over
    for at, kind, task in islice(state.timers.wall.due(now.wall), STEP_TIMERS_MAX):
        if due and kind != _DUE:
            all_became_ready(unit, list(due.values()))
            due.clear()
        if isinstance(task, str):
            unit.due_schedules.append(task)
        elif kind == _DUE:
            # The due instant counts, not the step's; but queue order must not go back in time.
            task.since = max(now.mono - (now.wall - at), last_mono)
            due[task.id] = task
        elif kind == TimerKind.WAIT_LIMIT:
            expire_waits(unit, task)
        elif kind == TimerKind.MISS:
            start_missed(unit, task)
        elif kind == TimerKind.HOLD:
            hold(unit, task)
        else:
            expire(unit, task)
    all_became_ready(unit, list(due.values()))
    for at, kind, owner in islice(state.timers.mono.due(now.mono), STEP_TIMERS_MAX):
        if isinstance(owner, int):
            if kind == TimerKind.PARK:
                unit.overdue.append(owner)
            elif kind == TimerKind.HUNG:
                state.trees.mark_hung(state.trees.branches[owner])
            elif kind == TimerKind.FENCE:
                lift_fence(unit, state.fences.by_id[owner])
            else:
                _wait_over(unit, owner)
        elif kind == TimerKind.BACKOFF:
            owner.retry_at = None
            forget_start(state, owner)
            became_ready(unit, owner, max(at, last_mono))
        elif kind == TimerKind.AWAIT:
            missing = next(
                (e.target for e in owner.spec.dependencies if e.target in state.graph.awaited), "?"
            )
            message = f"no task with key {missing!r} was submitted in time"
            finish(unit, owner, Cause.PARENT_IMPOSSIBLE, message)
        elif owner.status == Status.READY:
            extend_exclusions(unit, owner)
            state.placement.lift_exclusions(owner, owner.excluded(now.mono))
    return state.timers.wall.next() > now.wall


def _wait_over(unit: UnitOfWork, call: int) -> None:
    """Times out a waiting call."""
    unit.state.calls.stop_waiting(call)
    results = unit.results.pop(call, [])
    unit.effects.append(Results(call, results, last=True, timed_out=True))
