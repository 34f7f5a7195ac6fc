"""The SDK's exception hierarchy.

    CronoqError
    ├── InvalidRequestError            the call can never succeed as it is (INVALID_ARGUMENT)
    ├── UnauthenticatedError           no valid credential (UNAUTHENTICATED)
    ├── PermissionDeniedError          the credential does not allow it (PERMISSION_DENIED)
    ├── NotFoundError                  (NOT_FOUND)
    ├── ConflictError                  the present state forbids it (FAILED_PRECONDITION)
    ├── ExhaustedError                 a limit is reached, try later (RESOURCE_EXHAUSTED)
    ├── UnavailableError               nobody can serve it now (UNAVAILABLE)
    ├── DeadlineError                  the caller's time is up (DEADLINE_EXCEEDED)
    ├── WatchLostError                 a watch cannot go on without a gap (DATA_LOSS)
    ├── UnsupportedError               the server is too old for it (UNIMPLEMENTED)
    ├── InternalError                  (INTERNAL and anything unexpected)
    ├── TaskFailedError                result() of a task that did not succeed
    ├── OutputUnavailableError         the output is no longer kept
    ├── PayloadError                   bytes and values do not match
    ├── GaveUpError                    a worker met an answer that no retry can change
    ├── ChildStartError                child processes cannot import the handlers
    └── ClosedError                    the client or worker was closed

Each reason of the wire has a class below the family of its status, generated from the contract:
`QUEUE_FULL` is a `QueueFullError`, which is an `ExhaustedError`. The docstring of a class is its
default message.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from cronoq._base_error import CronoqError as CronoqError
from cronoq._base_error import PayloadError as PayloadError
from cronoq._proto.error_classes import *  # noqa: F403 - the generated classes are public here

if TYPE_CHECKING:
    from cronoq.failures import FailureInfo

# ruff: noqa: F405 - names of that import


class TaskFailedError(CronoqError):
    """The task ended without success."""

    def __init__(
        self,
        task_id: int,
        status: str,
        message: str,
        superseded_by: int = 0,
        failure: FailureInfo | None = None,
    ) -> None:
        """Makes the error of task `task_id` that ended as `status` with the server's `message`.

        `superseded_by` is the task that cancelled it by superseding it, or 0. `failure` has the
        code and details that its handler gave; the code is also in `code`, which is empty without.
        """
        super().__init__(f"task {task_id} {status}" + (f": {message}" if message else ""))
        self.task_id = task_id
        self.status = status
        self.task_message = message
        self.superseded_by = superseded_by
        self.failure = failure
        self.code = failure.code if failure else ""

    def __reduce__(self) -> tuple[object, ...]:
        # The default calls the constructor with the message alone, which breaks process pools.
        return type(self).__new__, (type(self), *self.args), {**self.__dict__, "args": self.args}


class OutputUnavailableError(CronoqError):
    """The task succeeded but its output is no longer kept."""


class GaveUpError(CronoqError):
    """The worker met an answer that no retry can change."""


class ChildStartError(CronoqError):
    """The first child processes of a worker cannot import its handlers."""


class ClosedError(CronoqError):
    """The client or worker is closed."""


# gRPC status code names, for servers that give no reason.
_BY_CODE: dict[str, type[CronoqError]] = {
    "INVALID_ARGUMENT": InvalidRequestError,
    "OUT_OF_RANGE": InvalidRequestError,
    "UNAUTHENTICATED": UnauthenticatedError,
    "PERMISSION_DENIED": PermissionDeniedError,
    "NOT_FOUND": NotFoundError,
    "FAILED_PRECONDITION": ConflictError,
    "ALREADY_EXISTS": ConflictError,
    "ABORTED": UnavailableError,
    "CANCELLED": UnavailableError,
    "RESOURCE_EXHAUSTED": ExhaustedError,
    "UNAVAILABLE": UnavailableError,
    "DEADLINE_EXCEEDED": DeadlineError,
    "DATA_LOSS": WatchLostError,
    "UNIMPLEMENTED": UnsupportedError,
}


def _tree(kind: type[CronoqError]) -> Iterator[type[CronoqError]]:
    yield kind
    for below in kind.__subclasses__():
        yield from _tree(below)


_BY_REASON = {k.default_reason: k for k in _tree(CronoqError) if vars(k).get("default_reason")}

# Tracebacks, pickles and the failures of tasks name the public module.
for _public in (ErrorReason, *_tree(CronoqError)):
    _public.__module__ = __name__

if not TYPE_CHECKING:  # Type checkers cannot evaluate it, and find the same names without it.
    __all__ = ["ErrorReason", "error_for"]
    __all__ += [kind.__name__ for kind in _tree(CronoqError)]

# With these the server has done nothing, whatever the call was.
NOT_EXECUTED_REASONS = frozenset({ErrorReason.NOT_LEADER, ErrorReason.STOPPING})


def error_for(
    code: str,
    message: str,
    *,
    reason: ErrorReason | None = None,
    details: Mapping[str, str] | None = None,
    executed: bool | None = None,
) -> CronoqError:
    """Returns the exception for a gRPC status.

    Args:
        code: Name of the status code, such as `NOT_FOUND`.
        message: The server's text.
        reason: The machine-readable reason, if there was one.
        details: Metadata of the reason.
        executed: False when the caller knows that nothing was executed.
    """
    kind = _BY_REASON.get(reason) if reason is not None else None
    if kind is None:
        kind = _BY_CODE.get(code, InternalError)
    if code == "UNIMPLEMENTED" and reason is None:  # A server's own refusals have a reason.
        message = f"this server is too old for this call; upgrade it ({message})"
    if reason in NOT_EXECUTED_REASONS:
        executed = False
    return kind(message, reason=reason, details=details, executed=executed)
