"""Admission of submitted tasks, and parking of calls while a queue is full.

An admitted task is never refused later: retries, redrives, schedule occurrences and recovered tasks
bypass this module. Ids are allocated only after the whole call is validated.

Parked calls wait in FIFO order per pool, and are validated again when there is capacity, or
when new tasks leave them only duplicates and superseders. A batch over several pools waits in one
queue at a time, and reserves its room in the pools where it has had its turn.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Container, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import repeat
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Pool, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.linking import key_arrived, link
from cronoq_server.engine.dependencies.planning import PlannedTask, owner_of
from cronoq_server.engine.effects import Admitted, DelayIgnored, MissPolicyIgnored, TenantIgnored
from cronoq_server.engine.events import Found, Submit, SubmitMode
from cronoq_server.engine.memory.limits import is_full, memory_refusal, takes_far_future
from cronoq_server.engine.memory.table import weigh_specs
from cronoq_server.engine.model import (
    ErrorReason,
    MissPolicy,
    Overflow,
    Refusal,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import StoredTask, TaskInserted
from cronoq_server.engine.schedules.starts import (
    book_all,
    give_back_all,
    miss_if_late,
    overrides_delay,
    start_of,
    tolerance_of,
)
from cronoq_server.engine.schedules.table import Stretch
from cronoq_server.engine.sequences.options import (
    SequenceId,
    predecessor_refused,
    sequence_of,
)
from cronoq_server.engine.sequences.superseding import (
    admit,
    end_replaced,
    staying_and_leaving,
    supersedes_any,
)
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.overflow import (
    has_parked,
    queue_full,
    room_for,
    shed_for,
)
from cronoq_server.engine.tasks.readiness import settle, settle_all
from cronoq_server.engine.tasks.retention import unpark_call
from cronoq_server.engine.tasks.validation import task_refusal, validate_batch

PARKED_GONE_MIN: Final = 64
"""Abandoned calls tolerated in a pool's queue of parked calls before it is compacted."""

_ENDING_POLICIES = frozenset((MissPolicy.SKIP, MissPolicy.FAIL))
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
    broken: dict[SequenceId, ErrorReason] = {}  # the first refusal in each sequence
    while True:
        ids += _admit_simple(unit, event, len(ids), broken)
        index = len(ids)
        if index == len(event.specs):
            break
        spec = event.specs[index]
        is_behind = sequence_of(spec) in broken
        if is_behind and broken[sequence_of(spec)] in event.stop_reasons:
            rest = range(index, len(event.specs))
            ids += [0] * len(rest)
            refusals += zip(rest, repeat(predecessor_refused(spec.sequence)))
            break
        outcome = predecessor_refused(spec.sequence) if is_behind else _enter(unit, [spec], event)
        if isinstance(outcome, Pool):
            outcome = queue_full(outcome)
        if isinstance(outcome, Refusal):
            ids.append(0)
            refusals.append((index, outcome))
            if spec.sequence:
                broken.setdefault(sequence_of(spec), outcome.reason)
            continue
        ids.append(outcome.ids[0])
        if outcome.duplicates:
            duplicates.append(index)
    unit.reply(event.call, Admitted(ids, tuple(duplicates), tuple(refusals)))


def _admit_simple(
    unit: UnitOfWork, event: Submit, start: int, broken: Container[SequenceId] = ()
) -> list[int]:
    """Admits specs from `start` on, up to the first that is not simple; returns their ids."""
    count = _count_simple(unit.state, event.specs, start, event.found, broken)
    if not count:
        return []
    ids = unit.state.ids.take_many(count)
    settle_all(unit, new_tasks(unit, ids, event.specs[start : start + count]))
    end_replaced(unit)
    return ids


def _count_simple(
    state: State, specs: list[TaskSpec], start: int, found: Found, broken: Container[SequenceId]
) -> int:
    """How many specs from `start` on need no plan.

    Such a task is valid and new, has no edges, fits its queue and overtakes no refused task.
    """
    if is_full(state):
        return 0
    room = min(state.settings.max_pending_total - state.capacity.pending, state.ids.left())
    end = min(len(specs), start + max(0, room))
    taken, awaited = state.tasks.keys, state.graph.awaited
    keys: set[str] = set()
    rooms: dict[str | None, int] = {}
    pool_name: str | None = None  # `room` is what is left in this pool
    is_tight = False
    for index in range(start, end):
        spec = specs[index]
        if spec.pool != pool_name:
            rooms[pool_name], pool_name = room, spec.pool
            room = rooms[pool_name] if pool_name in rooms else _room_in(state, pool_name)
            # A lone task without a delay is the common case, and has no need of the answer.
            may_wait = end - start > 1 or spec.delay is not None or spec.not_before is not None
            is_tight = may_wait and not takes_far_future(state, pool_name, end - start)
        if is_tight and (spec.delay is not None or spec.not_before is not None):
            return index - start
        room -= 1
        if room < 0 or spec.dependencies or spec.start_at is not None or spec.start_in is not None:
            return index - start
        if task_refusal(state, spec) or (spec.sequence and sequence_of(spec) in broken):
            return index - start
        if key := spec.key:
            if key in keys or key in taken or key in awaited or (found and key in found):
                return index - start
            keys.add(key)
    return end - start


def _room_in(state: State, pool_name: str) -> int:
    """How many new tasks a pool takes at once; none while calls wait for it."""
    pool = state.capacity.pools.get(pool_name)
    if pool is None or not pool.configured or pool.parked:
        return 0
    return room_for(state, pool)


def _admit_together(
    unit: UnitOfWork, event: Submit, was_parked: bool = False
) -> Admitted | Refusal | Pool:
    """All or none; a `Pool` means that it is full and that the call may wait for room."""
    specs = event.specs
    if len(specs) == 1 and (ids := _admit_simple(unit, event, 0)):
        return Admitted(ids)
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
    counted = weigh_specs(specs) if was_parked else 0
    if refusal := memory_refusal(unit.state, plan, unit.now.wall, counted):
        return refusal
    booked = book_all(unit, *staying_and_leaving(unit.state, plan))
    if isinstance(booked, Refusal):
        return booked
    pending = unit.state.capacity.pending
    full = shed_for(unit, plan, event.call if was_parked else None)
    if full is not None:
        give_back_all(unit.state, plan, booked)
        return full
    if unit.state.capacity.pending < pending:
        # What was pushed out may be a parent of a new task.
        validated = validate_batch(unit.state, specs, event)
        assert not isinstance(validated, Refusal)
        known, plan = validated
    duplicates = tuple(index for index, task_id in enumerate(known) if task_id)
    for index in duplicates:
        if (spec := specs[index]).tenant:
            owner = owner_of(unit.state, spec.key, known[index], event.found)
            if owner is not None and owner.tenant != spec.tenant:
                unit.effects.append(TenantIgnored(spec.kind))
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
    state.calls.lacks_room(event, pool.settings.name)
    state.memory.add_parked(event.specs)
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
            unit.reply(call, queue_full(_parked_at(state, event)))
            unit.room_made = True  # those behind it may want less
    unit.overdue.clear()
    if not unit.room_made or not state.calls.parked:
        return
    unit.room_made = False
    # Pools share the total, so the oldest head goes first: call ids rise with arrival.
    pools = state.capacity.pools
    heads = sorted((p.parked[0], name) for name, p in pools.items() if has_parked(state, p))
    while heads:
        call, name = heappop(heads)
        pool, event = pools[name], state.calls.parked[call]
        if pool.parked[0] != call:
            continue  # an older call has moved here, and found no room
        outcome = _admit_together(unit, event, was_parked=True)
        if outcome is pool:
            continue
        pool.parked.popleft()
        if isinstance(outcome, Pool):
            count = sum(_needs_room(state, event, s) for s in event.specs if s.pool == name)
            state.calls.reserve(call, name, count)
            state.calls.lacks_room(event, outcome.settings.name)
            insort(outcome.parked, call)
        else:
            _answer_parked(unit, event, outcome)
        if has_parked(state, pool):
            heappush(heads, (pool.parked[0], name))
    _admit_matched(unit)


def _admit_matched(unit: UnitOfWork) -> None:
    """Admits the parked calls that have ceased to need room, wherever they are in their queue."""
    state = unit.state
    for event in state.calls.take_matched(partial(_needs_room, state)):
        # It is tried as a new call, which takes no room that others wait for.
        state.memory.remove_parked(event.specs)
        outcome = _admit_together(unit, event)
        state.memory.add_parked(event.specs)
        if isinstance(outcome, Admitted):
            _answer_parked(unit, event, outcome)
            unit.room_made = True  # those behind it may want less
        elif isinstance(outcome, Pool):
            state.calls.lacks_room(event, outcome.settings.name)


def _needs_room(state: State, event: Submit, spec: TaskSpec) -> bool:
    """Whether a task of a call neither duplicates nor supersedes another."""
    if spec.key and (spec.key in state.tasks.keys or (event.found and event.found.get(spec.key))):
        return False
    return not supersedes_any(state, spec)


def _answer_parked(unit: UnitOfWork, event: Submit, outcome: Admitted | Refusal) -> None:
    """Ends a parked call before its deadline."""
    unpark_call(unit.state, event.call)
    unit.state.timers.mono.disarmed()
    unit.reply(event.call, outcome)


def _parked_at(state: State, event: Submit) -> Pool:
    """The pool in whose queue a call waits; only a batch over several pools needs a search."""
    names = dict.fromkeys(spec.pool for spec in event.specs)
    *others, last = filter(None, map(state.capacity.pools.get, names))
    return next((pool for pool in others if event.call in pool.parked), last)


def new_task(unit: UnitOfWork, task_id: int, spec: TaskSpec) -> Task:
    """`new_tasks` for one task."""
    return new_tasks(unit, (task_id,), (spec,))[0]


def new_tasks(unit: UnitOfWork, ids: Sequence[int], specs: Sequence[TaskSpec]) -> list[Task]:
    """Puts tasks into the tables; their status is decided by the caller."""
    state = unit.state
    rows = list(map(TaskInserted, ids, repeat(unit.now.wall), specs))
    tasks = make_tasks(state, rows, unit.now.mono)
    for index, task in enumerate(tasks):
        if task.expires_at is not None or task.miss_at is not None:
            arm_instants(state, task)
            if overrides_delay(task):
                unit.effects.append(DelayIgnored(task.spec.kind))
        if task.spec.on_miss in _ENDING_POLICIES and task.miss_at is None:
            unit.effects.append(MissPolicyIgnored(task.spec.kind))
        if task.spec.sequence:
            admit(unit, task)
            if task.spec.inherited is not None:
                derive_instants(task)
                rows[index] = TaskInserted(task.id, task.created_at, task.spec)
    state.adopt_all(tasks)
    if state.calls.parked and state.calls.match_parked(specs):
        unit.room_made = True
    unit.inserted += rows
    state.totals.events[_SUBMITTED] += len(tasks)
    state.tally.submitted(tasks, unit.now.wall)
    return tasks


def make_tasks(state: State, rows: Sequence[TaskInserted | StoredTask], mono: int) -> list[Task]:
    """Builds the records of new or recovered tasks from their specs."""
    pools = state.capacity.pools
    tasks = []
    for row, demand in zip(rows, state.demands([row.spec for row in rows]), strict=True):
        spec = row.spec
        own_attempts = 0 if spec.retry is None else spec.retry.max_attempts
        task = Task(row.task_id, spec.priority, mono, demand, spec=spec, created_at=row.created_at)
        task.attempts_max = own_attempts or pools[spec.pool].retry.max_attempts
        derive_instants(task)
        tasks.append(task)
    return tasks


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
    elif spec.not_before is not None or spec.delay is not None:
        due = base + (spec.delay or 0) if spec.not_before is None else spec.not_before
        if spec.max_delay is not None:
            first = base if spec.inherited is None else spec.inherited.created_at
            due = min(due, first + spec.max_delay)
        task.due_at = due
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


def _with_await_limit(state: State, planned: PlannedTask) -> TaskSpec:
    """Notes that a task awaits a key, since its pool may no longer tell after a restart."""
    spec = planned.spec
    limit = state.capacity.pools[spec.pool].settings.await_unknown_dependencies
    if limit and any(edge.parent == 0 for edge in planned.edges):
        return replace(spec, await_limit=limit)
    return spec


def _create(
    unit: UnitOfWork, known: list[int], plan: list[PlannedTask], booked: dict[int, Stretch]
) -> None:
    """Turns a validated batch into tasks; fills `known` with their ids."""
    state = unit.state
    created: dict[int, Task] = {}
    specs = [_with_await_limit(state, planned) for planned in plan]
    tasks = new_tasks(unit, state.ids.take_many(len(plan)), specs)
    for planned, task in zip(plan, tasks, strict=True):
        known[planned.index] = task.id
        if planned.index in booked:
            state.assign_booking(task, booked[planned.index])
        created[planned.index] = task
    for planned in plan:
        if planned.spec.dependencies:
            link(unit, created[planned.index], planned, created)
    for planned in plan:
        task = created[planned.index]
        if task.unmet or planned.unsatisfiable_reason:
            if planned.is_not_taken:
                unit.not_taken.add(task.id)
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
    end_replaced(unit)
