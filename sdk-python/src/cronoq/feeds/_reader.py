"""Reads a task's log or live output by long polling, from the position of the last entry."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, closing
from datetime import datetime
from typing import Any

import msgspec

from cronoq._cancelled_reads import CancelledRead, Requests, or_cancelled
from cronoq._proto import task_pb2, tasks_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError, DeadlineError, ErrorReason, InvalidFieldError
from cronoq.options import FOREVER_S, seconds
from cronoq.spec import Target
from cronoq.transport._calls import BackoffSeries, Caller
from cronoq.transport._connection import Method, is_unavailable
from cronoq.transport._convert import fill_ref, instant_of

from ._poller import Part, Poller, following

READ_FEED = Method("Tasks", "ReadFeed", tasks_pb2.FeedPart)

WAIT_S = 25.0
"""How long one read waits; below the idle timeouts of common proxies."""

MARGIN_S = 15.0
DOUBLING_BELOW_S = 300.0
LEVELS = {1: "debug", 2: "info", 3: "warning", 4: "error"}

_POSITION = re.compile(r"([0-9]{1,9})-([0-9]{1,19})")

log = SafeLogger("cronoq.client")


class _Entry(msgspec.Struct, frozen=True):
    position: str
    attempt: int
    number: int
    at: datetime
    missed: int


class LogLine(_Entry, frozen=True):
    """One line of an attempt's log.

    Attributes:
        position: Such as `2-17`; pass it as `after` to go on from here.
        attempt: The attempt that wrote it.
        number: Its number in that attempt's log, from 1.
        at: When it was written, by the worker's clock.
        missed: How many lines just before it were dropped.
        level: `debug`, `info`, `warning` or `error`.
        text: May have several lines.
    """

    level: str
    text: str


class Chunk(_Entry, frozen=True):
    """One piece of an attempt's live output; positioned like a `LogLine`.

    Attributes:
        missed: How many chunks just before it were dropped.
        first: The output starts again here: discard earlier chunks.
        value: What the handler emitted, decoded.
    """

    first: bool
    value: Any


async def read_logs(
    caller: Caller, target: Target, *, follow: bool, after: str, attempt: int, last: int
) -> AsyncIterator[LogLine | CancelledRead]:
    """See `Client.logs`."""
    request = _request(target, task_pb2.FEED_LOG, after, attempt, last)
    async with aclosing(_parts(caller, request, attempt, follow=follow)) as parts:
        async for part in parts:
            if isinstance(part, CancelledRead):
                yield part
                continue
            of, missed = part.attempt, part.missed
            for number, entry in _numbered(part):
                at, text = instant_of(entry.at_unix_ns), entry.content.decode(errors="replace")
                level = LEVELS.get(entry.level, "info")
                yield LogLine(f"{of}-{number}", of, number, at, missed, level, text)
                missed = 0


async def read_chunks(
    caller: Caller,
    target: Target,
    as_type: Any,
    after: str = "",
    *,
    follow: bool = True,
    attempt: int = 0,
    last: int = 0,
) -> AsyncIterator[Chunk | CancelledRead]:
    """See `Client.follow`."""
    request = _request(target, task_pb2.FEED_LIVE, after, attempt, last)
    decode = caller.options.codec.decode
    with following(caller) as poller:
        parts = _parts(caller, request, attempt, poller if follow else None, follow=follow)
        async with aclosing(parts):
            async for part in parts:
                if isinstance(part, CancelledRead):
                    yield part
                    continue
                of, missed, first = part.attempt, part.missed, part.restarts
                for number, entry in _numbered(part):
                    at = instant_of(entry.at_unix_ns)
                    value = decode(entry.content, entry.content_type, as_type)
                    yield Chunk(f"{of}-{number}", of, number, at, missed, first, value)
                    missed, first = 0, False


def _request(
    target: Target, feed: task_pb2.Feed.ValueType, after: str, attempt: int, last: int
) -> tasks_pb2.ReadFeedRequest:
    found = _POSITION.fullmatch(after or "0-0")
    if found is None:
        raise InvalidFieldError(f"after: must be a position such as 2-17, not {after!r}")
    if after and last:
        raise InvalidFieldError("after: can't be combined with last")
    for name, value in (("attempt", attempt), ("last", last)):
        if not 0 <= value < 1 << 32:
            raise InvalidFieldError(f"{name}: must be from 0 to {(1 << 32) - 1}, not {value}")
    request = tasks_pb2.ReadFeedRequest(feed=feed, last=last)
    request.attempt, request.after = max((attempt, 0), (int(found[1]), int(found[2])))
    fill_ref(request.task, target)
    return request


def _numbered(part: Part) -> Iterator[tuple[int, task_pb2.FeedEntry]]:
    entries = task_pb2.FeedEntries.FromString(part.entries).entries[:]  # a list iterates faster
    return enumerate(entries[: part.count], part.first)


async def _parts(
    caller: Caller,
    request: tasks_pb2.ReadFeedRequest,
    only_attempt: int,
    poller: Poller | None = None,
    *,
    follow: bool,
) -> AsyncGenerator[Part | CancelledRead]:
    """Each part that has entries, and perhaps an empty one at the end."""
    end: tuple[int, int] | None = None
    with closing(Requests()) as requests:
        while True:
            read = await requests.run(_wait_for_part if follow else _read_part, caller, request)
            if isinstance(read, CancelledRead):
                yield read
                continue
            task_id = request.task.id = read.task_id
            request.last = 0
            for number in read.incomplete_attempts:
                if only_attempt in (0, number):
                    what = "log" if request.feed == task_pb2.FEED_LOG else "live output"
                    warning = f"the end of attempt {number}'s {what} may be missing"
                    log.warning("task %d: %s", task_id, warning, extra={"warning": warning})
            if not read.count:
                if read.ended or not follow:
                    return
                continue
            attempt = read.attempt
            if 0 < only_attempt < attempt:
                return
            if not (follow or end or read.ended):
                while isinstance(
                    found := await requests.run(_find_end, caller, request, only_attempt),
                    CancelledRead,
                ):
                    yield found
                end = found
            if end and (request.attempt, request.after) >= end:
                return
            count = read.count
            if end and attempt == end[0]:
                count = min(count, max(end[1] - read.first + 1, 1))  # one entry reports a gap
            restarts = not read.continues and (attempt != request.attempt or not request.after)
            is_last = bool(read.ended)
            part = Part(attempt, read.first, count, read.entries, is_last, read.missed, restarts)
            yield part
            has_moved = 0 < request.attempt < attempt
            while (
                poller
                and not has_moved  # Each later attempt would cost a polling interval.
                and not part.is_last
                and (polled := await or_cancelled(poller.next(task_id, part)))
            ):
                if isinstance(polled, CancelledRead):
                    yield polled
                    break  # The reader's timeout may be shorter than the polling interval.
                part = polled
                yield part
            if part.is_last:
                return
            request.attempt, request.after = attempt, part.first + part.count - 1


async def _find_end(
    caller: Caller, request: tasks_pb2.ReadFeedRequest, attempt: int
) -> tuple[int, int] | None:
    """The newest position. A reader that is slower than the handler never gets an empty part."""
    tail = tasks_pb2.ReadFeedRequest(task=request.task, feed=request.feed, attempt=attempt, last=1)
    part = await _read_part(caller, tail)
    return (part.attempt, part.first + part.count - 1) if part.count else None


async def _read_part(caller: Caller, request: tasks_pb2.ReadFeedRequest) -> tasks_pb2.FeedPart:
    request.wait_s = 0
    ends_at = asyncio.get_running_loop().time() + min(seconds(caller.options.deadline), FOREVER_S)
    return await caller.call(READ_FEED, request, idempotent=True, ends_at=ends_at)


async def _wait_for_part(caller: Caller, request: tasks_pb2.ReadFeedRequest) -> tasks_pb2.FeedPart:
    request.wait_s = WAIT_S
    backoff = BackoffSeries(caller.options)
    timeout_s = WAIT_S + MARGIN_S
    while True:
        try:
            return await caller.connection.channel().unary(READ_FEED, request, timeout_s)
        except CronoqError as error:
            # Parts that share a slow link would time out together again.
            if isinstance(error, DeadlineError) and timeout_s < DOUBLING_BELOW_S:
                timeout_s *= 2
            is_busy = error.reason == ErrorReason.TOO_MANY_REQUESTS
            if not (is_unavailable(error) or is_busy or isinstance(error, DeadlineError)):
                raise
            await asyncio.sleep(backoff.next_delay(error))
