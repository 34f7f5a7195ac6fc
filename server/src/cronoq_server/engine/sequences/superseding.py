"""Admits tasks into their sequences, and cancels what they supersede.

Superseded tasks are cancelled like abandoned subtasks, at the end of the step and so in the commit
that admits the newcomer. A submit ends the unstarted ones earlier, so that they free their room.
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
from cronoq_server.engine.sequences.options import SequenceId, sequence_of
from cronoq_server.engine.tasks.ending import finish


def admit(unit: UnitOfWork, task: Task) -> None:
    """Puts a new task at the tail of its sequence; its spec gains what it inherits."""
    state = unit.state
    if task.spec.supersede:
        waiting, started = _superseded_by(state, task.spec)
        if waiting is not None:
            task.spec = replace(task.spec, inherited=_inheritance(unit, waiting, task.spec))
            unit.replaced.append(waiting)
        for old in (waiting, started):
            if old is not None:
                state.sequences.supersede(old.id, task.id)
                unit.abandoned.append((old.id, _message(state, old)))
    state.sequences.join(task)


def end_replaced(unit: UnitOfWork) -> None:
    """Cancels the unstarted tasks that were superseded; every new task must have its status."""
    for task in unit.replaced:
        if task.status < FIRST_TERMINAL:
            finish(unit, task, Cause.CANCELLED, _message(unit.state, task))
    unit.replaced.clear()


def replacing(state: State, plan: Iterable[PlannedTask]) -> set[int]:
    """The indexes of the new tasks that supersede another, and so need no room in their pool."""
    found: set[int] = set()
    seen: set[SequenceId] = set()
    for planned in plan:
        if planned.spec.supersede:
            which = sequence_of(planned.spec)
            if which in seen or _superseded_by(state, planned.spec) != (None, None):
                found.add(planned.index)
            seen.add(which)
    return found


def _superseded_by(state: State, spec: TaskSpec) -> tuple[Task | None, Task | None]:
    """The unstarted and the started task that a spec with `supersede` would cancel."""
    sequence = state.sequences.find(*sequence_of(spec))
    if sequence is None:
        return None, None
    waiting, head = sequence.replaceable, sequence.head
    if waiting is not None and (waiting.attempt or _is_spared(state, waiting)):
        waiting = None
    if head is None or spec.supersede != Supersede.ALL or not head.attempt:
        return waiting, None
    return waiting, None if _is_spared(state, head) else head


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


def _message(state: State, old: Task) -> str:
    return f"superseded by task {state.sequences.superseded[old.id]}"
