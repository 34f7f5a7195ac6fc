"""How the waits of a suspended task open and end.

Each outcome is a journal row, written in the step that decides it. What follows for the task is
left to `suspension.settle_waits` at the end of that step, so that nested subtasks need no
recursion. The losers of a `first` are cancelled earlier, before the next event or report.
"""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Duration, EntryState, Status
from cronoq_server.engine.mutations import JournalEntry, OpenWait, OutputStored
from cronoq_server.engine.steps.journal import Journal, kind_of
from cronoq_server.engine.trees.branches import abandon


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
        first=unit.state.steps.journals[task.id].first,
    )


def open_wait(
    unit: UnitOfWork,
    task: Task,
    journal: Journal,
    wait: OpenWait,
    limit_in: Duration | None = None,
    opened_in: int = 0,
) -> None:
    """Opens a wait; a receive takes the oldest unread signal of its name at once.

    `limit_in` and `opened_in` are recorded for redrives, see `JournalEntry`.
    """
    journal.waits[wait.name] = wait
    row = _row(unit, task, wait, EntryState.OPEN)
    if journal.first or opened_in:
        row = replace(row, limit_in=limit_in, opened_in=opened_in)
    unit.append(task, journal, row)
    unit.state.totals.entries[kind_of(wait)] += 1
    if wait.subtask:
        unit.state.steps.link(task, wait)
    elif wait.signal and (signal_row := _oldest_unread(journal, wait.signal)):
        journal.remove_unread(signal_row)
        take_signal(unit, task, wait, signal_row)


def _oldest_unread(journal: Journal, signal: str) -> int:
    return next((row for row, name, _ in journal.unread if name == signal), 0)


def is_over_at_once(unit: UnitOfWork, journal: Journal, wait: OpenWait) -> bool:
    """Whether a sleep or a receive would end in the step that opens it."""
    if wait.signal and _oldest_unread(journal, wait.signal):
        return True
    return wait.limit_at is not None and wait.limit_at <= unit.now.wall


def _close(unit: UnitOfWork, task: Task, row: JournalEntry) -> None:
    """Ends a wait with its outcome. The other waits of a `first` lose."""
    journal = unit.state.steps.journals[task.id]
    del journal.waits[row.name]
    unit.append(task, journal, row)
    unit.waits_changed[task.id] = task
    if journal.first:
        reason = f"wait {row.name!r} of its starter, task {task.id}, was first"
        drop_waits(unit, task, EntryState.LOST, reason)


def drop_waits(unit: UnitOfWork, task: Task, state: EntryState, reason: str) -> None:
    """Ends all open waits without an outcome, and has their subtasks cancelled for this reason."""
    journal = unit.state.steps.journals[task.id]
    for wait in journal.waits.values():
        unit.append(task, journal, _row(unit, task, wait, state))
        if unit.state.steps.unlink(wait.subtask):
            if state == EntryState.LOST:
                mark_lost(unit, wait.subtask)
            abandon(unit, task, wait.subtask, reason)
    journal.waits.clear()
    journal.first = ""


def mark_lost(unit: UnitOfWork, subtask_id: int) -> None:
    """Notes with a live subtask that it has lost a `first`, so that no redrive takes it."""
    subtask = unit.state.tasks.live.get(subtask_id)
    if subtask is not None:
        unit.state.steps.journal(subtask).lost = True
        unit.changed[subtask_id] = subtask


def racing_starter(state: State, subtask: Task) -> Task | None:
    """The starter of a subtask, if it waits for the subtask in a `first`."""
    link = state.steps.subtasks.get(subtask.id)
    return link[0] if link is not None and state.steps.journals[link[0].id].first else None


def take_signal(unit: UnitOfWork, task: Task, wait: OpenWait, signal_row: int) -> None:
    """Ends a receive with the signal in this row."""
    _close(unit, task, replace(_row(unit, task, wait, EntryState.DONE), signal_row=signal_row))


def expire_waits(unit: UnitOfWork, task: Task) -> None:
    """Ends the sleeps and receives of a task whose time is up; of a `first`, the earliest."""
    journal, wall = unit.state.steps.journals[task.id], unit.now.wall
    due = [w for w in journal.waits.values() if w.limit_at is not None and w.limit_at <= wall]
    if journal.first and due:
        due = [min(due, key=lambda wait: wait.limit_at or 0)]
    for wait in due:
        state = EntryState.TIMED_OUT if wait.signal else EntryState.DONE
        _close(unit, task, _row(unit, task, wait, state))


def subtask_ended(
    unit: UnitOfWork, subtask: int, status: int, message: str, output: OutputStored | None
) -> None:
    """Copies a subtask's end into the journal of the starter that waits for it."""
    starter, wait = unit.state.steps.subtasks[subtask]
    journal = unit.state.steps.journals[starter.id]
    unit.state.steps.unlink(subtask)
    state = EntryState.DONE if status == Status.SUCCEEDED else EntryState.FAILED
    row = replace(_row(unit, starter, wait, state), status=status, message=message)
    if subtask in unit.failures:
        row = replace(row, failure=unit.failures[subtask])
    if subtask in unit.superseded:
        row = replace(row, superseded_by=unit.superseded[subtask])
    if wait.compensates:
        compensation_ended(unit, journal, row)
    elif output is not None:
        row = replace(row, content=output.output, content_type=output.content_type)
    _close(unit, starter, row)
    journal.overfull = journal.handler_size > unit.state.settings.max_journal_bytes


FAILURES_NAMED_MAX = 20
"""Failed compensations that a task's message names."""


def compensation_ended(unit: UnitOfWork, journal: Journal, row: JournalEntry) -> None:
    """Counts the outcome of a compensation, and notes a failure for the task's message."""
    ending = journal.ending
    assert ending is not None
    has_failed = row.state == EntryState.FAILED
    unit.state.totals.compensations["failed" if has_failed else "succeeded"] += 1
    if has_failed:
        named = (*ending.failed, (row.name, row.subtask))[:FAILURES_NAMED_MAX]
        journal.ending = replace(ending, failed=named, failures=ending.failures + 1)
