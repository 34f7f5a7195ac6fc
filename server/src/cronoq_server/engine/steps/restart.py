"""Continues a task under its id with an empty journal.

The new journal begins with the payload and the unread signals. Their contents are only in the old
rows, which a new row 1 deletes, so a task with unread signals first waits for those to be read.
"""

from __future__ import annotations

from collections.abc import Sequence

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import Restarted
from cronoq_server.engine.model import EntryKind, EntryState
from cronoq_server.engine.mutations import JournalEntry
from cronoq_server.engine.steps.journal import UNREADABLE, Journal, size_of
from cronoq_server.engine.tasks.ending import finish


def begin_restart(unit: UnitOfWork, task: Task, report: Restarted) -> Journal:
    """Records a restart. The journal is then `restarting` if it has to wait for its old rows."""
    journal = unit.state.use_journal(task, extended=True)
    journal.note_entry(task.attempt)
    journal.generation += 1
    journal.compensations = 0
    journal.tried, journal.has_change = (), False
    unit.state.renew_demand(task)
    row = JournalEntry(
        EntryKind.RESTART,
        "",
        EntryState.DONE,
        unit.now.wall,
        task.attempt,
        report.payload,
        report.content_type,
        generation=journal.generation,
        opened_in=journal.began_in or 0,
        last_id=unit.state.ids.last,
    )
    unit.state.totals.entries[EntryKind.RESTART] += 1
    if journal.unread:
        unit.append(task, journal, row)
        journal.restarting = True
    else:
        rewrite(unit, task, journal, row, ())
    return journal


def rows_read(
    unit: UnitOfWork, task: Task, journal: Journal, rows: Sequence[JournalEntry] | None
) -> None:
    """Completes a restart with the old rows; None if those are damaged."""
    if rows is None:
        finish(unit, task, Cause.FAILED_PERMANENTLY, UNREADABLE)
        return
    row = next(row for row in reversed(rows) if row.kind == EntryKind.RESTART)
    rewrite(unit, task, journal, row, rows)
    journal.restarting = False
    unit.waits_changed[task.id] = task


def is_unfinished(rows: Sequence[JournalEntry]) -> bool:
    """Whether the handler's last row is a restart that has not replaced the rows before it."""
    kinds = (row.kind for row in reversed(rows[1:]) if row.kind != EntryKind.SIGNAL)
    return next(kinds, None) == EntryKind.RESTART


def rewrite(
    unit: UnitOfWork, task: Task, journal: Journal, head: JournalEntry, rows: Sequence[JournalEntry]
) -> None:
    """Replaces the rows of a journal with `head` and its unread signals."""
    unread, journal.unread, journal.unread_sizes = journal.unread, (), ()
    journal.rows = journal.size = 0
    journal.warned = journal.overfull = False
    unit.append(task, journal, head)
    for row, name, digest in unread:
        unit.append(task, journal, rows[row - 1])
        journal.add_unread(name, digest, size_of(rows[row - 1]))
