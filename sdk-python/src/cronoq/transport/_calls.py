"""The retry policy and deadlines of client calls.

Only UNAVAILABLE is retried: always if nothing was executed, otherwise only for idempotent calls.
Backoff uses full jitter, and the deadline covers all tries.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import os
import random
from typing import Any, TypeVar

from cronoq._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq.errors import (
    CronoqError,
    DeadlineError,
    NotLeaderError,
    StoppingError,
    UnavailableError,
    UnsupportedError,
)
from cronoq.options import ClientOptions, seconds

from ._client_connection import Connection
from ._connection import Method

Response = TypeVar("Response")

SUBMIT = Method("Tasks", "Submit", tasks_pb2.SubmitResponse)
SUBMIT_BATCH = Method("Tasks", "SubmitBatch", tasks_pb2.SubmitBatchResponse)
SUBMIT_MANY = Method("Tasks", "SubmitMany", tasks_pb2.SubmitManyResponse)
CANCEL = Method("Tasks", "Cancel", tasks_pb2.CancelResponse)
GET = Method("Tasks", "Get", task_pb2.TaskInfo)
DESCRIBE = Method("Tasks", "Describe", task_pb2.TaskDetail)
LIST_TASKS = Method("Tasks", "ListTasks", tasks_pb2.ListTasksResponse)
WAIT = Method("Tasks", "Wait", task_pb2.TaskResult)
WAIT_MANY = Method("Tasks", "WaitMany", tasks_pb2.TaskResults)
WATCH = Method("Tasks", "Watch", task_pb2.StatusEvent)
WATCH_BATCHES = Method("Tasks", "WatchBatches", tasks_pb2.StatusEvents)
RETRY = Method("Tasks", "Retry", tasks_pb2.RetryResponse)
BULK = Method("Tasks", "Bulk", tasks_pb2.BulkResponse)
REDRIVE = Method("Tasks", "Redrive", tasks_pb2.RedriveResponse)
REDRIVE_MANY = Method("Tasks", "RedriveMany", tasks_pb2.BulkResponse)
RESCHEDULE = Method("Tasks", "Reschedule", tasks_pb2.RescheduleResponse)
RESCHEDULE_MANY = Method("Tasks", "RescheduleMany", tasks_pb2.BulkResponse)
DELETE = Method("Tasks", "Delete", tasks_pb2.DeleteResponse)
SUBMIT_TASKS = Method("Tasks", "SubmitTasks", tasks_pb2.SubmitColumnsResponse)
GET_SEQUENCE_DEFAULTS = Method("Tasks", "GetSequenceDefaults", tasks_pb2.SequenceDefaultsResponse)
SIGNAL = Method("Tasks", "Signal", tasks_pb2.SignalResponse)
GET_JOURNAL = Method("Workers", "GetJournal", task_pb2.Journal)
GET_OUTPUT = Method("Workers", "GetOutput", workers_pb2.Output)

# A call with less time left than this is not made again, seconds.
LAST_TRY_S = 0.01

# Caps the backoff exponent after a leader change: nothing is overloaded, and the leader is one
# reconnect away.
NOT_LEADER_FAILURES = 1


class BackoffSeries:
    """The delays of one row of failures: full jitter, growing to a bound."""

    def __init__(self, options: ClientOptions) -> None:
        self._initial = seconds(options.backoff.initial)
        self._maximum = seconds(options.backoff.maximum)
        self._failures = 0

    def next_delay(self, error: CronoqError | None = None) -> float:
        """Returns the next delay in seconds, after a call that failed with this if it did."""
        if isinstance(error, NotLeaderError | StoppingError):
            self._failures = min(self._failures, NOT_LEADER_FAILURES)
        bound = min(self._maximum, self._initial * 2.0 ** min(self._failures, 64))
        self._failures += 1
        # The global generator is the program's, which may have seeded it.
        return random.SystemRandom().random() * bound

    def reset(self) -> None:
        """Resets the backoff after a success."""
        self._failures = 0


def may_repeat(error: CronoqError, *, idempotent: bool) -> bool:
    """True if a call that failed so may be made again."""
    return isinstance(error, UnavailableError) and (idempotent or error.executed is False)


def is_lost(error: CronoqError) -> bool:
    """True if the call got no verdict, and so may have been executed."""
    return (
        isinstance(error, UnavailableError | DeadlineError)
        and error.executed is not False
        and error.details.get("executed") != "false"
    )


def after_lost_try(error: CronoqError) -> CronoqError:
    """Returns the refusal of a retry, adding that an earlier try may have been executed."""
    if is_lost(error) or error.details.get("executed") == "unknown":
        return error
    marked = copy.copy(error)  # The tasks of a request share its error.
    marked.message += "; an earlier try may have been executed"
    marked.args = (marked.message,)
    marked.details = {**error.details, "executed": "unknown"}
    marked.executed = None
    marked.__cause__ = error.__cause__
    return marked


class Caller:
    """Makes single calls for a client, with deadline and repetition."""

    def __init__(self, options: ClientOptions, connection: Connection) -> None:
        self.options = options
        self.connection = connection

    async def call(
        self,
        method: Method[Response],
        request: Any,
        *,
        idempotent: bool,
        ends_at: float,
    ) -> Response:
        """Makes a call, again if that is safe, until `ends_at` on the running loop's clock.

        Raises:
            CronoqError: The last try failed, or the deadline passed.
        """
        loop = asyncio.get_running_loop()
        backoff = BackoffSeries(self.options)
        last_error: CronoqError | None = None
        call_id, numbers = os.urandom(8).hex(), itertools.count(1)
        try:
            while (left := ends_at - loop.time()) > 0:
                try:
                    try_id = f"{call_id}/{next(numbers)}"
                    return await self.connection.channel().unary(method, request, left, try_id)
                except DeadlineError:
                    if last_error is None:
                        raise
                    raise _out_of_time(method, last_error) from last_error
                except CronoqError as error:
                    was_lost = last_error is not None and is_lost(last_error)
                    last_error = after_lost_try(error) if was_lost else error
                    left = ends_at - loop.time()
                    if not may_repeat(error, idempotent=idempotent) or left < LAST_TRY_S:
                        raise last_error from error.__cause__
                # Near its end the delays shrink, so that the deadline is used up.
                await asyncio.sleep(min(backoff.next_delay(last_error), left / 2))
            raise _out_of_time(method, last_error)
        finally:
            del last_error  # A cycle through this frame would keep the request.

    async def call_for_sequence(
        self, method: Method[Response], request: Any, *, idempotent: bool, ends_at: float
    ) -> Response:
        """`call` for a method that servers without sequences lack."""
        try:
            return await self.call(method, request, idempotent=idempotent, ends_at=ends_at)
        except UnsupportedError as error:
            raise no_sequences(error) from None


def _out_of_time(method: Method[Any], last_error: CronoqError | None) -> CronoqError:
    """What to say when the deadline passes: what stood in the way, if anything did."""
    if last_error is None:
        return DeadlineError(f"{method.name}: the deadline passed")
    return no_answer(method.name, last_error)


def no_answer(operation: str, cause: CronoqError) -> UnavailableError:
    """The error of a call whose deadline passed while it was being retried."""
    text = f"{operation}: no server answered before the deadline: {cause}"
    error = UnavailableError(text, reason=cause.reason, details=cause.details)
    error.__cause__ = cause
    return error


def no_sequences(cause: UnsupportedError | None = None) -> CronoqError:
    """The error of a call about sequences at an older server, unless `cause` says more."""
    if cause is not None and "field" in cause.details:
        return cause
    text = "sequence: this server has no sequences; they need version 0.5 or later"
    error = UnsupportedError(text, details={"field": "sequence"}, executed=False)
    error.__cause__ = cause
    was_lost = cause is not None and cause.details.get("executed") == "unknown"
    return after_lost_try(error) if was_lost else error
