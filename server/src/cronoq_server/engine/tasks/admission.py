"""Admission of submitted tasks, and parking of calls while a queue is full.

An admitted task is never refused later: retries, redrives, schedule occurrences and recovered tasks
bypass this module. Ids are allocated only after the whole call is validated.

Parked calls wait in FIFO order per pool, and are validated again when there is capacity.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.core.records import Pool, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.linking import key_arrived, link
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.effects import Admitted
from cronoq_server.engine.events import Found, Submit, SubmitMode
from cronoq_server.engine.model import (
    Overflow,
    Refusal,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import TaskInserted
from cronoq_server.engine.schedules.starts import (
    book_all,
    give_back_all,
    miss_if_late,
    start_of,
    tolerance_of,
)
from cronoq_server.engine.schedules.table import Stretch
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.overflow import queue_full, shed_for
from cronoq_server.engine.tasks.readiness import settle
from cronoq_server.engine.tasks.retention import unpark_call
from cronoq_server.engine.tasks.runs import admit_like, outside_runs
from cronoq_server.engine.tasks.validation import resources_refusal, validate_batch

PARKED_GONE_MIN: Final = 64
"""Abandoned calls tolerated in a pool's queue of parked calls before it is compacted."""

_SUBMITTED = int(Total.SUBMITTED)


def submit(unit: UnitOfWork, event: Submit) -> None:
    """Admits, parks or refuses a call's tasks."""
    if event.mode == SubmitMode.MANY:
        _submit_many(unit, event)
        return
    outcome = _admit_together(unit, event)
    if isinstance(outcome, Pool):
        _park(unit, event, outcome)
    else:
        unit.reply(event.call, outcome)


def _submit_many(unit: UnitOfWork, event: Submit) -> None:
    """Admits each task independently; refusals are returned per task."""
    ids: list[int] = []
    duplicates: list[int] = []
    refusals: list[tuple[int, Refusal]] = []
    valid_resources: tuple[tuple[str, int], ...] = ()
    model: Task | None = None

    def take_run(start: int) -> int:
        run = [] if model is None else admit_like(unit, model, event.specs, start, event.found)
        ids.extend(run)
        return len(run)

    for index in outside_runs(len(event.specs), take_run, first=1):
        spec = event.specs[index]
        if _is_simple(unit.state, spec, event.found, valid_resources):
            valid_resources = spec.resources
            model = _admit_simple(unit, spec)
            ids.append(model.id)
            continue
        model = None
        outcome = _enter(unit, [spec], event)
        if isinstance(outcome, Pool):
            outcome = queue_full(outcome)
        if isinstance(outcome, Refusal):
            ids.append(0)
            refusals.append((index, outcome))
            continue
        ids.append(outcome.ids[0])
        if outcome.duplicates:
            duplicates.append(index)
    unit.reply(event.call, Admitted(ids, tuple(duplicates), tuple(refusals)))


def _is_simple(
    state: State, spec: TaskSpec, found: Found, valid_resources: tuple[tuple[str, int], ...] = ()
) -> bool:
    """The fast path's test: a valid new task that involves no other task and fits the queue."""
    key = spec.key
    pool = state.capacity.pools.get(spec.pool)
    return (
        pool is not None
        and pool.configured
        and not (
            key
            and (key in state.tasks.keys or key in state.graph.awaited or (found and key in found))
        )
        and not spec.dependencies
        and (spec.resources == valid_resources or resources_refusal(state, spec) is None)
        and spec.start_at is None
        and spec.start_in is None
        and not pool.parked
        and state.capacity.pending < state.settings.max_pending_total
        and pool.pending < pool.settings.max_pending
        and state.ids.left() > 0
    )


def _admit_simple(unit: UnitOfWork, spec: TaskSpec) -> Task:
    task = new_task(unit, unit.state.ids.take(), spec)
    settle(unit, task)
    return task


def _admit_together(
    unit: UnitOfWork, event: Submit, was_parked: bool = False
) -> Admitted | Refusal | Pool:
    """All or none; a `Pool` means that it is full and that the call may wait for room."""
    specs = event.specs
    if len(specs) == 1 and _is_simple(unit.state, specs[0], event.found):
        return Admitted([_admit_simple(unit, specs[0]).id])
    outcome = _enter(unit, specs, event, was_parked)
    if isinstance(outcome, Pool) and outcome.settings.overflow != Overflow.WAIT:
        return queue_full(outcome)
    return outcome


def _enter(
    unit: UnitOfWork, specs: list[TaskSpec], event: Submit, was_parked: bool = False
) -> Admitted | Refusal | Pool:
    """Validates specs, books their starts, makes room, and only then creates their tasks."""
    validated = validate_batch(unit.state, specs, event)
    if isinstance(validated, Refusal):
        return validated
    known, plan = validated
    booked = book_all(unit, plan)
    if isinstance(booked, Refusal):
        return booked
    pending = unit.state.capacity.pending
    full = shed_for(unit, plan, was_parked)
    if full is not None:
        give_back_all(unit.state, plan, booked)
        return full
    if unit.state.capacity.pending < pending:
        # What was pushed out may be a parent of a new task.
        validated = validate_batch(unit.state, specs, event)
        assert not isinstance(validated, Refusal)
        known, plan = validated
    duplicates = tuple(index for index, task_id in enumerate(known) if task_id)
    _create(unit, known, plan, booked)
    return Admitted(known, duplicates)


def _park(unit: UnitOfWork, event: Submit, pool: Pool) -> None:
    """Queues a call until there is capacity or its deadline passes."""
    state = unit.state
    if event.until <= unit.now.mono:
        unit.reply(event.call, queue_full(pool))
        return
    pool.parked.append(event.call)
    state.calls.park(event)
    if len(pool.parked) > PARKED_GONE_MIN + 2 * len(state.calls.parked):
        # Otherwise abandoned calls would stay as long as the waiting call ahead of them.
        pool.parked = deque(call for call in pool.parked if call in state.calls.parked)
    state.timers.mono.arm(event.until, TimerKind.PARK, event.call)


def unpark(unit: UnitOfWork) -> None:
    """Admits parked calls, first come first served, now that there may be room."""
    state = unit.state
    for call in unit.overdue:
        event = unpark_call(state, call)
        if event is not None:
            pool = state.capacity.pools[event.specs[0].pool]
            unit.reply(call, queue_full(pool))
            unit.room_made = True  # those behind it may want less
    unit.overdue.clear()
    if not unit.room_made or not state.calls.parked:
        return
    unit.room_made = False
    for pool in state.capacity.pools.values():
        parked = pool.parked
        while parked:
            event = state.calls.parked.get(parked[0])
            if event is None:
                parked.popleft()
                continue
            outcome = _admit_together(unit, event, was_parked=True)
            if outcome is pool:
                break
            parked.popleft()
            if isinstance(outcome, Pool):
                outcome.parked.append(event.call)
                continue
            unpark_call(state, event.call)
            state.timers.mono.disarmed()
            unit.reply(event.call, outcome)


def new_task(unit: UnitOfWork, task_id: int, spec: TaskSpec) -> Task:
    """Puts a task into the tables; its status is decided by the caller."""
    state, wall = unit.state, unit.now.wall
    retry = state.capacity.pools[spec.pool].retry
    if spec.retry is not None:
        retry = effective_retry(spec.retry, retry)
    task = Task(
        task_id,
        spec.priority,
        unit.now.mono,
        state.demand(spec),
        spec=spec,
        created_at=wall,
        attempts_max=retry.max_attempts,
    )
    derive_instants(task)
    if task.expires_at is not None or task.miss_at is not None:
        arm_instants(state, task)
    state.adopt(task)
    unit.inserted.append(TaskInserted(task_id, wall, spec))
    state.totals.events[_SUBMITTED] += 1
    return task


def derive_instants(task: Task) -> None:
    """Turns a spec's relative times into instants, counted from the task's arrival."""
    spec, base = task.spec, task.created_at
    if spec.deadline_at is not None:
        task.deadline_at = spec.deadline_at
    elif spec.deadline_in is not None:
        task.deadline_at = base + spec.deadline_in
    start = spec.start_at if spec.start_in is None else start_of(spec, base)
    if start is not None:
        task.due_at = start
        task.miss_at = start + tolerance_of(spec)
    elif spec.not_before is not None:
        task.due_at = spec.not_before
    elif spec.delay is not None:
        task.due_at = base + spec.delay
    if spec.expires_in is not None:
        task.expires_at = base + spec.expires_in


def drop_past(task: Task, wall: int) -> None:
    """Clears the instants that had already passed when a task was redriven at `wall`.

    A task that has had an attempt loses all of them: they apply only to a first attempt.
    """
    if task.attempt or (task.due_at is not None and task.due_at <= wall):
        task.due_at = task.miss_at = None
    if task.attempt or (task.expires_at is not None and task.expires_at <= wall):
        task.expires_at = None


def arm_instants(state: State, task: Task) -> None:
    """Arms the timers for a task's expiry and missed start."""
    if task.expires_at is not None:
        state.timers.wall.arm(task.expires_at, TimerKind.EXPIRES, task)
    if task.miss_at is not None:
        state.timers.wall.arm(task.miss_at, TimerKind.MISS, task)


def _create(
    unit: UnitOfWork, known: list[int], plan: list[PlannedTask], booked: dict[int, Stretch]
) -> None:
    """Turns a validated batch into tasks; fills `known` with their ids."""
    state = unit.state
    created: dict[int, Task] = {}
    for planned in plan:
        task = new_task(unit, state.ids.take(), planned.spec)
        known[planned.index] = task.id
        if planned.index in booked:
            state.starts.assign(task, booked[planned.index])
        created[planned.index] = task
    for planned in plan:
        if planned.spec.dependencies:
            link(unit, created[planned.index], planned, created)
    for planned in plan:
        task = created[planned.index]
        if task.unmet or planned.unsatisfiable_reason:
            unit.transition(task, Cause.WAITS_FOR_PARENTS)
        else:
            settle(unit, task)
    for planned in plan:
        task = created[planned.index]
        if planned.unsatisfiable_reason and task.status == Status.BLOCKED:
            finish(unit, task, Cause.PARENT_IMPOSSIBLE, planned.unsatisfiable_reason)
    for planned in plan:
        if planned.spec.key:
            key_arrived(unit, created[planned.index])
    for task in created.values():
        miss_if_late(unit, task)
