"""Resumes a watch after a disconnect, from the cursor of the last event or bookmark."""

from __future__ import annotations

import asyncio
import copy
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

from cronoq._cancelled_reads import CancelledRead, or_cancelled
from cronoq._proto import tasks_pb2
from cronoq.errors import CronoqError, UnsupportedError, WatchTooSlowError
from cronoq.transport._calls import WATCH, WATCH_BATCHES, BackoffSeries, Caller
from cronoq.transport._connection import is_unavailable
from cronoq.transport._convert import read_event
from cronoq.views import StatusEvent

# RR-26: an idle watch gets a bookmark every 10 seconds.
SILENCE_TIMEOUT_S = 30.0


class _Watch:
    """Keeps the cursor outside the request: a message frees replaced values only with itself."""

    def __init__(self, first: tasks_pb2.WatchRequest) -> None:
        self.cursor = first.after_cursor
        self._first = first

    def request(self) -> tasks_pb2.WatchRequest:
        resumed = copy.deepcopy(self._first)
        resumed.after_cursor = self.cursor
        return resumed


async def watch_events(
    caller: Caller, request: tasks_pb2.WatchRequest
) -> AsyncIterator[StatusEvent | CancelledRead]:
    """Yields events forever, over as many streams as it takes.

    Raises:
        CronoqError: The watch was refused, or cannot go on.
    """
    watch, backoff = _Watch(request), BackoffSeries(caller.options)
    has_batches, timeout_s = True, SILENCE_TIMEOUT_S
    began, began_unix_ns = time.monotonic(), time.time_ns()
    while True:
        last_error: CronoqError | None = None
        cursor = watch.cursor
        try:
            async with aclosing(
                _read_batches(caller, watch, timeout_s)
                if has_batches
                else _read_singles(caller, watch)
            ) as events:
                async for event in events:
                    if isinstance(event, StatusEvent):
                        backoff.reset()
                    yield event
        except TimeoutError:
            timeout_s *= 2  # A long replay from the store is silent too.
        except UnsupportedError:
            if not has_batches:
                raise
            has_batches = False
            continue
        except CronoqError as error:
            # Too slow: the stream is gone, but the cursor says where this reader stands.
            is_resumable = isinstance(error, WatchTooSlowError) and bool(watch.cursor)
            if not is_unavailable(error) and not is_resumable:
                raise
            last_error = error
        if watch.cursor != cursor:
            timeout_s = SILENCE_TIMEOUT_S
        # A stream that ends without an error ends for its server's reasons: go on likewise.
        retry_at = time.monotonic() + backoff.next_delay(last_error)
        while cancelled := await or_cancelled(asyncio.sleep(retry_at - time.monotonic())):
            yield cancelled
        request.age_ms = 0 if watch.cursor else math.ceil((time.monotonic() - began) * 1000)
        request.first_try_unix_ns = began_unix_ns


async def _read_batches(
    caller: Caller, watch: _Watch, timeout_s: float
) -> AsyncGenerator[StatusEvent | CancelledRead]:
    stream = caller.connection.channel().stream(WATCH_BATCHES, watch.request(), None)
    messages = stream.messages(timeout_s)
    try:
        async for message in messages:
            if isinstance(message, CancelledRead):
                yield message
                continue
            for number, item in enumerate(message.events, start=1):
                if not item.cursor:
                    # Older servers send one cursor per message, which lies after its last event.
                    is_last = number == len(message.events)
                    item.cursor = (is_last and message.cursor) or watch.cursor
                event = read_event(item)
                yield event
                # Moved only after the reader took the event: a break resumes before it.
                if event.cursor:
                    watch.cursor = event.cursor
            if message.cursor:
                watch.cursor = message.cursor
    finally:
        stream.cancel()
        await messages.aclose()


async def _read_singles(
    caller: Caller, watch: _Watch
) -> AsyncGenerator[StatusEvent | CancelledRead]:
    stream: Any = caller.connection.channel().stream(WATCH, watch.request(), None)
    messages = stream.messages()
    try:
        async for item in messages:
            if isinstance(item, CancelledRead):
                yield item
                continue
            if item.id:  # Otherwise it is only a bookmark.
                yield read_event(item)
            if item.cursor:
                watch.cursor = item.cursor
    finally:
        stream.cancel()
        await messages.aclose()
