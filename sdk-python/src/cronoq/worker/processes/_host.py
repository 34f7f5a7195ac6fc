"""The child's side of its socket, and the `Host` that attempts in a child talk to."""

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import contextlib
import itertools
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from cronoq._codec.payload import Codec
from cronoq._proto import workers_pb2
from cronoq.attempt import Attempt
from cronoq.errors import ClosedError, CronoqError
from cronoq.feeds._writer import BLOCK_ROOM, UNSENT_LIVE_MAX, AttemptFeeds
from cronoq.options import Seconds, checked_seconds
from cronoq.steps._journal import Journal
from cronoq.steps._running import RunningAttempt
from cronoq.transport._reported import StepRecord

from . import _messages as messages
from ._cancellation import TaskInterruption
from ._options import DEATH_HOOKS_S
from ._unblocking import unblock


class Interrupter:
    """Raises exceptions in the main thread, by a signal, while a plain function runs there."""

    def __init__(self) -> None:
        self._main = threading.get_ident()
        self._is_allowed = False
        self._pending: BaseException | None = None
        self._in_task: TaskInterruption | None = None
        signal.signal(messages.INTERRUPT_SIGNAL, lambda *_: self._raise_pending())

    def interrupt(self, error: BaseException) -> None:
        """Raises an error in the main thread as soon as that is allowed."""
        self._pending = error
        signal.pthread_kill(self._main, messages.INTERRUPT_SIGNAL)
        if self._is_allowed:
            unblock()

    def _raise_pending(self) -> None:
        if self._is_allowed and (error := self._pending) is not None:
            self._pending = None
            with contextlib.suppress(RuntimeError):  # No event loop runs.
                if (struck := asyncio.current_task()) is not None:
                    self._in_task = TaskInterruption(struck, error)
            raise error

    def raise_unnoticed(self) -> None:
        """Raises an interruption again that an event loop has swallowed."""
        last = self._in_task
        if last is not None and threading.get_ident() == self._main and last.is_unnoticed():
            self._in_task = None
            raise last.error

    def call_handler(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a handler with interruptions allowed."""
        try:
            result = self.call(function, *arguments, is_allowed=True)
        except Exception:
            self.raise_unnoticed()
            raise
        else:
            self.raise_unnoticed()
            return result
        finally:
            self._in_task = None

    def call(self, function: Callable[..., Any], *arguments: Any, is_allowed: bool) -> Any:
        """Calls a function with interruptions allowed or deferred."""
        if threading.get_ident() != self._main:
            return function(*arguments)
        before, self._is_allowed = self._is_allowed, is_allowed
        try:
            self._raise_pending()
            return function(*arguments)
        finally:
            self._is_allowed = before
            self._raise_pending()


class Link:
    """The socket to the parent. Any thread may send; one thread reads."""

    def __init__(self, descriptor: int) -> None:
        self.interrupter = Interrupter()
        self.is_draining = False
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(True)  # The program may have set a default timeout.
        self._socket.set_inheritable(False)
        self._lock = threading.RLock()
        self._unsent: collections.deque[bytes] = collections.deque()
        self._is_writing = False
        self._pid = os.getpid()
        self._numbers = itertools.count(1)
        self._on_reply: dict[int, Callable[[Any], None]] = {}

    @property
    def is_forked(self) -> bool:
        """Whether this is a process that a handler has forked, which must not use the socket."""
        return os.getpid() != self._pid

    def receive(self) -> Iterator[messages.ToChild]:
        """Yields the parent's messages, except for replies, until the parent is gone."""
        decoder = messages.Decoder()
        with contextlib.suppress(OSError):
            while data := self._socket.recv(messages.READ_BYTES):
                for message in decoder.feed(data):
                    if isinstance(message, messages.Reply):
                        self._on_reply.pop(message.request)(message.value)
                    else:
                        yield message

    def send(self, message: messages.ToParent) -> None:
        """Sends a message; an interruption waits until all of it is written."""
        if not self.is_forked:
            self.interrupter.call(self._write, messages.encode(message), is_allowed=False)

    def _write(self, data: bytes) -> None:
        with self._lock, contextlib.suppress(ConnectionError):
            self._unsent.append(data)
            # A signal handler or finalizer may log in the middle of a write on its own thread.
            # The interrupted call then sends that message too.
            while self._unsent and not self._is_writing:
                try:
                    self._is_writing = True
                    self._send_whole(self._unsent.popleft())
                finally:
                    self._is_writing = False

    def _send_whole(self, data: bytes) -> None:
        """A timer's signal would split a long write, and its handler may raise in between."""
        if len(data) <= select.PIPE_BUF:
            self._socket.sendall(data)
            return
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            signal.pthread_sigmask(
                signal.SIG_BLOCK, (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF)
            )
            self._socket.sendall(data)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def expect_reply(self, on_reply: Callable[[Any], None]) -> int:
        """Returns the number for a new request."""
        if self.is_forked:
            raise ClosedError("an attempt cannot reach its worker from a forked process")
        number = next(self._numbers)
        self._on_reply[number] = on_reply
        return number


class ChildHost:
    """The host of one attempt in a child: asks the parent for everything."""

    is_stopped = False

    def __init__(self, link: Link, codec: Codec, job: messages.Job) -> None:
        self.link = link
        self.codec = codec
        self.job = job.job
        self.death = job.death
        self.hooks_end_at = time.monotonic() + DEATH_HOOKS_S if job.death else 0.0
        self.protocol_version = job.protocol_version
        self.journal_limits = job.journal_limits
        self.max_output_bytes = job.max_output_bytes
        self.soft_error: Callable[[], BaseException] | None = None
        self._has_feeds = job.has_feeds
        self._unanswered: set[concurrent.futures.Future[Any]] = set()
        self._has_ended = False
        self.run = RunningAttempt(
            message=job.message,
            arrived_at=job.arrived_at,
            ttl=0.0,
            lease=job.lease,
            task_id=job.task_id,
            payload=job.payload,
            key=job.key,
            kind=job.kind,
            content_type=job.content_type,
            journal_rows=job.journal_rows,
        )
        if job.entries is not None:
            self.run.journal = Journal(self.run, self, job.entries)

    @property
    def is_stopping(self) -> bool:
        return self.link.is_draining

    @property
    def version_needed(self) -> int:
        """The protocol version that the attempt's reports need; 0 if any will do."""
        journal = self.run.journal
        is_usable = journal is not None and journal.version_needed <= self.protocol_version
        return journal.version_needed if journal is not None and is_usable else 0

    def record(self, _run: RunningAttempt, record: StepRecord) -> None:
        self.link.interrupter.raise_unnoticed()
        request = self.link.expect_reply(lambda _: record.on_durable())
        portable = replace(record, on_durable=None)
        self.link.send(messages.Record(self.job, request, portable, self.version_needed))

    def open_feeds(self, run: RunningAttempt) -> AttemptFeeds | None:  # noqa: ARG002
        return _Feeds(self) if self._has_feeds else None

    def note_progress(self) -> None:
        self.link.send(messages.Progress(self.job, self.run.progress))

    async def fetch_output(self, lease: int, task_id: int) -> workers_pb2.Output:  # noqa: ARG002
        output: workers_pb2.Output = await asyncio.wrap_future(self.ask("output", task_id))
        return output

    def fetch_output_blocking(self, lease: int, task_id: int) -> workers_pb2.Output:  # noqa: ARG002
        output: workers_pb2.Output = self.ask("output", task_id).result()
        return output

    def ask(self, wanted: Any, task_id: int = 0) -> concurrent.futures.Future[Any]:
        """Sends a request, and returns the future of its reply."""
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()
        self._unanswered.add(future)
        if self._has_ended:
            self.end()
        else:
            request = self.link.expect_reply(lambda value: self._resolve(future, value))
            self.link.send(messages.Request(self.job, request, wanted, task_id))
        return future

    def _resolve(self, future: concurrent.futures.Future[Any], value: object) -> None:
        self._unanswered.discard(future)
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            if isinstance(value, CronoqError):
                future.set_exception(value)
            else:
                future.set_result(value)

    def end(self) -> None:
        """The attempt has ended: threads that it left behind get no further reply."""
        self._has_ended = True
        for future in self._unanswered.copy():
            self._resolve(future, ClosedError("the attempt has ended"))


class _Feeds:
    """Sends lines and chunks to the parent, which buffers them."""

    def __init__(self, host: ChildHost) -> None:
        self.has_logged = False
        self._host = host
        self._room = UNSENT_LIVE_MAX  # At most what the parent's buffer has left.

    def log(self, text: str, level: int) -> None:
        self.has_logged = True
        self._host.link.send(messages.Log(self._host.job, text, int(level)))

    def emit(self, content: bytes, content_type: str) -> None:
        self._room -= len(content) + len(content_type) + BLOCK_ROOM
        self._host.link.send(messages.Emit(self._host.job, content, content_type))

    def is_full(self) -> bool:
        if self._room <= 0:
            try:
                self._room = self._host.ask("room").result()
            except ClosedError:
                return False
        return self._room <= 0

    def hurry(self) -> None:
        pass

    def close(self) -> None:
        pass


def set_time_limits(
    attempt: Attempt,
    *,
    soft: Seconds | None = None,
    hard: Seconds | None = None,
    soft_error: Callable[[], BaseException] = TimeoutError,
) -> bool:
    """Replaces the time limits of an attempt in a child process, counting from now.

    Args:
        attempt: The running attempt.
        soft: Time until `soft_error()` is raised in a plain function, which may catch it. A
            coroutine is cancelled.
        hard: Time until the child is killed and the task fails permanently.
        soft_error: Makes the exception.

    Returns:
        False if the handler does not run in a child, so that there are no limits.
    """
    soft_s = None if soft is None else checked_seconds("soft", soft, minimum=0)
    hard_s = None if hard is None else checked_seconds("hard", hard, minimum=0)
    host = attempt._host
    if not isinstance(host, ChildHost):
        return False
    host.soft_error = None if soft is None else soft_error
    host.link.send(messages.TimeLimits(host.job, soft_s, hard_s))
    return True
