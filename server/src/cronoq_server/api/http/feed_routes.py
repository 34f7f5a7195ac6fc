"""The routes of logs and live output: JSON pages, plain text and server-sent events."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from starlette.responses import Response

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Backend
from cronoq_server.api.http import answers, names
from cronoq_server.api.http import feed_shapes as shapes
from cronoq_server.api.http.chunk_events import chunk_events
from cronoq_server.api.http.feed_poller import Pollers, Render
from cronoq_server.api.http.feed_shapes import FeedEntry, LiveQuery, LogQuery
from cronoq_server.api.http.payload import TEXT_TYPE
from cronoq_server.api.http.routes import ID, NOW, Answers, HttpCall, Route
from cronoq_server.api.http.streams import EVENTS, Stream, Write, sse_error
from cronoq_server.api.http.task_routes import named_task
from cronoq_server.api.messages import validators
from cronoq_server.api.services.feeds import POLL_BYTES_MAX
from cronoq_server.engine import Refusal
from cronoq_server.feeds.blocks import NUMBER_MAX
from cronoq_server.runtime.refusals import Refused

KEEPALIVE_S = 15.0
PART_BYTES: Final = 64 * 1024
"""Bytes that are converted in one turn of the event loop."""

PAGE_BYTES: Final = 512 * 1024
RECALLED_MAX: Final = 20
"""Attempts before its position that a resumed event stream checks for lost ends."""

END_ID: Final = "end"
"""The id of the last event. A browser that reconnects with it is told to stop."""

_POSITION: Final = re.compile(r"([0-9]{1,9})-([0-9]{1,19})")
_WEIGHT: Final = re.compile(r";\s*q=([01]?\.[0-9]+|[01])")
_FORMAT_NAMES: Final = {EVENTS: "sse", "application/json": "json", "text/plain": "text"}
"""By media type; of equal weights, the first wins."""


class _Cursor:
    """Reads a feed part by part, as a query asks.

    Attributes:
        request: The next read.
        ended: The task's status, once it has ended and everything was read.
        incomplete: The attempts so far whose last entries may be missing.
        is_done: Whether nothing more can come.
        has_more: Whether the last read found entries.
        may_poll: Whether the last read found chunks, and no backlog.
        size: Bytes read.
    """

    def __init__(self, backend: Backend, task: task_pb2.TaskRef, query: LiveQuery) -> None:
        self.is_log = isinstance(query, LogQuery)
        self.request = tasks_pb2.ReadFeedRequest(
            task=task,
            feed=task_pb2.FEED_LOG if self.is_log else task_pb2.FEED_LIVE,
            attempt=query.attempt,
            last=query.last,
            max_bytes=PART_BYTES,
        )
        self.ended: Any = None
        self.incomplete: set[int] = set()
        self.is_done = self.has_more = self.may_poll = False
        self.size = 0
        self._read_feed = backend[calls.READ_FEED]
        self._only = query.attempt
        self._end: tuple[int, int] | None = None
        levels = list(shapes.LEVELS.values())
        self._hidden = levels[: levels.index(query.level)] if isinstance(query, LogQuery) else []
        self.missed = 0  # dropped entries that no returned entry has reported yet
        self._before_gap = ""

    @property
    def position(self) -> str:
        """The position of the last entry that was read."""
        return f"{self.request.attempt}-{self.request.after}"

    @property
    def resume_position(self) -> str:
        """Where a stream that is cut off goes on: before a gap that it has not reported yet."""
        return self._before_gap if self.missed else self.position

    def seek(self, position: str, field: str) -> None:
        """Goes on after a position."""
        found = _POSITION.fullmatch(position)
        if found is None:
            text = f"must be a position such as 2-17, not {validators.shown(position)}"
            raise validators.invalid(field, text)
        request = self.request
        request.attempt, request.after = max((self._only, 0), (int(found[1]), int(found[2])))
        request.last = 0

    async def recall_incomplete(self) -> None:
        """Adds the attempts that an earlier connection has passed, since it had no `end` event."""
        request = self.request
        attempt = max(request.attempt - RECALLED_MAX, self._only, 1)
        while attempt < request.attempt:
            past = tasks_pb2.ReadFeedRequest(
                task=request.task, feed=request.feed, attempt=attempt, after=NUMBER_MAX, wait_s=0
            )
            past.max_bytes = 1
            try:
                part = await self._read_feed(past)
            except Refused:  # the stream's own read decides whether it can go on
                return
            self.incomplete.update(
                one for one in part.incomplete_attempts if self._only in (0, one)
            )
            attempt = part.attempt if part.count else request.attempt

    async def stop_at_newest(self) -> None:
        """Leaves out later entries, which the handler may write faster than they are read."""
        if not self.has_more:
            return
        tail = tasks_pb2.ReadFeedRequest(
            task=self.request.task, feed=self.request.feed, attempt=self._only, last=1, wait_s=0
        )
        if (part := await self._read_feed(tail)).count:
            self._end = (part.attempt, part.first + part.count - 1)

    def end_with(self, status: int) -> None:
        """Notes that the task has ended and everything was read, unless the status is 0."""
        if status:
            self.ended = names.STATUS_WORDS.get(status)
            self.is_done, self.has_more, self.may_poll = True, False, False

    async def read(self, wait_s: float, limit: int = PART_BYTES) -> list[FeedEntry]:
        """The next entries that the query lets through."""
        request = self.request
        request.wait_s = wait_s
        part = await self._read_feed(request)
        if part.task_id:  # a row that waits in an outbox has only its key
            request.task.id, request.last = part.task_id, 0
        self.incomplete.update(one for one in part.incomplete_attempts if self._only in (0, one))
        self.may_poll = False
        is_at_end = self._end is not None and (request.attempt, request.after) >= self._end
        if not part.count or is_at_end or 0 < self._only < part.attempt:
            self.is_done, self.has_more = bool(part.count), False
            if not part.count:
                self.end_with(part.ended)
            return []
        if self._end is not None and part.attempt == self._end[0]:
            limit = min(limit, max(self._end[1] - part.first + 1, 1))  # one entry reports a gap
        entries = shapes.entries_of(
            part.attempt, part.first, part.entries, limit, is_log=self.is_log
        )
        if not self.is_log and not part.continues:
            entries[0].first = part.attempt != request.attempt or not request.after
        self._before_gap = self.resume_position
        request.attempt, request.after = part.attempt, entries[-1].number
        self.has_more = True
        self.may_poll = not self.is_log and len(part.entries) <= POLL_BYTES_MAX
        if len(entries) == part.count:
            self.end_with(part.ended)
        self.size += len(part.entries)
        self.missed += part.missed
        if self._hidden:
            entries = [entry for entry in entries if entry.level not in self._hidden]
        if entries:
            entries[0].missed, self.missed = self.missed, 0
        return entries


class _Format(NamedTuple):
    """How a stream writes entries (perhaps none), polled chunks, its end, and a refusal."""

    media: str
    entries: Callable[[list[FeedEntry]], bytes]
    chunks: Render
    end: Callable[[str | None, list[int], int], bytes]
    error: Callable[[Refusal, str], bytes]  # with the position reached


def _end_event(status: str | None, incomplete: list[int], missed: int) -> bytes:
    value = f'"{status}"' if status else "null"
    if missed:
        value += f',"missed":{missed}'
    if incomplete:
        value += f',"incomplete_attempts":{incomplete}'
    return f'event: end\nid: {END_ID}\ndata: {{"status":{value}}}\n\n'.encode()


def _end_text(_status: str | None, incomplete: list[int], missed: int) -> bytes:
    gap = b"[%d lines missed]\n" % missed if missed else b""
    return gap + b"".join(b"\n[the end of attempt %d may be missing]\n" % one for one in incomplete)


def _text(entries: list[FeedEntry]) -> bytes:
    texts = [shapes.line_text(one) if one.level else shapes.chunk_text(one) for one in entries]
    return "".join(texts).encode()


_SSE: Final = _Format(
    EVENTS,
    shapes.events,
    chunk_events,
    _end_event,
    lambda refusal, position: sse_error(refusal, "", position),
)
_TEXT: Final = _Format(
    TEXT_TYPE,
    _text,
    lambda parts: [
        _text(shapes.entries_of(attempt, first, raw)) for attempt, first, _, raw in parts
    ],
    _end_text,
    lambda refusal, _: f"\n[cut off: {refusal.message}]\n".encode(),
)


class _FeedStream(Stream):
    """A stream that answers HEAD without waiting for the task."""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "HEAD":
            self._produce = lambda write: write(b"")
        await super().__call__(scope, receive, send)


async def _serve(pollers: Pollers, call: HttpCall) -> Response:
    query, task = call.query(LiveQuery), named_task(call)
    if query.after and query.last:
        raise validators.conflict("after", "last")
    cursor = _Cursor(call.backend, task, query)
    # A browser reconnects with the same URL, so the header is the newer of the two.
    if last_id := call.headers.get("last-event-id"):
        if last_id == END_ID:
            return answers.nothing()
        cursor.seek(last_id, "last-event-id")
    elif query.after:
        cursor.seek(query.after, "after")
    elif query.last and isinstance(query, LogQuery) and query.level != "debug":
        whole = _Cursor(call.backend, task, replace(query, last=0))
        cursor.seek(await _before_last(whole, query.last), "last")
    wanted = query.format or _accepted(call.headers.get("accept", "").lower())
    if wanted == "json":
        if query.follow:
            raise validators.invalid("follow", "needs format=text or format=sse")
        return answers.json(await _page(cursor, query))
    form, follow = (_SSE, True) if wanted == "sse" else (_TEXT, query.follow)
    if last_id and form is _SSE and cursor.is_log:
        await cursor.recall_incomplete()
    first = await cursor.read(0)  # before the headers, so that a refusal has its status
    if not follow:
        await cursor.stop_at_newest()
    elif not cursor.request.task.id:
        first = await cursor.read(0.001)  # an outbox row refuses only reads that wait
    opening = form.entries(first)
    if form is _SSE and query.last and not first and not cursor.is_done:
        # Without an id, a reconnect would apply `last` again. Readers skip events without data.
        opening = b"event: bookmark\nid: %s\ndata: \n\n" % cursor.resume_position.encode()
    return _FeedStream(
        form.media, partial(_stream, call, pollers, cursor, form, opening, follow=follow)
    )


async def _before_last(cursor: _Cursor, count: int) -> str:
    """The position before the last entries that a cursor lets through; they may lie anywhere."""
    positions = deque(["0-0"], count + 1)
    positions.extend(entry.position for entry in await cursor.read(0))
    await cursor.stop_at_newest()
    while cursor.has_more:
        await asyncio.sleep(0)
        positions.extend(entry.position for entry in await cursor.read(0))
    return positions[0]


def _accepted(accept: str) -> str:
    """The named format with the highest weight above 0, or else JSON."""
    best, best_weight = "json", 0.0
    for media, name in _FORMAT_NAMES.items():
        for offer in accept.split(","):
            weight = float(found[1]) if (found := _WEIGHT.search(offer)) else 1.0
            if media in offer and weight > best_weight:
                best, best_weight = name, weight
    return best


async def _page(cursor: _Cursor, query: LiveQuery) -> shapes.FeedPage:
    entries = await cursor.read(query.wait_s, query.limit)
    while cursor.has_more and len(entries) < query.limit and cursor.size < PAGE_BYTES:
        await asyncio.sleep(0)
        entries += await cursor.read(0, query.limit - len(entries))
    return shapes.FeedPage(
        id=str(cursor.request.task.id),
        entries=entries,
        next_after=cursor.position,
        more=cursor.has_more,
        ended=cursor.ended,
        incomplete_attempts=sorted(cursor.incomplete),
        missed=cursor.missed,
    )


async def _stream(
    call: HttpCall,
    pollers: Pollers,
    cursor: _Cursor,
    form: _Format,
    opening: bytes,
    write: Write,
    *,
    follow: bool,
) -> None:
    try:
        with call.authenticator.until_revoked(call.who), pollers.joined(form.chunks) as poller:
            await write(opening)
            while not cursor.is_done and (follow or cursor.has_more):
                await asyncio.sleep(0)  # neither a read from memory nor a write has to yield
                await write(form.entries(await cursor.read(KEEPALIVE_S if follow else 0)))
                if follow and cursor.may_poll:
                    cursor.end_with(await poller.forward(cursor.request, call.try_write))
        last = form.end(cursor.ended, sorted(cursor.incomplete), cursor.missed)
    except Refused as refused:
        last = form.error(_with_position(refused.refusal, cursor), cursor.resume_position)
    await write(last)


def _with_position(refusal: Refusal, cursor: _Cursor) -> Refusal:
    """Says where to resume, instead of words that sound as if the task had not run."""
    cause = refusal.message.removesuffix("; nothing was executed")
    return replace(refusal, message=f"{cause}; read up to {cursor.resume_position}")


def feed_routes(backend: Backend) -> list[Route]:
    """The routes of both feeds, by id and by key."""
    entry = {"position": "1-1", "attempt": 1, "number": 1, "at_unix_ns": NOW, "missed": 0}
    line = entry | {"level": "info", "text": "invoice 42 sent"}
    chunk = entry | {"first": True, "content_type": "application/json", "value": "Hello"}
    page = {"id": ID, "next_after": "1-1", "more": False, "ended": None}
    rows: list[tuple[str, type[LiveQuery], str, object]] = [
        ("tasks/{id}/log", LogQuery, "log of a task", line),
        ("task-by-key/log", shapes.KeyLogQuery, "log of a task by its key", line),
        ("tasks/{id}/live", LiveQuery, "live output of a task", chunk),
        ("task-by-key/live", shapes.KeyLiveQuery, "live output of a task by its key", chunk),
    ]
    pollers = Pollers(backend)
    return [
        Route(
            method="GET",
            path=f"/v1/{path}",
            serve=partial(_serve, pollers),
            name=("read_live_output" if path.endswith("live") else "read_log")
            + ("" if "{id}" in path else "_by_key"),
            summary=f"Read the {what}",
            group="Tasks",
            query=shape,
            headers={"Last-Event-ID": "The id of the last event that was read: resume after it."},
            answers={
                200: Answers(
                    shape=shapes.FeedPage,
                    text="One page; or plain text; or server-sent events, one per entry with its "
                    "position as id, and last `end` with the task's status or `error` with the id "
                    "to resume from. With `last`, a `bookmark` without data may come first.",
                    example=page | {"entries": [example]},
                ),
                204: Answers(text="`Last-Event-ID` is that of the `end` event."),
            },
            refusals=(404,),
            mirrors=(calls.READ_FEED, calls.POLL_LIVE)
            if path.endswith("live")
            else (calls.READ_FEED,),
        )
        for path, shape, what, example in rows
    ]
