"""Sends frequent small submits on an open stream, which saves setting up a call for each.

The stream is only a shortcut. It carries one request at a time, and only after the server has said
that it is ready; everything else goes out as a plain call. So older servers and buffering proxies
cost nothing, and outcomes and errors are those of `SubmitMany`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import os
import queue
import threading
import time
import weakref
from typing import Any

from ._calls import SUBMIT_MANY
from ._gevent import is_patched
from ._proto import tasks_pb2
from ._transport import Channel, Method, post
from .errors import CronoqError, DeadlineError
from .options import FOREVER_S

SUBMIT_STREAM = Method("Tasks", "SubmitStream", tasks_pb2.SubmitManyResponse)

# A second less than the server allows, so that no request meets the end of its stream.
USE_FOR_S = 4.0
# A program that submits a task or two should not pay for a stream.
OPEN_AFTER_CALLS = 3
# The pause after a stream that never became ready.
RETRY_AFTER_S = 60.0
FORK_WAIT_S = 0.2

_Outcome = tasks_pb2.SubmitManyResponse | CronoqError | None


class _Stream:
    """One stream, read by a thread of its own."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.opened_at = time.monotonic()
        self.was_ready = self.has_ended = False
        self._loop = asyncio.get_running_loop()
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._pending: asyncio.Future[_Outcome] | None = None
        self._call = channel.open_exchange(SUBMIT_STREAM, iter(self._requests.get, None))
        self._reader = threading.Thread(target=self._read, name="cronoq-submits", daemon=True)
        self._reader.start()
        _streams.add(self)
        _close_before_forks()

    @property
    def is_over(self) -> bool:
        """Whether it takes no more requests."""
        return self.has_ended or time.monotonic() - self.opened_at >= USE_FOR_S

    @property
    def is_free(self) -> bool:
        """Whether it takes a request now."""
        if not self.was_ready or self._pending is not None or self.is_over:
            return False
        # gRPC knows of a break before the reader does, and a plain call is then safe to repeat.
        return self.channel.is_connected()

    async def submit(
        self, request: tasks_pb2.SubmitManyRequest, timeout: float
    ) -> tasks_pb2.SubmitManyResponse | None:
        """Returns the response, or None if the request was not executed."""
        pending = self._pending = self._loop.create_future()
        timeout_s = timeout if timeout < FOREVER_S else 0
        self._requests.put(tasks_pb2.SubmitStreamRequest(tasks=request.tasks, timeout_s=timeout_s))
        timer = self._loop.call_later(timeout, self._expire)
        try:
            outcome: _Outcome = await pending
        except asyncio.CancelledError:
            self._cancel()
            raise
        finally:
            timer.cancel()
            self._pending = None
        if isinstance(outcome, CronoqError):
            raise outcome
        return outcome

    def close(self, wait_s: float = 0) -> None:
        """Ends the stream after the request in flight; callable from any thread."""
        self.has_ended = True
        self._requests.put(None)
        if not self.was_ready:
            self._call.cancel()
        self._reader.join(wait_s)

    def _cancel(self) -> None:
        # Or a late response would be taken for that of the next request.
        self.has_ended = True
        self._call.cancel()

    def _expire(self) -> None:
        self._cancel()
        self._settle(DeadlineError("submit: the deadline passed"))

    def _read(self) -> None:
        try:
            for response in self.channel.responses(self._call):
                if self.was_ready:
                    post(self._loop, self._settle, response)
                self.was_ready = True
        finally:
            self.has_ended = True
            self._requests.put(None)  # Ends gRPC's thread that writes.
            post(self._loop, self._ended)

    def _ended(self) -> None:
        if self._pending is not None and not self._pending.done():
            self._settle(self.channel.error_of(self._call))

    def _settle(self, outcome: _Outcome) -> None:
        if self._pending is not None and not self._pending.done():
            self._pending.set_result(outcome)


_streams: weakref.WeakSet[_Stream] = weakref.WeakSet()


def _close_all() -> None:
    with contextlib.suppress(KeyError):
        while True:
            _streams.pop().close(FORK_WAIT_S)


@functools.cache
def _close_before_forks() -> None:
    """With a call open, gRPC holds up every fork for a second.

    Hooks run in reverse order, so this one is registered after gRPC's first channel added its own.
    """
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_close_all, after_in_child=_streams.clear)


class StreamedSubmits:
    """Makes the `SubmitMany` calls of one client on one event loop."""

    def __init__(self) -> None:
        self._stream: _Stream | None = None
        self._calls = 0
        self._counted_since = -math.inf

    async def submit(
        self, channel: Channel, request: tasks_pb2.SubmitManyRequest, timeout: float
    ) -> tasks_pb2.SubmitManyResponse:
        """As `channel.unary(SUBMIT_MANY, …)`."""
        stream, began_at = self._stream, time.monotonic()
        if stream is not None and stream.channel is channel and stream.is_free:
            if (response := await stream.submit(request, timeout)) is not None:
                return response
            timeout -= time.monotonic() - began_at
        response = await channel.unary(SUBMIT_MANY, request, timeout)
        if self._is_frequent(began_at) and self._needs_stream(channel) and not is_patched():
            if self._stream is not None:
                self._stream.close()
            # The tasks are admitted: a closed channel or a lack of threads must not fail them.
            with contextlib.suppress(ValueError, RuntimeError):
                self._stream = _Stream(channel)
        return response

    def _is_frequent(self, now: float) -> bool:
        if now - self._counted_since > USE_FOR_S:
            self._calls, self._counted_since = 0, now
        self._calls += 1
        return self._calls >= OPEN_AFTER_CALLS

    def _needs_stream(self, channel: Channel) -> bool:
        stream = self._stream
        if stream is None or stream.channel is not channel:
            return True
        if stream.was_ready:
            return stream.is_over
        return time.monotonic() - stream.opened_at >= RETRY_AFTER_S
