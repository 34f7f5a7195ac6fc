"""Packs outcomes and step records into Reports messages."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, assert_never

from cronoq._proto import workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.failures import FailureInfo
from cronoq.steps._running import RunningAttempt
from cronoq.transport._convert import fill_failure
from cronoq.transport._reported import (
    MESSAGE_BYTES_MAX,
    SNOOZE_COUNTS,
    SNOOZE_REASON_MAX,
    Cancelled,
    Completed,
    Failed,
    Nacked,
    Outcome,
    Restarted,
    StepRecord,
    Suspension,
    clean_message,
)

logger = SafeLogger("cronoq.worker")

REPORTS_PER_MESSAGE = 500
# On a slow link, a larger message of several reports could outlast their leases.
SHARED_BYTES_MAX = 256 * 1024
REPORT_ROOM = 64  # Bytes around one report in its message.

# Lease, task id, and what to say.
Report = tuple[int, int, Outcome | StepRecord]


def split(reports: list[Report], room: int) -> Iterator[list[Report]]:
    """Cuts reports into what fits one message each."""
    first, left = 0, room
    for index, (_, _, outcome) in enumerate(reports):
        if isinstance(outcome, Completed):
            size = REPORT_ROOM + len(outcome.output) + len(outcome.content_type)
        else:
            size = REPORT_ROOM + size_of(outcome)
        if (size > left and index > first) or index - first >= REPORTS_PER_MESSAGE:
            yield reports[first:index]
            first, left = index, room
        left -= size
    if reports:
        yield reports[first:]


def size_of(outcome: Outcome | StepRecord) -> int:
    """An upper bound on the bytes of a report's contents."""
    match outcome:
        case StepRecord():
            size = len(outcome.output) + len(outcome.content_type)
            size += 4 * (len(outcome.name) + len(outcome.error_type) + len(outcome.before))
            if outcome.siblings:
                size += sum(4 * len(one) + 4 for one in outcome.siblings)
            if outcome.compensation is not None:
                size += outcome.compensation.ByteSize()
            size += _size_of_failure(outcome.failure_info)
            return size + min(4 * len(outcome.failure), MESSAGE_BYTES_MAX)
        case Completed(output, content_type) | Restarted(output, content_type):
            return len(output) + len(content_type)
        case Failed(text):
            names = (*outcome.unhandled_steps, *outcome.unhandled_waits, outcome.place)
            names += (*outcome.tried_steps, outcome.undecodable_signal)
            size = min(4 * len(text), MESSAGE_BYTES_MAX) + _size_of_failure(outcome.failure_info)
            size += 2 * (REPORT_ROOM + 4 * SNOOZE_REASON_MAX) if outcome.snoozed else 0
            return size + sum(4 * len(one) + 3 for one in names)
        case Nacked(text, change):
            return min(4 * len(text), MESSAGE_BYTES_MAX) + 4 * len(change)
        case Cancelled(text, names):
            return min(4 * len(text), MESSAGE_BYTES_MAX) + sum(4 * len(one) + 3 for one in names)
        case Suspension(waits, first):
            return 4 * len(first) + sum(wait.ByteSize() + REPORT_ROOM for wait in waits)


def _size_of_failure(failure: FailureInfo | None) -> int:
    return 0 if failure is None else 4 * len(failure.code) + len(failure.details_json) + REPORT_ROOM


def has_failure_info(report: Report) -> bool:
    """Whether a report has a failure's code or details."""
    outcome = report[2]
    return isinstance(outcome, Failed | StepRecord) and outcome.failure_info is not None


def pack(number: int, reports: Sequence[Report], *, columns: bool) -> workers_pb2.WorkerMessage:
    """Returns one message; with `columns`, successes in a row of one content type are joined."""
    message = workers_pb2.WorkerMessage()
    message.reports.number = number
    add = message.reports.reports.add
    for content_type, group in itertools.groupby(reports, _column_of):
        rows: list[tuple[int, int, Any]] = list(group)
        if columns and content_type is not None and len(rows) > 1:
            completes = add().completes
            completes.content_type = content_type
            completes.leases.extend([row[0] for row in rows])
            completes.outputs.extend([row[2].output for row in rows])
        else:
            for lease, _, outcome in rows:
                fill_report(add(), lease, outcome)
    return message


def _column_of(report: Report) -> str | None:
    outcome = report[2]
    return outcome.content_type if type(outcome) is Completed else None


def fill_report(report: workers_pb2.Report, lease: int, outcome: Outcome | StepRecord) -> None:
    """Puts an outcome into a report."""
    match outcome:
        case Completed():
            complete = report.complete
            complete.lease = lease
            complete.output = outcome.output
            complete.content_type = outcome.content_type
        case StepRecord():
            _fill_record(report.record, lease, outcome)
        case Failed():
            _fill_fail(report.fail, lease, outcome)
        case Nacked():
            report.nack.lease = lease
            report.nack.reason = clean_message(outcome.reason)
            report.nack.unknown_change = outcome.unknown_change
            report.nack.unstarted = outcome.unstarted
        case Cancelled():
            report.cancelled.lease = lease
            report.cancelled.reason = clean_message(outcome.reason)
            report.cancelled.tried_steps.extend(outcome.tried_steps)
        case Suspension():
            report.suspend.lease = lease
            report.suspend.waits.extend(outcome.waits)
            report.suspend.first = outcome.first
        case Restarted():
            report.restart.lease = lease
            report.restart.payload = outcome.payload
            report.restart.content_type = outcome.content_type
        case _:
            assert_never(outcome)


def _fill_fail(fail: workers_pb2.Fail, lease: int, outcome: Failed) -> None:
    fail.lease = lease
    fail.message = clean_message(outcome.message)
    if outcome.snoozed:  # WP-94
        reason = fail.snooze.reason = fail.message[:SNOOZE_REASON_MAX]
        fail.message = f"{SNOOZE_COUNTS}: {reason}" if reason else SNOOZE_COUNTS
    fail.permanent = outcome.permanent
    fail.interrupted = outcome.interrupted
    if outcome.retry_after_s is not None:
        fail.retry_after_s = outcome.retry_after_s
        fail.keeps_backoff = outcome.keeps_backoff
    fail.unhandled_steps.extend(outcome.unhandled_steps)
    fail.unhandled_waits.extend(outcome.unhandled_waits)
    fail.undecodable_signal = outcome.undecodable_signal
    fail.place = outcome.place
    fail.tried_steps.extend(outcome.tried_steps)
    fail.still_running = outcome.still_running
    fill_failure(fail.failure, outcome.failure_info)
    if outcome.step_retry is not None:
        fail.step_retry.CopyFrom(outcome.step_retry)


def _fill_record(record: workers_pb2.StepRecord, lease: int, outcome: StepRecord) -> None:
    record.lease = lease
    record.name = outcome.name
    record.output = outcome.output
    record.content_type = outcome.content_type
    if outcome.failure:
        record.failure = outcome.failure
        record.error_type = outcome.error_type
        record.will_retry = outcome.will_retry
        fill_failure(record.failure_info, outcome.failure_info)
    record.tries = outcome.tries
    record.before = outcome.before
    record.overlaps = outcome.overlaps
    record.withheld = outcome.withheld
    if outcome.siblings:
        record.siblings.extend(outcome.siblings)
    if outcome.excludes_older_workers:
        record.excludes_older_workers = True
    if outcome.duration_s is not None:
        record.duration_s = outcome.duration_s
    if outcome.compensation is not None:
        record.compensation.CopyFrom(outcome.compensation)
        record.kind_defaults = outcome.kind_defaults


def as_single(report: workers_pb2.Report) -> workers_pb2.WorkerMessage:
    """A report as the message that old servers know."""
    message = workers_pb2.WorkerMessage()
    match report.WhichOneof("report"):
        case "complete":
            message.complete.CopyFrom(report.complete)
        case "fail":
            message.fail.CopyFrom(report.fail)
        case "nack":
            message.nack.CopyFrom(report.nack)
        case "cancelled":
            message.cancelled.CopyFrom(report.cancelled)
        case _:
            pass
    return message


def within_limit(run: RunningAttempt, outcome: Outcome, limit: int) -> Outcome:
    """WP-18: an output that no report can carry fails its task."""
    if type(outcome) is not Completed or len(outcome.output) <= limit:
        return outcome
    text = f"output too large ({len(outcome.output)} > {limit})"
    logger.error("task %d failed: %s", run.task_id, text)
    failure = Failed(text, permanent=True)
    return failure if run.journal is None else run.journal.explain(failure)
