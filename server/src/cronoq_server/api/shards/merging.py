"""Merges several shards' result and event streams, with one cursor over all shards.

A merged watch ends when any of its streams ends, or when a shard that was missing at its start
returns, so that it is not mistaken for complete; it is resumed from its cursor, which holds one
cursor for each shard, and the time at which the watch began. A shard that has not given a cursor
yet replays its ends from that time on.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Final, TypeAlias

import msgspec

from cronoq_server._proto import tasks_pb2
from cronoq_server.engine import SECOND, Instant, Refusal
from cronoq_server.runtime import cursors, watch_stream
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.refusals import CURSOR_UNKNOWN, Refused

AHEAD: Final = 4
"""Batches that one shard's stream may be ahead of the reader."""

MARK: Final = b"S"
"""First byte of cursors over several shards; those of one shard begin otherwise."""

ANY_OTHER: Final = 0
"""In place of a shard's number: the cursor for all shards that have none of their own."""

CLOCK_MARGIN: Final = 60 * SECOND
"""A replay begins this much before the watch did, since the shard's clock may be behind."""

_Part: TypeAlias = AsyncGenerator[tuple[int, tasks_pb2.StatusEvents] | None]
"""One shard's batches with its number; None = its stream has ended."""


class MergedWatch:
    """The watches of several shards as one: add them, then read `batches`."""

    def __init__(self, cursor: bytes, bytes_max: int, *, bookmarks: bool, now: Instant = 0) -> None:
        """Begins after a cursor that an earlier merged watch gave; empty = `now`.

        Raises:
            Refused: It is no cursor over several shards.
        """
        self._is_new = not cursor
        self._cursors = _read(cursor)
        if self._is_new:
            self._cursors[ANY_OTHER] = cursors.encode_since(now - CLOCK_MARGIN)
        self._bytes_max = bytes_max
        self._bookmarks = bookmarks
        self._numbers: set[int] = set()
        self._parts: list[_Part] = []

    def start(self, number: int) -> bytes:
        """Where a shard's watch begins; empty = now.

        Raises:
            Refused: The cursor is an older server's, and lacks this shard.
        """
        if self._is_new:
            return b""
        if cursor := self._cursors.get(number) or self._cursors.get(ANY_OTHER):
            return cursor
        raise Refused(CURSOR_UNKNOWN)

    def add(self, number: int, stream: AsyncIterator[tasks_pb2.StatusEvents]) -> None:
        """Adds a shard's watch; the caller closes it after `batches`."""

        async def part() -> _Part:
            async for batch in stream:
                yield number, batch
            yield None

        self._numbers.add(number)
        self._parts.append(part())

    def end_with(self, refusal: Callable[[], Awaitable[Refusal]]) -> None:
        """Makes the watch end with a refusal once there is one."""

        async def part() -> _Part:
            raise Refused(await refusal())
            yield  # type: ignore[unreachable]  # makes this a generator

        self._parts.append(part())

    async def batches(self) -> AsyncGenerator[tasks_pb2.StatusEvents]:
        """The events of all shards, and bookmarks.

        With bookmarks each shard begins with one. Nothing is sent before all have, since a cursor
        that lacks a shard would lose its events.

        Raises:
            Refused: One of the shards ended its stream.
        """
        if self._bookmarks and not self._numbers:
            yield tasks_pb2.StatusEvents(cursor=_write(self._cursors))
            self._parts.append(self._own_bookmarks())
        if not self._parts:
            await asyncio.Event().wait()  # an end would only make the client reconnect
        awaited = set(self._numbers) if self._bookmarks else set()
        held: deque[tuple[int, tasks_pb2.StatusEvents]] = deque()
        async with aclosing(interleaved(self._parts)) as parts:
            async for part in parts:
                if part is None:
                    return
                number, batch = part
                if number in awaited:
                    awaited.remove(number)
                    self._cursors[number] = batch.cursor
                held.append(part)
                while held and not awaited:
                    for message in self._with_cursors(*held.popleft()):
                        yield message

    async def _own_bookmarks(self) -> _Part:
        """Stands in for the shards' bookmarks; a client takes silence for a dead connection."""
        while True:
            await asyncio.sleep(watch_stream.BOOKMARK_EVERY / SECOND)
            yield ANY_OTHER, tasks_pb2.StatusEvents(cursor=self._cursors.get(ANY_OTHER, b""))

    def _with_cursors(
        self, number: int, batch: tasks_pb2.StatusEvents
    ) -> list[tasks_pb2.StatusEvents]:
        """A shard's batch with cursors over all shards; split if these make it too large."""
        if not self._bookmarks:
            return [batch]
        for event in batch.events[:-1]:
            # Older servers send only the batch's cursor; the one before it loses nothing.
            self._cursors[number] = event.cursor or self._cursors[number]
            event.cursor = _write(self._cursors)
        self._cursors[number] = batch.cursor
        batch.cursor = _write(self._cursors)
        if batch.events:
            batch.events[-1].cursor = batch.cursor
        if batch.ByteSize() <= self._bytes_max:
            return [batch]
        return [tasks_pb2.StatusEvents(events=[one], cursor=one.cursor) for one in batch.events]


async def interleaved[T](
    streams: Sequence[AsyncGenerator[T]], extras: Sequence[AsyncGenerator[T]] = ()
) -> AsyncGenerator[T]:
    """The items of several streams as they come, until all have ended or one raises.

    `extras` are read too, but are cancelled once `streams` have ended.
    """
    queue: asyncio.Queue[tuple[T] | Exception | None] = asyncio.Queue(AHEAD)

    async def pump(stream: AsyncGenerator[T]) -> None:
        try:
            async with aclosing(stream):
                async for one in stream:
                    await queue.put((one,))
        except Exception as error:  # noqa: BLE001 - raised again, where the reader waits for it
            await queue.put(error)
        if stream not in extras:
            await queue.put(None)

    pumps = [asyncio.create_task(pump(stream)) for stream in (*streams, *extras)]
    try:
        left = len(streams)
        while left:
            found = await queue.get()
            if found is None:
                left -= 1
            elif isinstance(found, Exception):
                raise found
            else:
                yield found[0]
    finally:
        await cancel_and_wait(*pumps)


def as_merged(cursor: bytes, number: int) -> bytes:
    """The cursor of a watch of one shard, in merged form; older servers gave the shard's own."""
    return cursor if not cursor or cursor.startswith(MARK) else _write({number: cursor})


def _write(by_shard: dict[int, bytes]) -> bytes:
    return MARK + msgspec.msgpack.encode(by_shard)


def _read(cursor: bytes) -> dict[int, bytes]:
    if not cursor:
        return {}
    if cursor[:1] != MARK:
        raise Refused(CURSOR_UNKNOWN)
    try:
        return msgspec.msgpack.decode(cursor[1:], type=dict[int, bytes])
    except msgspec.MsgspecError as error:
        raise Refused(CURSOR_UNKNOWN) from error
