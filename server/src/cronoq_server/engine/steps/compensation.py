"""Runs the compensations of a task that will not succeed, and then ends it.

They run as subtasks, one at a time and last registered first. Their specs are only in the journal,
so the rows are read from the store once the task has nothing else to wait for.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.filters import COMPENSATION_TAG
from cronoq_server.engine.model import EntryKind, EntryState, Status
from cronoq_server.engine.mutations import Ending, JournalEntry, OpenWait
from cronoq_server.engine.schedules.starts import miss_if_late
from cronoq_server.engine.sequences.undoing import take_turns
from cronoq_server.engine.steps.closing import ENDS_AFTER_COMPENSATION
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.steps.journal import UNREADABLE, Journal
from cronoq_server.engine.steps.subtasks import (
    capacity_problem,
    fail_if_deadlocked,
    structure_problem,
    submit_subtask,
)
from cronoq_server.engine.steps.waits import compensation_ended, open_wait
from cronoq_server.engine.tasks.ending import finish


def advance(unit: UnitOfWork, task: Task, journal: Journal) -> None:
    """Submits the next compensation once the task may; ends the task after the last."""
    branch = unit.state.trees.branches.get(task.id)
    if journal.waits or journal.reading or (branch is not None and not branch.is_quiet):
        return
    if (turn := take_turns(unit, task)) is None:
        journal.deadlock = ""
    elif not journal.deadlock:
        unit.state.sequences.await_move(turn.sequence, task.id)
        return
    if journal.registered is None and journal.compensations:
        unit.read_journal(task, journal)
        return
    while journal.registered:
        journal.compensations -= 1
        if _submit(unit, task, journal, journal.registered.pop()):
            return
    end(unit, task, journal)


def rows_read(
    unit: UnitOfWork, task: Task, journal: Journal, rows: Sequence[JournalEntry] | None
) -> None:
    """Takes the registrations from a journal's rows; None if those are damaged."""
    if rows is None:
        unit.state.totals.compensations["failed"] += journal.compensations
        end(unit, task, journal, f"compensations failed: {UNREADABLE}")
        return
    journal.registered = [entry for entry in fold(rows) if entry.spec is not None]
    journal.compensations = len(journal.registered)  # a resent registration was counted twice
    unit.waits_changed[task.id] = task


def _submit(unit: UnitOfWork, task: Task, journal: Journal, registration: JournalEntry) -> bool:
    """Submits a compensation, or records why that is no longer possible."""
    spec, name = registration.spec, registration.name
    assert spec is not None
    problem = structure_problem(unit.state, task, spec, 1)
    if problem:
        kind, state = EntryKind.COMPENSATION, EntryState.FAILED
        row = JournalEntry(kind, name, state, unit.now.wall, task.attempt, message=problem)
        unit.append(task, journal, row)
        compensation_ended(unit, journal, row)
        return False
    tags = tuple(sorted({**dict(spec.tags), COMPENSATION_TAG: name}.items()))
    failure = journal.deadlock or capacity_problem(unit.state, spec, is_new=False)
    if failure:
        spec = replace(spec, pool=spec.pool or task.spec.pool, supersede=0)
        unit.state.capacity.keep_orphan(spec)
    subtask = submit_subtask(unit, task, replace(spec, tags=tags), name, compensates=True)
    open_wait(unit, task, journal, OpenWait(name, subtask=subtask.id, compensates=True))
    if failure:  # it exists only so that an operator can redrive it
        finish(unit, subtask, Cause.FAILED_PERMANENTLY, failure)
        return True
    miss_if_late(unit, subtask)
    fail_if_deadlocked(unit, subtask)
    return True


def end(unit: UnitOfWork, task: Task, journal: Journal, note: str = "") -> None:
    """Ends a compensating task with its original status and message."""
    ending = journal.ending
    assert ending is not None
    message = end_message(ending, note)
    finish(unit, task, ENDS_AFTER_COMPENSATION[Status(ending.status)], message, ending.failure)


def end_message(ending: Ending, note: str) -> str:
    """The original message, the compensations that failed, and a note."""
    lines = [ending.message]
    for name, subtask in ending.failed:
        lines.append(f"compensation {name!r} failed" + (f" (task {subtask})" if subtask else ""))
    if ending.failures > len(ending.failed):
        lines.append(f"{ending.failures - len(ending.failed)} more compensations failed")
    return "\n".join(line for line in (*lines, note) if line)


def is_compensating(state: State, task_id: int) -> bool:
    """Whether a live task only waits for its compensations."""
    journal = state.steps.journals.get(task_id)
    return journal is not None and journal.ending is not None
