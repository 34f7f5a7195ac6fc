"""Signals: messages to a live task, kept in its journal until a receive takes them."""

from __future__ import annotations

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done, FromStore, Wanted
from cronoq_server.engine.events import Signal
from cronoq_server.engine.insight.queries import is_hidden
from cronoq_server.engine.model import EntryKind, EntryState, ErrorReason, Refusal
from cronoq_server.engine.mutations import JournalEntry, StatusChanged
from cronoq_server.engine.steps.journal import Journal, signal_digest, size_of
from cronoq_server.engine.steps.waits import expire_waits, take_signal
from cronoq_server.engine.tasks.ending import refuse_unknown

SIGNAL_IDS_MAX = 100
"""How many of a task's last signal ids are recognized as duplicates."""


def signal(unit: UnitOfWork, event: Signal) -> None:
    """Delivers a signal, or says why not."""
    state = unit.state
    found = state.tasks.resolve(event.target, event.scope)
    outcome = "no_live_task"
    if isinstance(found, Task):
        answer = _deliver(unit, found, event)
        unit.reply(event.call, answer)
        if isinstance(answer, Refusal):
            outcome = answer.reason.value
        else:
            outcome = "accepted" if answer.changed else "duplicate"
    elif found is None and is_hidden(state, event.target):
        refuse_unknown(unit, event.call, event.target)
    else:
        target = event.target if found is None else found.task_id
        unit.reply(event.call, FromStore(target, Wanted.SIGNAL, event.scope, event.signal_id))
    state.totals.signals[outcome] += 1


def answer_after_end(end: StatusChanged, signal_id: str) -> Done | Refusal:
    """The answer for a task that has ended, perhaps because of this very signal."""
    if signal_id and end.journal is not None and signal_digest(signal_id) in end.journal.signal_ids:
        return Done(False)
    return Refusal(ErrorReason.TASK_ENDED, f"task {end.task_id} has ended")


def _deliver(unit: UnitOfWork, task: Task, event: Signal) -> Done | Refusal:
    state, settings = unit.state, unit.state.settings
    if not settings.store_journals:
        return Refusal(ErrorReason.UNSUPPORTED, "signals need a store that keeps journals")
    journal = state.steps.journals.get(task.id) or Journal()
    digest = signal_digest(event.signal_id) if event.signal_id else b""
    if digest in journal.signal_ids:
        return Done(False)
    if journal.waits:
        expire_waits(unit, task)  # its timer may be behind many others
    wait = next((each for each in journal.waits.values() if each.signal == event.name), None)
    # No attempt begins while a wait is open, so the task's attempt is the wait's.
    if event.wait is not None and (wait is None or event.wait != (wait.name, task.attempt)):
        name, attempt = event.wait
        return Refusal(
            ErrorReason.WAIT_MISMATCH,
            f"wait {name!r} of attempt {attempt} has ended, or is not the next to take signal "
            f"{event.name!r} of task {task.id}",
        )
    entry = JournalEntry(
        EntryKind.SIGNAL,
        event.name,
        EntryState.OPEN,
        unit.now.wall,
        task.attempt,
        event.payload,
        event.content_type,
        digest=digest,
    )
    if wait is not None:
        # Its row always fits, or no signal could end the receive.
        full = journal.size_passed(settings, size_of(entry))
    elif len(journal.unread) >= settings.max_unread_signals:
        full = f"it would pass max_unread_signals ({settings.max_unread_signals})"
    else:
        size = size_of(entry) + sum(journal.unread_sizes)
        full = journal.limit_passed(settings, 1 + len(journal.unread), size)
    if full:
        return Refusal(ErrorReason.MAILBOX_FULL, f"task {task.id} can't take this signal: {full}")
    journal = state.steps.journal(task)
    unit.append(task, journal, entry)
    if journal.reading:
        journal.late_signals += (entry,)
    state.totals.entries[EntryKind.SIGNAL] += 1
    if digest:
        journal.signal_ids = (*journal.signal_ids, digest)[-SIGNAL_IDS_MAX:]
    if wait is None:
        journal.add_unread(event.name, digest, size_of(entry))
    else:
        take_signal(unit, task, wait, journal.rows)
    return Done(True)
