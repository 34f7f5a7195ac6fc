"""Suspends tasks, and moves them on when what they wait for is over.

Rules a change must keep:

1. A task has open waits only while it is suspended, and wakes when all are over. So nothing but
   its own steps and new signals is added to a journal that a worker has fetched.
2. A suspension is checked whole before its first subtask is submitted.
3. A suspended task holds no lease, slot, permit or booking. `due_at` is its earliest time limit.
"""

from __future__ import annotations

from collections import defaultdict, deque

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Attempt, Session, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import JournalRead, Restarted, Suspended, WaitSpec
from cronoq_server.engine.model import FIRST_TERMINAL, Instant, Outcome, Status
from cronoq_server.engine.mutations import OpenWait
from cronoq_server.engine.schedules.starts import miss_if_late
from cronoq_server.engine.steps import compensation, restart
from cronoq_server.engine.steps.budget import renew_after_wait
from cronoq_server.engine.steps.journal import Journal, no_room
from cronoq_server.engine.steps.subtasks import (
    fail_if_deadlocked,
    submit_subtask,
    subtask_problem,
    with_kind_defaults,
)
from cronoq_server.engine.steps.waits import expire_waits, is_over_at_once, open_wait, subtask_ended
from cronoq_server.engine.tasks.cancellation import cancel_abandoned
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.readiness import became_ready, postpone
from cronoq_server.engine.workers.attempts import end_attempt, record_attempt


def suspended(unit: UnitOfWork, session: Session, attempt: Attempt, report: Suspended) -> None:
    """Ends an attempt without a failure, opens its waits and submits their subtasks."""
    state, task = unit.state, attempt.task
    if state.kinds.options:
        report = replace(report, waits=tuple(_filled(unit, task, wait) for wait in report.waits))
    if not _end_attempt(unit, session, attempt, _waits_problem(state, task, report)):
        return
    if not report.waits:
        state.steps.journal(task)  # it tells recovery that the task has started
        became_ready(unit, task, task.since)
        return
    journal = state.use_journal(task, extended=bool(report.first))
    journal.first = report.first
    journal.note_entry(task.attempt)
    subtasks = []
    waits = _contenders(unit, journal, report.waits) if report.first else report.waits
    for wait in waits:
        if wait.subtask is None:
            open_wait(unit, task, journal, _opened(wait, unit.now.wall), wait.limit_in)
        else:
            subtasks.append(submit_subtask(unit, task, wait.subtask, wait.name))
            open_wait(unit, task, journal, OpenWait(wait.name, subtask=subtasks[-1].id))
    for subtask in subtasks:
        miss_if_late(unit, subtask)
        fail_if_deadlocked(unit, subtask)
    expire_waits(unit, task)
    suspend(unit, task, journal)


def _filled(unit: UnitOfWork, task: Task, wait: WaitSpec) -> WaitSpec:
    if wait.subtask is None or not wait.kind_defaults:
        return wait
    return replace(wait, subtask=with_kind_defaults(unit, task, wait.subtask))


def restarted(unit: UnitOfWork, session: Session, attempt: Attempt, report: Restarted) -> None:
    """Ends an attempt without a failure, and continues its task with an empty journal."""
    problem = no_room(unit.state.settings, None, 1, len(report.payload))
    if _end_attempt(unit, session, attempt, problem and f"restart: {problem}"):
        suspend(unit, attempt.task, restart.begin_restart(unit, attempt.task, report))


def _end_attempt(unit: UnitOfWork, session: Session, attempt: Attempt, problem: str) -> bool:
    """Renews the task's budget and returns True, or fails it if there is a problem."""
    task = attempt.task
    end_attempt(unit, session, attempt)
    if problem:
        record_attempt(unit, task, session.name, Outcome.FAILED_PERMANENTLY, problem)
        finish(unit, task, Cause.FAILED_PERMANENTLY, problem)
        return False
    ran = unit.now.mono - attempt.began
    unit.state.tally.ran(task.spec.pool, task.spec.kind, (ran,), unit.now.wall)
    renew_after_wait(unit.state, task)
    task.due_at = task.miss_at = None
    unit.state.unbook(task)
    unit.changed[task.id] = task
    return True


def _opened(wait: WaitSpec, wall: Instant) -> OpenWait:
    """A sleep or a receive, with its limit as an instant."""
    if wait.limit_at is not None:
        return OpenWait(wait.name, max(wall, wait.limit_at), wait.signal)
    if wait.limit_in is None and wait.signal:
        return OpenWait(wait.name, None, wait.signal)
    return OpenWait(wait.name, wall + max(0, wait.limit_in or 0), wait.signal)


def _contenders(
    unit: UnitOfWork, journal: Journal, waits: tuple[WaitSpec, ...]
) -> tuple[WaitSpec, ...]:
    """The waits that a `first` opens: only the winner, if there is one already."""
    for wait in waits:
        if wait.subtask is None and is_over_at_once(unit, journal, _opened(wait, unit.now.wall)):
            return (wait,)
    return waits


def _waits_problem(state: State, task: Task, report: Suspended) -> str:
    """Why these waits can't be opened; empty if they can."""
    waits = report.waits
    if not waits:
        return f"first {report.first!r} has no waits" if report.first else ""
    if len(waits) > state.settings.max_waits:
        return f"{len(waits)} waits at once pass max_waits ({state.settings.max_waits})"
    names: set[str] = set()
    for wait in waits:
        if wait.name in names:
            return f"wait {wait.name!r}: the name is used twice"
        names.add(wait.name)
        if wait.subtask is not None and (
            why := subtask_problem(state, task, wait.subtask, len(waits))
        ):
            return f"subtask {wait.name!r}: {why}"
    journal = state.steps.journals.get(task.id)
    taken = _signals_to_fit(journal, waits) if journal and not report.first else []
    return no_room(state.settings, journal, 2 * len(waits), sum(taken))


def _signals_to_fit(journal: Journal, waits: tuple[WaitSpec, ...]) -> list[int]:
    """The sizes of the unread signals that an `all` takes, if it cannot end without a further one.

    A journal past its size would refuse that one for ever. Other tasks wake, and can restart.
    """
    if not journal.unread:
        return []
    unread: defaultdict[str, deque[int]] = defaultdict(deque)
    for (_, name, _), size in zip(journal.unread, journal.unread_sizes, strict=False):
        unread[name].append(size)
    taken, needs_signal = [], False
    for wait in waits:
        if sizes := unread.get(wait.signal):
            taken.append(sizes.popleft())
        elif wait.signal and wait.limit_in is None and wait.limit_at is None:
            needs_signal = True
    return taken if needs_signal else []


def suspend(unit: UnitOfWork, task: Task, journal: Journal) -> None:
    """Suspends a task on what its journal waits for; with nothing left, it is ready."""
    journal.suspended = True
    unit.state.capacity.pools[task.spec.pool].suspended += 1
    unit.waits_changed.pop(task.id, None)
    _settle(unit, task, journal)


def restore_waits(unit: UnitOfWork, task: Task) -> None:
    """Suspends a recovered task again. Limits that have passed are left to its timer."""
    state = unit.state
    journal = state.steps.journals[task.id]
    for wait in list(journal.waits.values()):
        if wait.subtask in state.steps.subtasks and wait.subtask not in state.tasks.live:
            subtask_ended(unit, wait.subtask, Status.FAILED, "the store can't read it", None)
    if journal.ending is None:
        suspend(unit, task, journal)
        return
    # It goes on at the end of the step, when every recovered task has its status.
    journal.suspended = True
    state.capacity.pools[task.spec.pool].suspended += 1
    unit.transition(task, Cause.COMPENSATES)
    unit.waits_changed[task.id] = task


def journal_read(unit: UnitOfWork, event: JournalRead) -> None:
    """Passes a journal's rows to the compensation or the restart that asked for them."""
    journal = unit.state.steps.journals.get(event.task_id)
    if journal is None or journal.reading != event.number:
        return
    rows = None if event.rows is None else (*event.rows, *journal.late_signals)
    journal.reading, journal.late_signals = 0, ()
    reader = restart if journal.restarting else compensation
    reader.rows_read(unit, unit.state.tasks.live[event.task_id], journal, rows)


def settle_waits(unit: UnitOfWork) -> None:
    """Moves on the tasks of which a wait has ended, or whose tree has become quiet."""
    journals = unit.state.steps.journals
    changed, unit.waits_changed = unit.waits_changed, {}
    for task in changed.values():
        if task.status < FIRST_TERMINAL and journals[task.id].suspended:
            _settle(unit, task, journals[task.id])
            if unit.abandoned:
                cancel_abandoned(unit)


def _settle(unit: UnitOfWork, task: Task, journal: Journal) -> None:
    """Gives a suspended task the status and the timer that its open waits call for."""
    state, waits = unit.state, journal.waits.values()
    if journal.ending is not None:
        compensation.advance(unit, task, journal)
        return
    if journal.overfull:
        message = (
            f"results of subtasks passed max_journal_bytes ({state.settings.max_journal_bytes})"
        )
        finish(unit, task, Cause.FAILED_PERMANENTLY, message)
        return
    if journal.restarting and not journal.reading:
        unit.read_journal(task, journal)
    before = task.due_at
    task.due_at = min((wait.limit_at for wait in waits if wait.limit_at is not None), default=None)
    if journal.restarting or any(wait.signal or wait.subtask for wait in waits):
        if task.status != Status.BLOCKED:
            unit.transition(task, Cause.WAITS_FOR_EVENT)
    elif not waits:
        journal.suspended, journal.woke = False, True
        state.capacity.pools[task.spec.pool].suspended -= 1
        overdue = 0 if before is None else max(0, unit.now.wall - before)
        if journal.not_before is not None and journal.not_before > unit.now.wall:
            postpone(unit, task, journal.not_before)
        else:
            became_ready(unit, task, max(state.timers.last_mono, unit.now.mono - overdue))
            journal.not_before = None
    elif task.status != Status.SCHEDULED:
        unit.transition(task, Cause.WAITS_FOR_TIME)
    if task.due_at != before:
        if before is not None and before > unit.now.wall:
            state.timers.wall.disarmed()
        if task.due_at is not None:
            state.timers.wall.arm(task.due_at, TimerKind.WAIT_LIMIT, task)
