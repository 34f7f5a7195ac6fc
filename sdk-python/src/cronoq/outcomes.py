"""The exceptions that end an attempt: those a handler raises, and those of its journal calls."""

from __future__ import annotations

import math
from typing import Any

from ._durations import checked_seconds
from .failures import FailureInfo, make_failure
from .options import Seconds, seconds
from .spec import TaskStatus


class Retryable(Exception):
    """The attempt failed; another may succeed."""

    # Of the class, for subclasses whose constructor does not call this one's.
    message: str = ""
    retry_after: Seconds | None = None
    retry_after_s: float | None = None
    _failure_info: FailureInfo | None = None

    def __init__(
        self,
        message: str = "",
        *,
        retry_after: Seconds | None = None,
        code: str = "",
        details: Any = None,
    ) -> None:
        """Ends the attempt as failed.

        Args:
            message: Human-readable reason.
            retry_after: Wait before the next attempt, seconds; replaces the backoff. A negative
                one is none.
            code: As for `Permanent`; kept if this failure ends the task or the step.
            details: Likewise.

        Raises:
            ValueError: The wait is not a finite number.
        """
        message = _give_failure(self, message, code, details)
        super().__init__(message)
        self.message = message
        self.retry_after = retry_after
        self.retry_after_s = None if retry_after is None else max(seconds(retry_after), 0)
        if self.retry_after_s is not None and not math.isfinite(self.retry_after_s):
            raise ValueError(f"retry_after: {retry_after!r} is not a valid delay")


class Snooze(Retryable):
    """Puts the task off without using an attempt, as after an HTTP 429.

    After 1000 snoozes in a row, the next counts as a failed attempt. A server before protocol
    version 8 counts each, and the task's message says so.
    """

    def __init__(self, delay: Seconds, reason: str = "") -> None:
        """Runs the handler again after `delay` seconds, or after 24 hours if that is sooner.

        A negative delay is none.

        Raises:
            ValueError: The delay is not a number.
        """
        super().__init__(reason, retry_after=max(0, checked_seconds("delay", delay)))

    def __reduce__(self) -> tuple[object, ...]:
        # Skips the constructor, whose parameters a subclass may change.
        return type(self).__new__, (type(self), *self.args), {**self.__dict__, "args": self.args}


class Permanent(Exception):
    """The task failed permanently and is not retried."""

    message: str = ""
    _failure_info: FailureInfo | None = None

    def __init__(
        self, message: str = "", *args: object, code: str = "", details: Any = None
    ) -> None:
        """Fails the task.

        Args:
            message: Human-readable reason.
            *args: Further arguments of the exception.
            code: Names the kind of failure for programs, such as `out_of_stock`.
            details: A value for programs, of at most 4096 bytes as JSON. Any other is dropped, and
                the message says so.
        """
        message = _give_failure(self, message, code, details)
        super().__init__(message, *args)
        self.message = message


def _give_failure(error: Retryable | Permanent, message: str, code: str, details: Any) -> str:
    """Returns the message to report. Subclasses may have a `code` or `details` of their own."""
    if code == "" and details is None:
        return message
    error._failure_info, note = make_failure(code, details)
    return f"{message}{note}".lstrip("\n") if note else message


def failure_of(error: object) -> FailureInfo | None:
    """Returns the code and details that an exception of this module was given."""
    return error._failure_info if isinstance(error, Permanent | Retryable) else None


def with_failure[Failure: Retryable | Permanent](
    error: Failure, failure: FailureInfo | None
) -> Failure:
    """Gives an exception a code and details that are encoded already."""
    error._failure_info = failure
    return error


class Cancel(Exception):
    """The handler cancels its task."""

    reason: str = ""

    def __init__(self, reason: str = "", *args: object) -> None:
        """Ends the task as cancelled; the `reason` becomes its message."""
        super().__init__(reason, *args)
        self.reason = reason


class Reject(Exception):
    """Returns the attempt without running it (a nack), so that another worker can take it."""

    reason: str = ""

    def __init__(self, reason: str = "") -> None:
        """Returns the attempt with a human-readable `reason`."""
        super().__init__(reason)
        self.reason = reason


class Suspended(BaseException):
    """Unwinds a handler that waits or restarts. Catching it changes nothing."""


class _EntryError(Permanent):
    def __init__(self, message: str = "", name: str = "") -> None:
        super().__init__(message)
        self.name = name


class _RecordedFailure(_EntryError):
    def __init__(self, message: str, name: str, failure: FailureInfo | None) -> None:
        super().__init__(message, name)
        self.failure = self._failure_info = failure
        self.code = failure.code if failure else ""


class StepFailedError(_RecordedFailure):
    """The step `name` raised `Permanent`, or used up its tries. Uncaught, it fails the task.

    Attributes:
        error_type: Name of the class of the function's error; empty if it was not recorded.
        failure: The code and details that it was given; uncaught, the task fails with them.
        code: That code; empty if there is none.
    """

    def __init__(
        self,
        message: str = "",
        name: str = "",
        error_type: str = "",
        *,
        failure: FailureInfo | None = None,
    ) -> None:
        super().__init__(message, name, failure)
        self.error_type = error_type


class ReceiveTimeoutError(_EntryError):
    """No signal came in time for the wait `name`. Uncaught, it fails the task."""


class SubtaskFailedError(_RecordedFailure):
    """The subtask of the wait `name` did not succeed. Uncaught, it fails the task.

    Attributes:
        task_id: The subtask.
        status: How it ended.
        task_message: Its own message.
        superseded_by: The task that cancelled it by superseding it; 0 if none.
        failure: The code and details that it was given; uncaught, the task fails with them.
        code: That code; empty if there is none.
    """

    def __init__(
        self,
        message: str = "",
        name: str = "",
        task_id: int = 0,
        status: TaskStatus = TaskStatus.FAILED,
        task_message: str = "",
        *,
        superseded_by: int = 0,
        failure: FailureInfo | None = None,
    ) -> None:
        super().__init__(message, name, failure)
        self.task_id = task_id
        self.status = status
        self.task_message = task_message
        self.superseded_by = superseded_by
