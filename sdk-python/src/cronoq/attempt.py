"""`Attempt`: the context that a handler receives with its payload.

A handler ends an attempt by returning a value or by raising: `Retryable`, `Permanent`, `Cancel`,
`Reject`, or anything else, which counts as retryable.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import numbers
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol

from cronoq._safe_logger import SafeLogger

from ._context import ATTEMPT
from ._proto import workers_pb2
from .errors import OutputUnavailableError, PayloadError, TooLargeError
from .feeds._writer import CHUNK_BYTES_MAX, EMIT_POLL_S, EMIT_TURN_S, EMIT_WAIT_S, AttemptFeeds
from .options import Seconds, seconds
from .outcomes import Cancel, Permanent, Reject, Retryable, Snooze
from .spec import Priority, TaskStatus
from .steps import JournalCalls
from .steps._journal import WORKFLOWS_SINCE, JournalHost
from .steps._lease import FIRST_USE, PROGRESS_BYTES_MAX
from .steps._running import RunningAttempt
from .steps._running_steps import RunningStep
from .transport._convert import instant_of, read_failure, read_progress, read_status
from .views import ParentResult, Progress

__all__ = [
    "Attempt",
    "Cancel",
    "Host",
    "Interceptor",
    "Permanent",
    "Reject",
    "Retryable",
    "Snooze",
    "current_attempt",
]


class Host(JournalHost, Protocol):
    """What an attempt needs of the worker that runs it."""

    @property
    def is_stopped(self) -> bool:
        """Whether the worker has given up waiting for its handlers."""

    def open_feeds(self, run: RunningAttempt) -> AttemptFeeds | None:
        """Returns where an attempt writes, or None if the server takes no feeds."""

    def note_progress(self) -> None:
        """An attempt has new progress."""

    async def fetch_output(self, lease: int, task_id: int) -> workers_pb2.Output:
        """Fetches a parent's output."""

    def fetch_output_blocking(self, lease: int, task_id: int) -> workers_pb2.Output:
        """Fetches a parent's output on the calling thread."""


class Attempt(JournalCalls):
    """One execution of a task, while its handler runs.

    Use `fencing_token` to fence writes to other systems: of two attempts of a task, the one with
    the higher token is the newer.
    """

    __slots__ = ("__weakref__", "_turn_began_at")

    _host: Host
    _turn_began_at: float  # Unset until the first `emit`, which most attempts never call.

    def __init__(self, run: RunningAttempt, host: Host) -> None:
        self._run = run
        self._host = host

    def __repr__(self) -> str:
        return f"Attempt(task_id={self.task_id}, number={self.number}, kind={self.kind!r})"

    @property
    def task_id(self) -> int:
        """Id of the task."""
        return self._run.task_id

    @property
    def number(self) -> int:
        """Number of this attempt, from 1, rising."""
        return self._run.message.attempt

    @property
    def fencing_token(self) -> int:
        """A 64-bit integer that is higher in each later attempt, even after lost commits."""
        return self._run.lease

    @property
    def kind(self) -> str:
        """Kind of the task."""
        return self._run.kind

    @property
    def key(self) -> str:
        """Key of the task, empty if it has none."""
        return self._run.key

    @property
    def pool(self) -> str:
        """Pool the task belongs to."""
        return self._run.message.pool

    @property
    def priority(self) -> Priority:
        """Priority of the task."""
        return Priority(self._run.own_message().priority or Priority.NORMAL)

    @property
    def payload(self) -> bytes:
        """The raw payload."""
        return self._run.payload

    @property
    def content_type(self) -> str:
        """Content type of the payload."""
        return self._run.content_type

    @property
    def tags(self) -> Mapping[str, str]:
        """Tags of the task."""
        return dict(self._run.own_message().tags)

    @property
    def deadline(self) -> datetime | None:
        """The task's soft deadline; it is not enforced."""
        message = self._run.own_message()
        has_deadline = message.HasField("deadline_unix_ns")
        return instant_of(message.deadline_unix_ns) if has_deadline else None

    @property
    def timeout_s(self) -> float | None:
        """Longest time of this attempt, seconds; the server ends it then."""
        return self._run.message.timeout_s if self._run.message.HasField("timeout_s") else None

    @property
    def trace_context(self) -> Mapping[str, str]:
        """W3C trace context of the submitter."""
        return dict(self._run.own_message().trace_context)

    @property
    def last_progress(self) -> Progress | None:
        """The last progress that the previous attempt reported."""
        message = self._run.message
        has_progress = message.HasField("last_progress")
        return read_progress(message.last_progress) if has_progress else None

    @property
    def parents(self) -> Sequence[int]:
        """Ids of the tasks this one depended on, each once, in the order of its dependencies.

        0 stands for one that was named by key and is not stored; reading its output fails.
        """
        return tuple(self._run.message.parents)

    @property
    def is_cancelled(self) -> bool:
        """True once the handler, or the step that asks, should stop; coroutines are cancelled.

        Stop by raising: a value that is returned may be recorded as a success.
        """
        return bool(self.cancel_reason)

    def wait_cancelled(self, timeout: Seconds | None = None) -> bool:
        """Waits until `is_cancelled`; for handlers and steps that run in threads.

        Args:
            timeout: Longest wait, seconds; forever when None.

        Returns:
            Whether it should stop.
        """
        wait = self._run.wait_stop if (step := self._step) is None else step.wait_cancelled
        return wait(None if timeout is None else min(seconds(timeout), threading.TIMEOUT_MAX))

    @property
    def cancel_reason(self) -> str:
        """Why the handler should stop, empty while it need not."""
        if (stop := self._run.stop) is not None:
            return self._run.stop_reason or stop.value
        if (step := self._step) is None:
            return ""
        return "step timed out" if step.has_timed_out else "step cancelled" * step.is_cancelled

    @property
    def _step(self) -> RunningStep | None:
        return None if self._run.journal is None else self._run.journal.running.current

    @property
    def is_last(self) -> bool:
        """Whether a failure now would end the task; in a step with its own retries, that step."""
        if self._run.journal is not None:
            return self._run.journal.is_last(self._run.message)
        return self._run.message.HasField("last_attempt")

    @property
    def is_last_known(self) -> bool:
        """False with a server before 0.4, where `is_last` is always False."""
        return self._host.protocol_version >= WORKFLOWS_SINCE

    def progress(self, data: bytes | str | int = b"", *, fraction: float | None = None) -> None:
        """Reports progress. Updates are coalesced, so only the latest is sent.

        Args:
            data: At most 1024 bytes, handed to the next attempt; an integer is sent in decimal.
            fraction: Fraction completed, 0 to 1.

        Raises:
            ValueError: The data is too long or the fraction outside its range.
            TypeError: The data is a float, which belongs in `fraction`.
        """
        given: object = data
        if isinstance(given, numbers.Integral):  # NumPy's too, which `bytes` takes for a size.
            data = str(data)
        elif isinstance(given, numbers.Real):
            raise TypeError(
                f"progress: data must be bytes or a string; did you mean fraction={given}?"
            )
        raw = data.encode() if isinstance(data, str) else bytes(data)
        if len(raw) > PROGRESS_BYTES_MAX:
            raise ValueError(f"progress: {len(raw)} bytes, at most {PROGRESS_BYTES_MAX}")
        if fraction is not None and not 0.0 <= fraction <= 1.0:
            raise ValueError(f"progress: fraction {fraction} is outside 0 to 1")
        run = self._run
        # Converted here, so that a wrong type fails the handler and not the heartbeat.
        run.progress = (raw, None if fraction is None else float(fraction))
        run.progress_is_new = True
        self._host.note_progress()

    def log(self, text: object, level: int | str = logging.INFO) -> None:
        """Adds a line to this attempt's log; never blocks.

        If the server takes no logs, the line goes to the logger `cronoq.task`.

        Args:
            text: The line; above 16 KiB its middle is cut out.
            level: A level of the `logging` module, or its name.
        """
        if self.is_replaying:
            return
        if isinstance(level, str):
            level = logging.getLevelNamesMapping().get(level.upper(), logging.INFO)
        if (feeds := self._feeds()) is not None:
            feeds.log(str(text), level)
        else:
            SafeLogger("cronoq.task").log(level, "task %d: %s", self.task_id, text)

    async def emit(self, value: Any) -> None:
        """Adds a chunk to the live output that `Client.follow` reads.

        Waits up to 5 s while 256 KiB are unsent; then the oldest chunks are dropped.

        Raises:
            PayloadError: The value cannot be encoded.
            TooLargeError: It takes more than 64 KiB.
        """
        for pause in self._emitting(value):
            await asyncio.sleep(pause)
        self._turn_began_at = getattr(self, "_turn_began_at", 0.0) or time.monotonic()
        if time.monotonic() - self._turn_began_at >= EMIT_TURN_S:
            self._turn_began_at = 0.0
            await asyncio.sleep(0)

    def emit_blocking(self, value: Any) -> None:
        """`emit` for handlers that run in threads."""
        for pause in self._emitting(value):
            time.sleep(pause)

    def _emitting(self, value: Any) -> Iterator[float]:
        """Writes a chunk, after yielding the pauses to make until there is room."""
        content, content_type = self._host.codec.encode(value)
        if len(content) > CHUNK_BYTES_MAX:
            raise TooLargeError(f"emit: chunk too large ({len(content)} > {CHUNK_BYTES_MAX})")
        if not self.is_replaying and (feeds := self._feeds()) is not None:
            ends_at = time.monotonic() + EMIT_WAIT_S
            while feeds.is_full() and time.monotonic() < ends_at and not self.is_cancelled:
                yield EMIT_POLL_S
            feeds.emit(content, content_type)

    def _feeds(self) -> AttemptFeeds | None:
        run = self._run
        if run.feeds is None:
            with FIRST_USE:
                if run.feeds is None:
                    run.feeds = self._host.open_feeds(run)
        return run.feeds

    async def output(self, parent: int, as_type: Any = Any) -> Any:
        """Returns the output of a parent, decoded.

        Args:
            parent: Id of one of `parents`.
            as_type: Type to decode into; untyped by default.

        Raises:
            CronoqError: The server refused or could not be reached.
            OutputUnavailableError: The parent succeeded, but its output is no longer kept.
            PayloadError: The output is not of that type, or there is none and the type needs one.
        """
        answer = await self._host.fetch_output(self._run.lease, parent)
        return self._read_output(parent, answer, as_type)

    def output_blocking(self, parent: int, as_type: Any = Any) -> Any:
        """Returns the output of a parent, decoded; for handlers that run in threads."""
        answer = self._host.fetch_output_blocking(self._run.lease, parent)
        return self._read_output(parent, answer, as_type)

    async def parent_result(self, parent: int, as_type: Any = Any) -> ParentResult:
        """Returns how a parent ended and, if it succeeded, its decoded output; see `output`."""
        return self._read_result(await self._host.fetch_output(self._run.lease, parent), as_type)

    def parent_result_blocking(self, parent: int, as_type: Any = Any) -> ParentResult:
        """Returns how a parent ended; for handlers that run in threads."""
        return self._read_result(self._host.fetch_output_blocking(self._run.lease, parent), as_type)

    def _read_output(self, parent: int, answer: workers_pb2.Output, as_type: Any) -> Any:
        if answer.HasField("output"):
            return self._read(answer, as_type)
        status = read_status(answer.status)
        if status is TaskStatus.SUCCEEDED:
            raise OutputUnavailableError(f"the output of task {parent} is no longer kept")
        try:
            return self._read(answer, as_type)
        except PayloadError:
            problem = f"parent {parent} ended as {status.name.lower()} and has no output"
            raise PayloadError(f"{problem}; use parent_result") from None

    def _read_result(self, answer: workers_pb2.Output, as_type: Any) -> ParentResult:
        status = read_status(answer.status)
        if status is not TaskStatus.SUCCEEDED or not answer.HasField("output"):
            return ParentResult(status, failure=read_failure(answer))
        return ParentResult(status, self._read(answer, as_type), output_available=True)

    def _read(self, answer: workers_pb2.Output, as_type: Any) -> Any:
        return self._host.codec.decode(answer.output, answer.content_type, as_type)


Interceptor = Callable[[Attempt], Any]
"""Makes a context manager that is entered around the handler."""

CURRENT: contextvars.ContextVar[Attempt | None] = ATTEMPT
if hasattr(os, "register_at_fork"):
    # A forked child has no connection, and may have inherited a held lock.
    os.register_at_fork(after_in_child=lambda: CURRENT.set(None))


def current_attempt() -> Attempt | None:
    """Returns the attempt whose handler the caller is in, if any.

    It follows the context into asyncio tasks and `asyncio.to_thread`, as `LogHandler` does.
    """
    return CURRENT.get()
