"""Handles workers' reports. Only the session that holds a lease may report on it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import groupby
from typing import cast

from cronoq_server.engine.changes.outdated import given_back
from cronoq_server.engine.changes.tried import note_aborted, note_tried
from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.policies import (
    backoff,
    effective_retry,
    learned_mean,
)
from cronoq_server.engine.core.records import Attempt, Session, Task, TimerKind
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import (
    AttemptsReported,
    CancelledByWorker,
    Completed,
    Failed,
    Nacked,
    Recorded,
    RecordRefused,
    Report,
    Restarted,
    StepRetry,
    Suspended,
)
from cronoq_server.engine.memory.fan_out import hold_back
from cronoq_server.engine.model import SECOND, Duration, Outcome
from cronoq_server.engine.mutations import OutputStored
from cronoq_server.engine.steps.budget import renew_after_steps
from cronoq_server.engine.steps.recording import recorded, refuse_record
from cronoq_server.engine.steps.suspension import restarted, suspended
from cronoq_server.engine.steps.waits import expire_waits, racing_starter
from cronoq_server.engine.tasks.cancellation import cancel_abandoned
from cronoq_server.engine.tasks.ending import finish, succeed
from cronoq_server.engine.workers.aborted import handler_ended, handler_left_running
from cronoq_server.engine.workers.attempts import (
    end_attempt,
    end_attempts,
    fail_retryable,
    give_back,
    next_backoff,
    record_attempt,
    refund_tokens,
)
from cronoq_server.engine.workers.numbering import skip_past
from cronoq_server.engine.workers.prefetch import note_reports, samples
from cronoq_server.engine.workers.snoozing import snooze
from cronoq_server.engine.workers.unstarted import is_undo_wanted

NACKS_MAX = 5
"""An attempt may be refused this often; the next refusal fails it."""

OUTAGE_WAIT_MAX = 30 * SECOND
"""Caps the backoff after a failure that is not the task's, since only tasks probe an endpoint."""

WORKER_STOPPED = "worker stopped"
"""How SDKs that predate `Failed.interrupted` report an attempt that their stop cut off."""

REPORT_LOST = "worker stopped before its report arrived"


def reported(unit: UnitOfWork, event: AttemptsReported) -> None:
    """Takes a message of reports; its receipt goes out when all of it is durable."""
    session = unit.state.workers.sessions.get(event.session)
    if session is None:
        unit.state.totals.events[Total.STALE_REPORTS] += len(event.reports)
        return
    if event.number:
        if event.number <= session.reports_seen:
            unit.receipts[session.number] = session
            return
        session.reports_seen = event.number
        unit.receipts[session.number] = session
    session.unresponsive = False
    if (uploads := unit.state.workers.uploads.get(event.session)) is not None:
        uploads.note_reports(event.reports)
    if session.prefetch:
        note_reports(unit, session)
    for kind, reports in groupby(event.reports, type):
        if kind is Completed:
            _completed(unit, session, cast("Iterable[Completed]", reports))
        else:
            for report in reports:
                _take(unit, session, report)
                if unit.abandoned:
                    cancel_abandoned(unit)
    unit.touched[session.number] = session


def _take(unit: UnitOfWork, session: Session, report: Report) -> None:
    """Takes any report but a success."""
    held = session.stuck.get(report.lease)
    if held is not None and isinstance(report, Failed | CancelledByWorker):
        note_aborted(unit, held.of_task, report.tried)
    if type(report) is Failed and report.still_running:
        handler_left_running(unit, session, report.lease)
    attempt = session.leases.get(report.lease)
    if attempt is not None and (starter := racing_starter(unit.state, attempt.task)):
        _decide_by_time(unit, starter)
        if report.lease not in session.leases and isinstance(report, Failed | CancelledByWorker):
            note_aborted(unit, attempt.task.id, report.tried)
        attempt = session.leases.get(report.lease)
    if attempt is None:
        _stale(unit, session, report)
    elif type(report) is Failed:
        _failed(unit, session, attempt, report)
    elif type(report) is Recorded:
        recorded(unit, session, attempt, report)
    elif type(report) is Suspended:
        if not hold_back(unit, session, attempt, report):
            suspended(unit, session, attempt, report)
    elif type(report) is Restarted:
        restarted(unit, session, attempt, report)
    elif type(report) is RecordRefused:
        refuse_record(unit, session, attempt, report.message)
    elif type(report) is Nacked and report.unknown_change:
        given_back(unit, session, attempt, report.unknown_change)
    elif type(report) is Nacked and report.unstarted and _may_return(session, attempt):
        _unstarted(unit, session, attempt)
    elif type(report) is Nacked:
        _nacked(unit, session, attempt, report)
    else:
        assert isinstance(report, CancelledByWorker)
        message = report.reason or "cancelled by its worker"
        note_tried(unit, attempt.task, report.tried)
        end_attempt(unit, session, attempt)
        record_attempt(unit, attempt.task, session.name, Outcome.CANCELLED_BY_WORKER, message)
        finish(unit, attempt.task, Cause.CANCELLED, message)


def _stale(unit: UnitOfWork, session: Session, report: Report) -> None:
    """A report for a lease that is not held: at most a slot becomes free."""
    lease = report.lease
    if lease in session.stuck and isinstance(report, Recorded | RecordRefused):
        session.unrecorded[lease] = None  # its handler still runs
    elif lease in session.stuck:
        handler_ended(unit, session, lease)
        if type(report) is CancelledByWorker:
            return
    unit.state.totals.events[Total.STALE_REPORTS] += 1


def _decide_by_time(unit: UnitOfWork, starter: Task) -> None:
    """Lets a time limit of a `first` win that has passed, since its timer may be behind others."""
    expire_waits(unit, starter)
    cancel_abandoned(unit)


def _completed(unit: UnitOfWork, session: Session, reports: Iterable[Completed]) -> None:
    """Takes consecutive successes together, but each that can win a `first` before the next."""
    leases, state = session.leases, unit.state
    has_subtasks = bool(state.steps.subtasks)
    attempts: dict[int, Attempt] = {}
    outputs: list[OutputStored] = []
    for report in reports:
        lease = report.lease
        starter = has_subtasks and lease in leases and racing_starter(state, leases[lease].task)
        if starter:
            _succeed(unit, session, attempts, outputs)
            if starter.id in state.steps.journals:
                _decide_by_time(unit, starter)
        if lease in leases and lease not in attempts:
            attempt = attempts[lease] = leases[lease]
            outputs.append(OutputStored(attempt.task.id, report.output, report.content_type))
        else:
            _stale(unit, session, report)
        if starter:
            _succeed(unit, session, attempts, outputs)
    _succeed(unit, session, attempts, outputs)


def _succeed(
    unit: UnitOfWork, session: Session, attempts: dict[int, Attempt], outputs: list[OutputStored]
) -> None:
    """Ends the collected attempts, and empties both collections."""
    if attempts:
        ended = list(attempts.values())
        _learn_run_times(unit, session, ended)
        succeed(unit, end_attempts(unit, session, ended), outputs)
        attempts.clear()
        outputs.clear()
        if unit.abandoned:
            cancel_abandoned(unit)


def _learn_run_times(unit: UnitOfWork, session: Session, attempts: list[Attempt]) -> None:
    pool, mono = unit.state.capacity.pools[session.pool], unit.now.mono
    shared = unit.mean_run_times.get(session.number)
    times = [mono - attempt.began for attempt in attempts]
    pool.mean = learned_mean(pool.mean, *(samples(shared, None, times) if shared else times))
    by_kind: defaultdict[str, list[Duration]] = defaultdict(list)
    for attempt, time in zip(attempts, times, strict=True):
        by_kind[attempt.task.spec.kind].append(time)
    for kind, of_kind in by_kind.items():
        learned = samples(shared, kind, of_kind) if shared else of_kind
        pool.means[kind] = learned_mean(pool.means.get(kind), *learned)
        unit.state.tally.ran(session.pool, kind, of_kind, unit.now.wall)


def _failed(unit: UnitOfWork, session: Session, attempt: Attempt, report: Failed) -> None:
    task, message, wait = attempt.task, report.message, report.retry_after
    note_tried(unit, task, report.tried, report.place)
    if report.is_unsent:
        refund_tokens(unit, attempt)
    if report.permanent:
        if task.id in unit.state.steps.journals:
            unit.state.steps.journals[task.id].unhandled = report.unhandled
        end_attempt(unit, session, attempt)
        record_attempt(unit, task, session.name, Outcome.FAILED_PERMANENTLY, message)
        finish(unit, task, Cause.FAILED_PERMANENTLY, message, report.failure)
    elif report.snoozed:
        snooze(unit, session, attempt, wait or 0, message)
    elif report.interrupted or (session.is_draining and message == WORKER_STOPPED):
        _refund(unit, task)
        fail_retryable(unit, session, attempt, Outcome.INTERRUPTED, message, 0)
    elif report.step_retry is not None:
        _refund(unit, task)
        if wait is None or report.keeps_backoff:
            wait = max(wait or 0, _step_backoff(unit, task, report.step_retry))
        fail_retryable(unit, session, attempt, Outcome.FAILED, message, wait)
    else:
        if not report.uses_attempt:
            _refund(unit, task)
            wait = min(next_backoff(unit, task), OUTAGE_WAIT_MAX) if wait is None else wait
        elif report.keeps_backoff and wait is not None:
            wait = max(wait, next_backoff(unit, task))
        fail_retryable(
            unit, session, attempt, Outcome.FAILED, message, wait, report.place, report.failure
        )


def report_lost(unit: UnitOfWork, session: Session, attempt: Attempt) -> None:
    """Ends an attempt whose report did not get through before its worker stopped.

    It is not `INTERRUPTED`: redrives and feeds take that as proof that a report has arrived.
    """
    task = attempt.task
    handler_left_running(unit, session, attempt.lease)
    policy = effective_retry(task.spec.retry, unit.state.capacity.pools[task.spec.pool].retry)
    if policy.max_attempts > 1:  # otherwise it must not be repeated, and may have finished
        _refund(unit, task)
    fail_retryable(unit, session, attempt, Outcome.WORKER_LOST, REPORT_LOST, 0)


def _refund(unit: UnitOfWork, task: Task) -> None:
    """Keeps an attempt from counting. Its number is a fencing token, so the budget grows."""
    renew_after_steps(unit.state, task, "")
    task.attempts_max += 1


def _step_backoff(unit: UnitOfWork, task: Task, retry: StepRetry) -> Duration:
    of_task = effective_retry(task.spec.retry, unit.state.capacity.pools[task.spec.pool].retry)
    return backoff(effective_retry(retry.policy, of_task), retry.tries, unit.state.rng)


def _may_return(session: Session, attempt: Attempt) -> bool:
    """Whether an `unstarted` nack is told apart from a rejection."""
    return is_undo_wanted(attempt.task, session)


def _unstarted(unit: UnitOfWork, session: Session, attempt: Attempt) -> None:
    """A lease that only waited, also if the engine took it for started."""
    attempt.began = unit.now.mono
    if attempt.task.attempt == 1:  # also where the attempt stays open
        attempt.task.started_at = None
    give_back(unit, session, attempt)


def _nacked(unit: UnitOfWork, session: Session, attempt: Attempt, report: Nacked) -> None:
    task, offers = attempt.task, attempt.task.own_offers()
    if not session.is_draining:  # a stopping worker's nack says nothing about the task
        offers.nacks += 1
    if offers.nacks > NACKS_MAX:
        message = f"refused {offers.nacks} times: {report.reason}"
        fail_retryable(unit, session, attempt, Outcome.REFUSED_TOO_OFTEN, message)
        return
    policy = effective_retry(task.spec.retry, unit.state.capacity.pools[task.spec.pool].retry)
    excluded_until = unit.now.mono + policy.initial_backoff
    task.refused(session.number, excluded_until)
    if attempt.may_have_written:
        skip_past(task, task.attempt)
    give_back(unit, session, attempt, is_refused=True)
    unit.state.timers.mono.arm(excluded_until, TimerKind.EXCLUSION, task)
