"""Admits tasks into their sequences, and cancels what they supersede.

Superseded tasks are cancelled at the end of the step, and so in the commit that admits the
newcomer. A submit ends the unstarted ones earlier, so that they free their room.

A starter waits for its subtask, and would fail if that were dropped. So under `Supersede.WAITING` a
subtask neither supersedes nor is superseded.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.model import FIRST_TERMINAL, Inherited, Status, Supersede, TaskSpec
from cronoq_server.engine.sequences.nesting import join_sequence, key_above
from cronoq_server.engine.sequences.options import SequenceId, sequence_of
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.trees.branches import starters_from


def admit(unit: UnitOfWork, task: Task) -> None:
    """Puts a new task at the tail of its sequence; its spec gains what it inherits."""
    state, spec = unit.state, task.spec
    if spec.supersede:
        waiting, started = _superseded_by(state, spec)
        if waiting:
            task.spec = replace(spec, inherited=_inheritance(unit, waiting[0], spec))
        message = f"superseded by task {task.id} of kind {spec.kind!r}"
        unit.replaced += [(old, message) for old in waiting]
        superseded = waiting if started is None else (*waiting, started)
        for old in superseded:
            _discount_arrival(state, old)
            state.sequences.supersede(old.id, task.id)
            unit.to_supersede.append((old.id, message))
    join_sequence(unit, task)


def _discount_arrival(state: State, old: Task) -> None:
    """For the autoscaler, a newcomer takes the place of the task that it supersedes."""
    if old.status not in (Status.READY, Status.RUNNING) or old.id in state.sequences.superseded:
        return
    if (old.spec.pool, old.spec.kind) not in state.capacity.paused_kinds:
        state.capacity.pools[old.spec.pool].arrived -= 1
        if old.demand.needs:
            old.demand.arrived -= 1


def end_replaced(unit: UnitOfWork) -> None:
    """Cancels the unstarted tasks that were superseded; every new task must have its status."""
    for task, message in unit.replaced:
        if task.status < FIRST_TERMINAL:
            finish(unit, task, Cause.CANCELLED, message)
    unit.replaced.clear()


def supersedes_any(state: State, spec: TaskSpec) -> bool:
    """Whether a new task would supersede a live one."""
    return bool(spec.supersede) and _superseded_by(state, spec) != ([], None)


def replacing(state: State, plan: Iterable[PlannedTask]) -> set[int]:
    """The indexes of the new tasks that supersede another, and so need no room in their pool."""
    found: set[int] = set()
    seen: set[SequenceId] = set()
    for planned in plan:
        if planned.spec.supersede:
            which = sequence_of(planned.spec)
            if which in seen or supersedes_any(state, planned.spec):
                found.add(planned.index)
            seen.add(which)
    return found


def staying_and_leaving(
    state: State, plan: list[PlannedTask]
) -> tuple[list[PlannedTask], list[Task]]:
    """The new tasks that their own batch does not supersede, and the live ones that it does."""
    last: dict[SequenceId, PlannedTask] = {}
    replaced: set[int] = set()
    leaving: dict[int, Task] = {}
    for planned in plan:
        spec = planned.spec
        if not spec.supersede:
            continue
        before = last.get(sequence_of(spec))
        last[sequence_of(spec)] = planned
        if before is None:
            waiting, started = _superseded_by(state, spec)
            leaving |= {old.id: old for old in (*waiting, started) if old is not None}
        else:
            replaced.add(before.index)
    return [planned for planned in plan if planned.index not in replaced], list(leaving.values())


def _superseded_by(state: State, spec: TaskSpec) -> tuple[list[Task], Task | None]:
    """The unstarted tasks and the started one that a spec with `supersede` would cancel."""
    sequence = state.sequences.find(*sequence_of(spec))
    is_all = spec.supersede == Supersede.ALL
    if sequence is None:
        return [], None
    if spec.starter and not is_all:
        return [], None
    if spec.starter and key_above(state, sequence, starters_from(state, spec.starter)):
        return [], None  # within its starter's turn, it is ahead of all others
    first = sequence.next_up if is_all else None
    head = first if isinstance(first, Task) else None
    candidates = {} if sequence.replaceable is None else {0: sequence.replaceable}
    if is_all:
        candidates |= sequence.subtasks or {}
        if head is not None and head.spec.starter:
            candidates[head.id] = head
    waiting = [
        task
        for task in candidates.values()
        if task.spec.supersede and not (task.attempt or task.put_back or _is_spared(state, task))
    ]
    if head is None or not _counts_as_started(state, head) or _is_spared(state, head):
        return waiting, None
    return waiting, head


def _counts_as_started(state: State, task: Task) -> bool:
    """A prefetched task does if its worker is disconnected, and so cannot report the start."""
    if task.lease and not state.workers.sessions[task.session].connected:
        return True
    return state.workers.shown_attempt(task) > 0


def _is_spared(state: State, task: Task) -> bool:
    """Whether a task is superseded already, compensates, or is part of a compensation."""
    journal = state.steps.journals.get(task.id)
    if task.id in state.sequences.superseded or (journal and journal.ending):
        return True
    part: Task | None = task
    while part is not None and not is_compensation(part.spec):
        part = state.tasks.live.get(part.spec.starter)
    return part is not None


def _inheritance(unit: UnitOfWork, old: Task, spec: TaskSpec) -> Inherited:
    before = old.spec.inherited or Inherited(old.created_at)
    # A task from the outbox brings the instant at which it was written.
    created_at = min(before.created_at, (spec.inherited or before).created_at)
    if old.status == Status.READY:
        return Inherited(created_at, unit.now.wall - (unit.now.mono - old.since))
    return Inherited(created_at, before.ready_at)
