"""Repeats the calls of a running task through an outage of the server, while its lease lives.

A caller outside a task can handle `OperationalError`. Inside one, Celery's tracer would record it
as the task's failure, even if the function has returned and only its successor is left to publish.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator

from cronoq import Attempt
from cronoq._safe_logger import SafeLogger
from cronoq.attempt import CURRENT
from cronoq.errors import (
    DeadlineError,
    RateLimitedError,
    TooManyRequestsError,
    UnavailableError,
)
from cronoq.worker import Interrupted, is_child, set_time_limits
from cronoq.worker.processes._host import ChildHost

logger = SafeLogger("cronoq.celery")


# Not a full queue: if every running task waited for room, nothing would make any.
OUTAGES = (UnavailableError, DeadlineError, RateLimitedError, TooManyRequestsError)
_PAUSE_S = 0.5

# A child's only attempt, for the threads that its task starts. Keyed by the process id, so that a
# process which the task forks has none.
_CHILD_ATTEMPTS: dict[int, Attempt] = {}


@contextlib.contextmanager
def on_behalf_of(attempt: Attempt) -> Iterator[None]:
    """Ties the calls of a block to an attempt's lease; in a child, those of all threads."""
    token = CURRENT.set(attempt)
    if is_child():
        _CHILD_ATTEMPTS[os.getpid()] = attempt
    try:
        yield
    finally:
        _CHILD_ATTEMPTS.clear()
        CURRENT.reset(token)


def calling_attempt() -> Attempt | None:
    """Returns the attempt on whose behalf this thread makes its calls, if any."""
    return CURRENT.get() or _CHILD_ATTEMPTS.get(os.getpid())


def while_leased[T](call: Callable[[], T]) -> T:
    """Makes an idempotent call; inside an attempt, until the server answers.

    Raises:
        Interrupted: The attempt has to stop. Celery's tracer records nothing for it.
    """
    if (attempt := calling_attempt()) is None:
        return call()
    while True:
        with _outside_hook_limit(attempt):
            try:
                return call()
            except OUTAGES as error:
                logger.warning("task %d waits for the server: %s", attempt.task_id, error)
                if attempt.wait_cancelled(_PAUSE_S):
                    raise Interrupted(attempt.cancel_reason) from error


@contextlib.contextmanager
def _outside_hook_limit(attempt: Attempt) -> Iterator[None]:
    """Lets a death hook outlast any outage, except in a drain: nobody else calls the errbacks."""
    host = attempt._host if is_child() else None
    if not isinstance(host, ChildHost) or host.death is None or host.is_stopping:
        yield
        return
    left_s = max(0.0, host.hooks_end_at - time.monotonic())
    set_time_limits(attempt)
    try:
        yield
    finally:
        host.hooks_end_at = time.monotonic() + left_s
        set_time_limits(attempt, hard=left_s)
