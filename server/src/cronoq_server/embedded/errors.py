"""The embedded scheduler's errors; each is also the error that a `cronoq.Client` would raise."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping

from cronoq import FailureInfo, errors
from cronoq_server.engine import ErrorReason, Result, Status
from cronoq_server.runtime import Refused


class SchedulerError(errors.CronoqError):
    """A call was rejected, or cannot be answered now.

    Attributes:
        reason: Why; equal to the `cronoq.ErrorReason` of the same name.
        details: Further facts, such as the field.
    """

    reason: ErrorReason  # type: ignore[assignment]

    def __init__(self, reason: ErrorReason, message: str, details: Mapping[str, str]) -> None:
        super().__init__(message, details=details)
        self.reason = reason


class InvalidArgument(SchedulerError, errors.InvalidFieldError, TypeError, ValueError):
    """An argument has the wrong type or value."""

    def __init__(self, message: str, details: Mapping[str, str] | None = None) -> None:
        super().__init__(ErrorReason.INVALID_FIELD, message, details or {})


class InvalidPayload(InvalidArgument, errors.PayloadError):
    """The codec cannot encode a payload."""


class TaskFailed(errors.TaskFailedError):
    """`result` of a task that ended without success.

    Attributes:
        result: How it ended.
    """

    def __init__(self, result: Result) -> None:
        status = Status(result.status).name.lower()
        given = result.failure
        failure = None if given is None else FailureInfo(given.code, given.details_json)
        super().__init__(result.task_id, status, result.message, result.superseded_by, failure)
        self.result = result


@functools.cache
def _class_of(reason: ErrorReason) -> type[SchedulerError]:
    base = type(errors.error_for("", "", reason=errors.ErrorReason.from_wire(reason)))
    return type(base.__name__, (SchedulerError, base), {"__doc__": base.__doc__})


def scheduler_error(
    reason: ErrorReason, message: str, details: Mapping[str, str] | None = None
) -> SchedulerError:
    """A `SchedulerError` that is also of the SDK's class for the reason."""
    return _class_of(reason)(reason, message, details or {})


@contextlib.contextmanager
def refusals() -> Iterator[None]:
    """Turns the server's internal refusals into `SchedulerError`."""
    try:
        yield
    except Refused as refused:
        refusal = refused.refusal
        raise scheduler_error(refusal.reason, refusal.message, dict(refusal.details)) from refused
