"""Records the steps of a running attempt, and serves its journal to its worker."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Attempt, Session, Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import JournalView
from cronoq_server.engine.events import GetJournal, JournalUnreadable, Recorded
from cronoq_server.engine.model import EntryKind, EntryState, ErrorReason, Outcome
from cronoq_server.engine.mutations import SIBLINGS_UNKNOWN, JournalEntry
from cronoq_server.engine.steps.journal import CHANGES_PROTOCOL, UNREADABLE, no_room, size_of
from cronoq_server.engine.steps.subtasks import subtask_problem, with_kind_defaults
from cronoq_server.engine.workers.attempts import end_from_outside


def recorded(unit: UnitOfWork, session: Session, attempt: Attempt, report: Recorded) -> None:
    """Appends a step's outcome, a failed try or a registration; fails the task if it cannot."""
    state, task, spec = unit.state, attempt.task, report.compensation
    if spec is not None and report.kind_defaults:
        spec = with_kind_defaults(unit, task, spec)
        report = replace(report, compensation=spec)
    journal = state.steps.journals.get(task.id)
    row = _row(unit, task, report, 0 if journal is None else journal.generation)
    if session.protocol < CHANGES_PROTOCOL and not row.siblings:
        row = replace(row, siblings=SIBLINGS_UNKNOWN)
    problem = no_room(state.settings, journal, 1 if spec is None else 3, size_of(row))
    if spec is not None:
        problem = problem or subtask_problem(state, task, spec, 0)
    if problem:
        what = "step" if spec is None else "compensation"
        refuse_record(unit, session, attempt, f"{what} {report.name!r}: {problem}")
        return
    journal = state.use_journal(task, extended=row.state == EntryState.OPEN)
    journal.note_entry(task.attempt)
    unit.append(task, journal, row)
    if not journal.has_change and _excludes_older_workers(session, report):
        journal.has_change = True
        state.renew_demand(task)
    if journal.tried and not report.will_retry:
        journal.tried = tuple(name for name in journal.tried if name != report.name)
    if spec is not None:
        journal.compensations += 1
        journal.progressed = True
    elif not report.will_retry:
        journal.progressed = True
        state.totals.entries[EntryKind.STEP] += 1


def _excludes_older_workers(session: Session, report: Recorded) -> bool:
    """SDKs up to 0.5.1 ignore a change, and may misread the MessagePack of later ones."""
    is_msgpack = report.content_type.startswith("application/msgpack")
    is_asked = bool(report.before) or report.excludes_older_workers
    return is_asked or (is_msgpack and session.protocol >= CHANGES_PROTOCOL)


def _row(unit: UnitOfWork, task: Task, report: Recorded, generation: int) -> JournalEntry:
    kind, state, wall = EntryKind.STEP, EntryState.DONE, unit.now.wall
    if report.compensation is not None:
        kind, state = EntryKind.COMPENSATION, EntryState.OPEN
    elif report.failure is not None:
        state = EntryState.OPEN if report.will_retry else EntryState.FAILED
    return JournalEntry(
        kind=kind,
        name=report.name,
        state=state,
        at=wall,
        attempt=task.attempt,
        content=report.output,
        content_type=report.content_type,
        message=report.failure or "",
        began_at=None if report.duration is None else wall - report.duration,
        overlaps=report.overlaps,
        withheld=report.withheld,
        generation=generation,
        tries=report.tries,
        error_type=report.error_type,
        spec=report.compensation,
        before=report.before,
        failure=report.failure_info,
        siblings="\n".join(report.siblings),
    )


def refuse_record(unit: UnitOfWork, session: Session, attempt: Attempt, message: str) -> None:
    """Fails a task; the abort keeps its handler from taking the receipt for a durable step."""
    _fail_running(unit, attempt, message)
    session.unrecorded[attempt.lease] = None


def _fail_running(unit: UnitOfWork, attempt: Attempt, message: str) -> None:
    end_from_outside(unit, attempt, Outcome.FAILED_PERMANENTLY, message, Cause.FAILED_PERMANENTLY)


def get_journal(unit: UnitOfWork, event: GetJournal) -> None:
    """Answers the holder of a lease from the cache, or tells the loader which rows to fetch."""
    attempt = unit.state.workers.attempt_of(event.lease)
    if attempt is None or (event.scope is not None and attempt.task.spec.pool not in event.scope):
        unit.refuse(event.call, ErrorReason.TASK_UNKNOWN, f"lease {event.lease} is not held")
        return
    state, task_id = unit.state, attempt.task.id
    stored = state.steps.journals.get(task_id)
    rows, size = (0, 0) if stored is None else (stored.rows, stored.size)
    cached = state.steps.cache.entries(task_id)
    unit.reply(event.call, JournalView(event.lease, task_id, rows, cached, size))


def journal_unreadable(unit: UnitOfWork, event: JournalUnreadable) -> None:
    """Fails a task rather than let it repeat a step whose row is damaged."""
    attempt = unit.state.workers.attempt_of(event.lease)
    if attempt is not None:
        _fail_running(unit, attempt, UNREADABLE)
