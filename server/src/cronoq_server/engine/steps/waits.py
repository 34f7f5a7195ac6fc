"""How the waits of a suspended task open and end.

Each outcome is a journal row, written in the step that decides it. What follows for the task is
left to `suspension.settle_waits` at the end of that step, so that nested subtasks need no
recursion.
"""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.model import EntryState
from cronoq_server.engine.mutations import JournalEntry, OpenWait, OutputStored
from cronoq_server.engine.records import Task
from cronoq_server.engine.steps.journal import Journal, kind_of
from cronoq_server.engine.unit_of_work import UnitOfWork


def _row(unit: UnitOfWork, task: Task, wait: OpenWait, state: EntryState) -> JournalEntry:
    return JournalEntry(
        kind_of(wait),
        wait.name,
        state,
        unit.now.wall,
        task.attempt,
        limit_at=wait.limit_at,
        signal=wait.signal,
        subtask=wait.subtask,
    )


def open_wait(unit: UnitOfWork, task: Task, journal: Journal, wait: OpenWait) -> None:
    """Opens a wait; a receive takes the oldest unread signal of its name at once."""
    journal.waits[wait.name] = wait
    unit.append(task, journal, _row(unit, task, wait, EntryState.OPEN))
    unit.state.entries[kind_of(wait)] += 1
    if wait.subtask:
        unit.state.subtasks[wait.subtask] = (task, wait)
    elif wait.signal:
        row = next((row for row, name, _ in journal.unread if name == wait.signal), 0)
        if row:
            journal.unread = tuple(each for each in journal.unread if each[0] != row)
            take_signal(unit, task, wait, row)


def _close(unit: UnitOfWork, task: Task, row: JournalEntry) -> None:
    journal = unit.state.journals[task.id]
    del journal.waits[row.name]
    unit.append(task, journal, row)
    unit.waits_changed[task.id] = task


def take_signal(unit: UnitOfWork, task: Task, wait: OpenWait, signal_row: int) -> None:
    """Ends a receive with the signal in this row."""
    _close(unit, task, replace(_row(unit, task, wait, EntryState.DONE), signal_row=signal_row))


def expire_waits(unit: UnitOfWork, task: Task) -> None:
    """Ends the sleeps and receives of a task whose time is up."""
    for wait in list(unit.state.journals[task.id].waits.values()):
        if wait.limit_at is not None and wait.limit_at <= unit.now.wall:
            state = EntryState.TIMED_OUT if wait.signal else EntryState.DONE
            _close(unit, task, _row(unit, task, wait, state))


def subtask_ended(
    unit: UnitOfWork, subtask: int, status: int, message: str, output: OutputStored | None
) -> None:
    """Copies a subtask's end into the journal of the starter that waits for it."""
    starter, wait = unit.state.subtasks.pop(subtask)
    row = replace(_row(unit, starter, wait, EntryState.FAILED), status=status, message=message)
    if output is not None:
        content, content_type = output.output, output.content_type
        row = replace(row, state=EntryState.DONE, content=content, content_type=content_type)
    _close(unit, starter, row)
    journal = unit.state.journals[starter.id]
    journal.overfull = journal.size > unit.state.settings.max_journal_bytes


def close_journal(unit: UnitOfWork, task: Task) -> None:
    """A task has ended: its open waits fail, and its live subtasks are due to be cancelled."""
    state = unit.state
    journal = state.journals[task.id]
    for wait in list(journal.waits.values()):
        _close(unit, task, _row(unit, task, wait, EntryState.FAILED))
        if state.subtasks.pop(wait.subtask, None) is not None:
            unit.abandoned.append(wait.subtask)
    if journal.suspended:
        state.pools[task.spec.pool].suspended -= 1
        if task.due_at is not None:
            state.wall_timers.disarmed()
    unit.waits_changed.pop(task.id, None)
    state.journal_cache.discard(task.id)
    unit.closed_journals[task.id] = state.journals.pop(task.id)
