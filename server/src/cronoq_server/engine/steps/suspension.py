"""What handlers do with a journal: record steps, suspend for waits, and start again.

Rules a change must keep:

1. A task has open waits only while it is suspended, and wakes when all are over. So nothing but
   its own steps and new signals is added to a journal that a worker has fetched.
2. A suspension is checked whole before its first subtask is submitted.
3. A suspended task holds no lease, slot, permit or booking. `due_at` is its earliest time limit.
"""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.admission import new_task
from cronoq_server.engine.attempts import end_attempt, end_from_outside, record_attempt
from cronoq_server.engine.effects import JournalView
from cronoq_server.engine.ending import finish
from cronoq_server.engine.events import GetJournal, JournalUnreadable, Recorded, Suspended, WaitSpec
from cronoq_server.engine.lifecycle import Cause
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    EntryKind,
    EntryState,
    ErrorReason,
    Instant,
    Outcome,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import JournalEntry, OpenWait
from cronoq_server.engine.policies import effective_retry
from cronoq_server.engine.queries import cancel_task
from cronoq_server.engine.readiness import became_ready, settle
from cronoq_server.engine.records import Attempt, Session, Task, TimerKind
from cronoq_server.engine.starts import book_again, miss_if_late
from cronoq_server.engine.state import State
from cronoq_server.engine.steps.journal import Journal, size_of
from cronoq_server.engine.steps.waits import expire_waits, open_wait, subtask_ended
from cronoq_server.engine.unit_of_work import UnitOfWork
from cronoq_server.engine.validation import resources_refusal


def recorded(unit: UnitOfWork, session: Session, attempt: Attempt, report: Recorded) -> None:
    """Appends a step's outcome, or fails the task if its journal can't take it."""
    state, task = unit.state, attempt.task
    entry = JournalEntry(
        EntryKind.STEP,
        report.name,
        EntryState.DONE if report.failure is None else EntryState.FAILED,
        unit.now.wall,
        task.attempt,
        report.output,
        report.content_type,
        report.failure or "",
    )
    problem = _no_room(state, task, 1, size_of(entry))
    if problem:
        refuse_record(unit, session, attempt, f"step {report.name!r}: {problem}")
        return
    unit.append(task, state.use_journal(task), entry)
    state.entries[EntryKind.STEP] += 1


def refuse_record(unit: UnitOfWork, session: Session, attempt: Attempt, message: str) -> None:
    """Fails a task; the abort keeps its handler from taking the receipt for a durable step."""
    _fail_running(unit, attempt, message)
    session.unrecorded[attempt.lease] = None


def _no_room(state: State, task: Task, rows: int, size: int) -> str:
    if not state.settings.store_journals:
        return "unsupported: this server's store keeps no journals"
    return (state.journals.get(task.id) or Journal()).limit_passed(state.settings, rows, size)


def _fail_running(unit: UnitOfWork, attempt: Attempt, message: str) -> None:
    end_from_outside(unit, attempt, Outcome.FAILED_PERMANENTLY, message, Cause.FAILED_PERMANENTLY)


def suspended(unit: UnitOfWork, session: Session, attempt: Attempt, report: Suspended) -> None:
    """Ends an attempt without a failure, opens its waits and submits their subtasks."""
    state, task = unit.state, attempt.task
    end_attempt(unit, session, attempt)
    problem = _waits_problem(state, task, report.waits) if report.waits else ""
    if problem:
        record_attempt(unit, task, session.name, Outcome.FAILED_PERMANENTLY, problem)
        finish(unit, task, Cause.FAILED_PERMANENTLY, problem)
        return
    retry = effective_retry(task.spec.retry, state.pools[task.spec.pool].retry)
    task.attempts_max = task.attempt + retry.max_attempts
    task.due_at = task.miss_at = None
    state.unbook(task)
    unit.changed[task.id] = task
    if not report.waits:
        state.journals.setdefault(task.id, Journal())  # it tells recovery that the task has started
        became_ready(unit, task, task.since)
        return
    journal = state.use_journal(task)
    for wait in report.waits:
        if wait.subtask is None:
            opened = OpenWait(wait.name, _limit_of(wait, unit.now.wall), wait.signal)
            open_wait(unit, task, journal, opened)
        else:
            subtask = new_task(unit, state.ids.take(), _inherit(wait.subtask, task))
            open_wait(unit, task, journal, OpenWait(wait.name, subtask=subtask.id))
            book_again(state, subtask)
            settle(unit, subtask)
            miss_if_late(unit, subtask)
    expire_waits(unit, task)
    _suspend(unit, task, journal)


def _limit_of(wait: WaitSpec, wall: Instant) -> Instant | None:
    if wait.limit_at is not None:
        return max(wall, wait.limit_at)
    if wait.limit_in is None and wait.signal:
        return None
    return wall + max(0, wait.limit_in or 0)


def _inherit(spec: TaskSpec, starter: Task) -> TaskSpec:
    return replace(
        spec,
        pool=spec.pool or starter.spec.pool,
        priority=spec.priority or starter.priority,
        tenant=spec.tenant or starter.spec.tenant,
        trace_context=spec.trace_context or starter.spec.trace_context,
        starter=starter.id,
    )


def _waits_problem(state: State, task: Task, waits: tuple[WaitSpec, ...]) -> str:
    """Why these waits can't be opened; empty if they can."""
    if len(waits) > state.settings.max_waits:
        return f"{len(waits)} waits at once pass max_waits ({state.settings.max_waits})"
    names: set[str] = set()
    for wait in waits:
        if wait.name in names:
            return f"wait {wait.name!r}: the name is used twice"
        names.add(wait.name)
        if wait.subtask is not None and (why := _subtask_problem(state, wait.subtask, len(waits))):
            return f"subtask {wait.name!r}: {why}"
    return _no_room(state, task, 2 * len(waits), 0)


def _subtask_problem(state: State, spec: TaskSpec, ids_needed: int) -> str:
    if spec.key or spec.dependencies:
        return "a subtask has no key and no dependencies"
    if spec.pool and not state.has_pool(spec.pool):
        return f"pool: there is no pool {spec.pool!r}"
    if state.ids.left() < ids_needed:
        return "no task id is left in this range"
    refusal = resources_refusal(state, spec)
    return "" if refusal is None else refusal.message


def _suspend(unit: UnitOfWork, task: Task, journal: Journal) -> None:
    journal.suspended = True
    unit.state.pools[task.spec.pool].suspended += 1
    unit.waits_changed.pop(task.id, None)
    _settle(unit, task, journal)


def restore_waits(unit: UnitOfWork, task: Task) -> None:
    """Suspends a recovered task again. Limits that have passed are left to its timer."""
    state = unit.state
    journal = state.journals[task.id]
    for wait in list(journal.waits.values()):
        if wait.subtask in state.subtasks and wait.subtask not in state.tasks:
            subtask_ended(unit, wait.subtask, Status.FAILED, "the store can't read it", None)
    _suspend(unit, task, journal)


def settle_waits(unit: UnitOfWork) -> None:
    """Moves on the tasks of which a wait has ended, and cancels the subtasks of ended tasks."""
    state = unit.state
    while unit.waits_changed or unit.abandoned:
        changed, unit.waits_changed = unit.waits_changed, {}
        for task in changed.values():
            if task.status < FIRST_TERMINAL and state.journals[task.id].suspended:
                _settle(unit, task, state.journals[task.id])
        while unit.abandoned:
            subtask = state.tasks.get(unit.abandoned.pop())
            if subtask is not None:
                cancel_task(unit, subtask, f"its starter, task {subtask.spec.starter}, has ended")


def _settle(unit: UnitOfWork, task: Task, journal: Journal) -> None:
    """Gives a suspended task the status and the timer that its open waits call for."""
    state, waits = unit.state, journal.waits.values()
    if journal.overfull:
        message = (
            f"results of subtasks passed max_journal_bytes ({state.settings.max_journal_bytes})"
        )
        finish(unit, task, Cause.FAILED_PERMANENTLY, message)
        return
    before = task.due_at
    task.due_at = min((wait.limit_at for wait in waits if wait.limit_at is not None), default=None)
    if not waits:
        journal.suspended, journal.woke = False, True
        state.pools[task.spec.pool].suspended -= 1
        overdue = 0 if before is None else max(0, unit.now.wall - before)
        became_ready(unit, task, max(state.last_mono, unit.now.mono - overdue))
    elif any(wait.signal or wait.subtask for wait in waits):
        if task.status != Status.BLOCKED:
            unit.transition(task, Cause.WAITS_FOR_EVENT)
    elif task.status != Status.SCHEDULED:
        unit.transition(task, Cause.WAITS_FOR_TIME)
    if task.due_at != before:
        if before is not None and before > unit.now.wall:
            state.wall_timers.disarmed()
        if task.due_at is not None:
            state.wall_timers.arm(task.due_at, TimerKind.WAIT_LIMIT, task)


def get_journal(unit: UnitOfWork, event: GetJournal) -> None:
    """Answers the holder of a lease from the cache, or tells the loader which rows to fetch."""
    attempt = unit.state.attempt_of(event.lease)
    if attempt is None or (event.scope is not None and attempt.task.spec.pool not in event.scope):
        unit.refuse(event.call, ErrorReason.TASK_UNKNOWN, f"lease {event.lease} is not held")
        return
    state, task_id = unit.state, attempt.task.id
    cached = state.journal_cache.entries(task_id)
    unit.reply(event.call, JournalView(event.lease, task_id, state.journal_rows(task_id), cached))


def journal_unreadable(unit: UnitOfWork, event: JournalUnreadable) -> None:
    """Fails a task rather than let it repeat a step whose row is damaged."""
    attempt = unit.state.attempt_of(event.lease)
    if attempt is not None:
        _fail_running(unit, attempt, "the store can't read this task's journal")
