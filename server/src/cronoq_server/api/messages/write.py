"""Converts engine values to protobuf messages.

Rules a change must keep:

1. What is empty or absent is not set: every set field costs time on both sides.
2. No message is built larger than the limit: pages, results and events are split by size.
3. Repeated fields are filled by `add()` and attribute sets, which cost half of nested constructors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.failures import fill_failure
from cronoq_server.api.messages.task_fields import FIELDS, fill_reference
from cronoq_server.engine import (
    SCHEDULE_TAG,
    SECOND,
    Page,
    Pairs,
    PastAttempt,
    Progress,
    Refusal,
    Result,
    Status,
    StatusEvent,
    TaskDetail,
    TaskRef,
    TaskSpec,
    TaskView,
    signature,
)
from cronoq_server.runtime.watch_reads import WatchBatch

_RESULT_BYTES = 64
_PORTION_BYTES = 128 * 1024
_ERRORS_BYTES = 16 * 1024
_EVENT_BYTES = 1536
_WORST_CHARACTER = 4


# Tasks


def fill_pairs(target: object, pairs: Pairs) -> None:
    """Copies pairs into a map field."""
    for name, value in pairs:
        target[name] = value  # type: ignore[index]


def fill_progress(target: task_pb2.Progress, progress: Progress) -> None:
    """Copies a progress."""
    target.data = progress.content
    if progress.fraction is not None:
        target.fraction = progress.fraction


def fill_info(target: task_pb2.TaskInfo, view: TaskView) -> None:
    """Copies a task's current state."""
    spec = view.spec
    target.id = view.task_id
    target.status = view.status  # type: ignore[assignment]
    target.pool = spec.pool
    target.kind = spec.kind
    target.priority = spec.priority  # type: ignore[assignment]
    target.created_unix_ns = view.created_at
    target.max_attempts = min(view.attempts_max, validators.UINT32_MAX)
    if view.attempt:
        target.attempt = min(view.attempt, validators.UINT32_MAX)
    if spec.key:
        target.key = spec.key
    if view.started_at is not None:
        target.started_unix_ns = view.started_at
    if view.finished_at is not None:
        target.finished_unix_ns = view.finished_at
    if view.attempt_ended_at is not None:
        target.attempt_ended_unix_ns = view.attempt_ended_at
    if view.next_run_at is not None:
        target.next_run_unix_ns = view.next_run_at
    if view.message:
        target.message = view.message
    if view.has_output:
        target.output_available = True
    _fill_marks(target, view)


def _fill_marks(target: task_pb2.TaskInfo, view: TaskView) -> None:
    spec = view.spec
    if view.worker:
        target.worker = view.worker
    if view.snoozed:
        target.snoozed = True
    if spec.starter:
        target.starter = spec.starter
    if view.journal_rows:
        target.journal = view.journal_rows
        target.compensating = view.compensating
    if spec.tenant:
        target.tenant = spec.tenant
    if spec.sequence:
        target.sequence = spec.sequence
        target.sequence_head = view.sequence_head
        target.superseded_by = view.superseded_by
    for name, value in spec.tags:
        target.tags[name] = value
        if name == SCHEDULE_TAG:
            target.schedule = value
    if spec.labels:
        fill_pairs(target.labels, spec.labels)
    if view.progress is not None:
        fill_progress(target.progress, view.progress)
    if view.failure is not None:
        fill_failure(target.failure, view.failure)
    if view.waiting_for:
        target.waiting_for.extend(view.waiting_for)


def fill_result(target: task_pb2.TaskResult, result: Result, *, with_output: bool = True) -> None:
    """Copies how a task ended."""
    target.id = result.task_id
    target.status = result.status  # type: ignore[assignment]
    if result.message:
        target.message = result.message
    if result.failure is not None:
        fill_failure(target.failure, result.failure)
    if result.superseded_by:
        target.superseded_by = result.superseded_by
    if result.content_type:
        target.content_type = result.content_type
    if result.output is not None:
        target.output_available = True
        if with_output:
            target.output = result.output
    elif result.fetch:
        target.output_available = True


def fill_event(target: task_pb2.StatusEvent, event: StatusEvent) -> None:
    """Copies a transition."""
    target.id = event.task_id
    target.pool = event.pool
    target.status = event.status  # type: ignore[assignment]
    target.at_unix_ns = event.at
    if event.attempt:
        target.attempt = min(event.attempt, validators.UINT32_MAX)
    if event.key:
        target.key = event.key
    if event.message:
        target.message = event.message
    if event.failure is not None:
        fill_failure(target.failure, event.failure)
    if event.superseded_by:
        target.superseded_by = event.superseded_by
    if event.progress is not None:
        fill_progress(target.progress, event.progress)


def fill_spec(target: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    """Copies a spec."""
    for name, field in FIELDS.items():
        value = getattr(spec, field.attribute)
        if value is not None:
            field.type.write(target, name, value)


# Answers


def list_response(page: Page, bytes_max: int) -> tasks_pb2.ListTasksResponse:
    """A page, cut where it would grow too large."""
    response = tasks_pb2.ListTasksResponse(next_after=page.next_after)
    size = last = 0
    add = response.tasks.add
    for view in page.tasks:
        info = add()
        fill_info(info, view)
        size += info.ByteSize() + 8
        if size > bytes_max - _EVENT_BYTES and last:
            del response.tasks[-1]
            response.next_after = last
            return response
        last = view.task_id
    return response


def detail_response(detail: TaskDetail, bytes_max: int) -> task_pb2.TaskDetail:
    """A task's details; long messages are dropped or shortened to fit the size limit."""
    response = task_pb2.TaskDetail()
    fill_info(response.info, detail.view)
    fill_spec(response.spec, detail.view.spec)
    response.starter_marks = detail.view.spec.starter_marks
    response.redriven = detail.is_redriven
    for parent in detail.parents:
        entry = response.parents.add()
        fill_reference(entry.task, parent.target)
        entry.cond = parent.condition  # type: ignore[assignment]
        entry.status = parent.status  # type: ignore[assignment]
    if (queue := detail.queue) is not None:
        response.queue.waited_s = queue.waited / SECOND
        response.queue.ahead = queue.ahead
        if queue.start_in is not None:
            response.queue.start_in_s = queue.start_in / SECOND
    if detail.view.message or detail.view.status in (Status.FAILED, Status.DEAD_LETTERED):
        response.signature = signature(detail.view.message)
    response.children.extend(detail.children)
    for attempt in detail.attempts:
        _fill_attempt(response.attempts.add(), attempt)
    for most in (1024, 128, 0):
        if response.ByteSize() <= bytes_max:
            break
        for entry_ in response.attempts:
            entry_.message = entry_.message[:most]
    return response


def _fill_attempt(target: task_pb2.Attempt, attempt: PastAttempt) -> None:
    target.number = min(attempt.number, validators.UINT32_MAX)
    target.worker = attempt.worker
    target.started_unix_ns = attempt.started_at
    target.ended_unix_ns = attempt.ended_at
    target.outcome = attempt.outcome
    target.message = attempt.message
    target.was_last = attempt.was_last


def portions(results: Sequence[Result]) -> Iterator[Sequence[Result]]:
    """Cuts results by their outputs, so that a slow link delivers some before a deadline."""
    first = size = 0
    for index, result in enumerate(results):
        length = len(result.output or b"")
        if size and size + length > _PORTION_BYTES:
            yield results[first:index]
            first, size = index, 0
        size += length
    yield results[first:]


def result_messages(
    results: Iterable[Result], bytes_max: int, *, with_output: bool
) -> Iterator[tasks_pb2.TaskResults]:
    """Results in as few messages as their sizes allow."""
    message, size = tasks_pb2.TaskResults(), 0
    add = message.results.add
    for result in results:
        length = _RESULT_BYTES + _WORST_CHARACTER * (len(result.message) + len(result.content_type))
        if result.failure is not None:
            length += _RESULT_BYTES + _WORST_CHARACTER * result.failure.size
        if with_output and result.output is not None:
            length += len(result.output)
        if size and size + length > bytes_max:
            yield message
            message, size = tasks_pb2.TaskResults(), 0
            add = message.results.add
        fill_result(add(), result, with_output=with_output)
        size += length
    if size:
        yield message


def error_messages(
    refusals: Sequence[tuple[TaskRef, Refusal]],
) -> Iterator[tasks_pb2.TaskResults]:
    """Errors of a wait, in messages of a safe size."""
    message, size = tasks_pb2.TaskResults(), 0
    for ref, refusal in refusals:
        error = message.errors.add()
        fill_reference(error.task, ref)
        error.status.CopyFrom(to_status(refusal))
        size += error.ByteSize()
        if size >= _ERRORS_BYTES:
            yield message
            message, size = tasks_pb2.TaskResults(), 0
    if size:
        yield message


def event_messages(
    batch: WatchBatch, bytes_max: int, *, with_cursors: bool
) -> Iterator[tasks_pb2.StatusEvents]:
    """Events in as few messages as their sizes allow, each with the cursor after its last one."""
    if not batch.events:
        yield tasks_pb2.StatusEvents(cursor=batch.cursor)
        return
    message, size = tasks_pb2.StatusEvents(), 0
    for event, after in batch.events:
        length = _EVENT_BYTES + _WORST_CHARACTER * (len(event.message) + len(event.key))
        if event.failure is not None:
            length += _EVENT_BYTES + _WORST_CHARACTER * event.failure.size
        if size and size + length > bytes_max:
            yield message
            message, size = tasks_pb2.StatusEvents(), 0
        entry = message.events.add()
        fill_event(entry, event)
        if with_cursors:
            message.cursor = entry.cursor = after
        size += length
    yield message


def output_response(result: Result) -> workers_pb2.Output:
    """The output of a parent."""
    response = workers_pb2.Output()
    response.status = result.status  # type: ignore[assignment]
    if result.output is not None:
        response.output = result.output
        response.content_type = result.content_type
    if result.failure is not None:
        fill_failure(response.failure, result.failure)
    return response
