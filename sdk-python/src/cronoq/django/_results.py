"""How Django's calls, errors and results map to payloads, messages and tasks."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec
from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from cronoq import (
    JsonCodec,
    PayloadError,
    Priority,
    TaskDetail,
    TaskStatus,
    TransformingCodec,
    ZlibTransform,
)
from cronoq._codec.payload import MSGPACK_TYPE, TRANSFORM_MARK, plain_type
from cronoq.views import AttemptRecord

from ._imports import count_waits
from ._tasks_api import base

CODEC = JsonCodec()
_ANY_CODEC = TransformingCodec(CODEC, [ZlibTransform()])
UNKNOWN_WORKER = "unknown"
_REPORTED = re.compile(r"([\w.<>]+): [^\n]*\n\n(.*)", re.DOTALL)
_CANCELS = ("cancelled_by_worker", "cancelled_by_client")
_STATUSES = {TaskStatus.RUNNING: "RUNNING", TaskStatus.SUCCEEDED: "SUCCESSFUL"}


class Call(msgspec.Struct, omit_defaults=True):
    """The payload. Every field is optional, so that schedules and other SDKs can submit it."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    priority: int = 0
    run_after: datetime | None = None
    enqueued_at: datetime | None = None
    retries: int | None = None


class NotATaskError(ImportError):
    """The kind names something that is not decorated with `@task`."""


def read_call(payload: bytes, content_type: str) -> Call:
    """Decodes a call, or a plain object of keyword arguments.

    Raises:
        PayloadError: It is neither, or has fields that would be dropped.
    """
    # Any other type is read as JSON, since a sender of raw bytes may name none.
    if payload and (TRANSFORM_MARK in content_type or plain_type(content_type) == MSGPACK_TYPE):
        payload, _ = CODEC.encode(_ANY_CODEC.decode(payload, content_type, Any))
    if payload.strip() in (b"", b"null"):
        return Call()
    fields = CODEC.decode(payload, "application/json", dict[str, msgspec.Raw])
    if "enqueued_at" not in fields:  # else a backend wrote it, which may be newer than this one
        if not fields.keys() & {"args", "kwargs"}:
            return Call(kwargs=CODEC.decode(payload, "application/json", dict[str, Any]))
        if unknown := sorted(fields.keys() - Call.__struct_fields__):
            raise PayloadError(f'beside "args" or "kwargs", {unknown[0]!r:.80} belongs in "kwargs"')
    call: Call = CODEC.decode(payload, "application/json", Call)
    return call


class Output(msgspec.Struct):
    """The output; the server remembers only the workers of attempts that failed."""

    return_value: Any
    worker_id: str


def priority_class(priority: int) -> Priority:
    """Maps Django's -100 to 100 onto the four classes."""
    if priority > 0:
        return Priority.CRITICAL if priority == 100 else Priority.HIGH
    return Priority.LOW if priority < 0 else Priority.NORMAL


def aware(instant: datetime | None) -> datetime | None:
    """In UTC; without `USE_TZ`, Django's datetimes are naive local times."""
    if instant is not None and timezone.is_naive(instant) and settings.TIME_ZONE:
        instant = timezone.make_aware(instant, timezone.get_default_timezone())
    return instant and instant.astimezone(UTC)


def _for_django(instant: datetime | None) -> Any:
    if instant is None or settings.USE_TZ:
        return instant
    if not settings.TIME_ZONE:  # the system's zone
        return instant.astimezone().replace(tzinfo=None)
    return timezone.make_naive(instant, timezone.get_default_timezone())


def new_result(task: Any, key: str, call: Call) -> Any:
    """The result of a task that has not started."""
    return base.TaskResult(
        task=task,
        id=key,
        status=base.TaskResultStatus.READY,
        enqueued_at=_for_django(call.enqueued_at),
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=call.args,
        kwargs=call.kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def import_task(path: str) -> Any:
    """Returns the task at a dotted path; raises `ImportError`."""
    task = import_string(path)
    if not isinstance(task, base.Task):
        raise NotATaskError(f"{path} is not decorated with @task")
    return task


def load_result(alias: str, key: str, kind: str, pool: str, call: Call) -> Any:
    """Like `new_result`, for a submitted task.

    Raises:
        ImportError: The kind is not the path of a function decorated with `@task`.
    """
    task = import_task(kind)
    run_after = _for_django(call.run_after)
    task = task.using(priority=call.priority, queue_name=pool, run_after=run_after, backend=alias)
    return new_result(task, key, call)


def update(result: Any, status: str, **fields: Any) -> None:
    """Changes a result, which is frozen for everybody but backends."""
    for name, value in {"status": base.TaskResultStatus(status), **fields}.items():
        object.__setattr__(result, name, value)


def apply_detail(result: Any, detail: TaskDetail) -> None:
    """Sets status, times, workers and errors from what the server knows."""
    info, attempts = detail.task, detail.attempts
    status = _STATUSES.get(info.status, "FAILED" if info.status.is_terminal else "READY")
    workers = {attempt.number: attempt.worker for attempt in attempts}
    unrecorded = [number for number in range(1, info.attempt + 1) if number not in workers]
    waits = count_waits(detail)
    numbers = sorted([*workers, *unrecorded[waits:]])
    if status == "RUNNING" and info.worker:
        workers[info.attempt] = info.worker
    last_started_at = info.started_at
    # An attempt that is over, but has neither an outcome nor a wait, was handed back unstarted.
    has_no_outcome = info.attempt in unrecorded[waits:] and status not in _STATUSES.values()
    if has_no_outcome and len(detail.entries) <= waits:
        numbers.pop()
        last_started_at = attempts[-1].started_at if attempts else None
    messages = _failure_messages(attempts)
    ended_by_attempt = info.status in (TaskStatus.FAILED, TaskStatus.DEAD_LETTERED) or any(
        attempt.outcome in _CANCELS and attempt.ended_at == info.finished_at for attempt in attempts
    )
    if status == "FAILED" and not (ended_by_attempt and messages):
        messages.append(info.message or info.status.name.lower())
    last_started_at = last_started_at if numbers else None
    update(
        result,
        status,
        enqueued_at=result.enqueued_at or _for_django(info.created_at),
        started_at=_for_django(attempts[0].started_at if attempts else last_started_at),
        last_attempted_at=_for_django(last_started_at),
        finished_at=_for_django(info.finished_at),
        worker_ids=[workers.get(number, UNKNOWN_WORKER) for number in numbers],
        errors=[read_error(message) for message in messages],
    )


def apply_history(result: Any, earlier: Sequence[AttemptRecord]) -> None:
    """Adds the attempts before the current one, at least one, to a worker's result."""
    by_number = {attempt.number: attempt.worker for attempt in earlier}
    workers = [*by_number.values(), *(result.worker_ids[-1:] or [UNKNOWN_WORKER])]
    update(
        result,
        result.status,
        started_at=_for_django(earlier[0].started_at),
        worker_ids=result.worker_ids[: -len(workers)] + workers,
        errors=[read_error(message) for message in _failure_messages(earlier)],
    )


def _failure_messages(attempts: Sequence[AttemptRecord]) -> list[str]:
    failed = [attempt for attempt in attempts if attempt.ended_at and attempt.outcome != "snoozed"]
    return [attempt.message or attempt.outcome for attempt in failed]


def read_error(message: str) -> Any:
    """Reverses `error_message`; the server's own messages become a `TaskFailedError`."""
    match = _REPORTED.fullmatch(message)
    path, trace = match.groups() if match else ("cronoq.TaskFailedError", message)
    return base.TaskError(exception_class_path=path, traceback=trace)
