"""A merged stream ends when one of its shards' streams fails."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import msgspec
import pytest

from cronoq_server._proto.tasks_pb2 import StatusEvents
from cronoq_server.api.shards.merging import CLOCK_MARGIN, MARK, MergedWatch, interleaved
from cronoq_server.engine import ErrorReason, Refusal, Results
from cronoq_server.runtime.cursors import decode_since
from cronoq_server.runtime.refusals import Refused


async def test_a_defect_in_one_watch_reaches_the_reader() -> None:
    """Not only refusals: whatever ends a stream ends the whole."""

    async def broken() -> AsyncGenerator[StatusEvents]:
        yield StatusEvents(cursor=b"a")
        raise ZeroDivisionError

    merged = MergedWatch(b"", 4096, bookmarks=True)
    merged.add(1, broken())
    batches = merged.batches()
    assert (await anext(batches)).cursor
    with pytest.raises(ZeroDivisionError):
        await anext(batches)


async def test_a_watch_without_a_shard_ends_when_that_one_is_back() -> None:
    """What was told before it stays told; the reader hears why, and begins anew."""
    back: asyncio.Future[Refusal] = asyncio.get_running_loop().create_future()

    async def reported() -> AsyncGenerator[StatusEvents]:
        yield StatusEvents(cursor=b"a")
        await asyncio.Event().wait()

    async def returned() -> Refusal:
        return await back

    merged = MergedWatch(b"", 4096, bookmarks=True)
    merged.end_with(returned)
    merged.add(1, reported())
    batches = merged.batches()
    assert (await anext(batches)).cursor
    back.set_result(Refusal(ErrorReason.SHARD_UNAVAILABLE, "it answers again"))
    with pytest.raises(Refused) as caught:
        await anext(batches)
    assert caught.value.refusal.reason is ErrorReason.SHARD_UNAVAILABLE


async def test_a_watch_of_shards_that_can_not_be_asked_begins_all_the_same() -> None:
    """Its reader gets the bookmark that it asked for, with the cursor that it came with."""
    begun = await anext(MergedWatch(b"", 4096, bookmarks=True).batches())
    assert not begun.events
    assert (
        await anext(MergedWatch(begun.cursor, 4096, bookmarks=True).batches())
    ).cursor == begun.cursor


async def test_a_watch_without_shards_keeps_sending_bookmarks(monkeypatch) -> None:
    """A client would take silence for a dead connection."""
    monkeypatch.setattr("cronoq_server.runtime.watch_stream.BOOKMARK_EVERY", 0)
    batches = MergedWatch(b"", 4096, bookmarks=True).batches()
    assert len({(await anext(batches)).cursor for _ in range(3)}) == 1
    await batches.aclose()


async def test_a_shard_without_a_cursor_replays_from_the_start_of_the_watch() -> None:
    """However often the watch was resumed without it."""
    merged = MergedWatch(b"", 4096, bookmarks=True, now=CLOCK_MARGIN + 5)
    assert merged.start(2) == b""
    for later in (1, 2):
        cursor = (await anext(merged.batches())).cursor
        merged = MergedWatch(cursor, 4096, bookmarks=True, now=later * 10 * CLOCK_MARGIN)
        assert decode_since(merged.start(2)) == 5


def test_an_older_cursor_that_lacks_a_shard_is_unknown() -> None:
    """It does not say when its watch began."""
    merged = MergedWatch(MARK + msgspec.msgpack.encode({1: b"a"}), 4096, bookmarks=True)
    assert merged.start(1) == b"a"
    with pytest.raises(Refused) as caught:
        merged.start(2)
    assert caught.value.refusal.reason is ErrorReason.CURSOR_UNKNOWN


async def test_a_defect_in_one_wait_reaches_the_reader() -> None:
    """What the others had to tell before it is told."""

    async def reported() -> AsyncGenerator[Results]:
        yield Results(0, [])

    async def broken() -> AsyncGenerator[Results]:
        yield Results(0, [])
        raise ZeroDivisionError

    heard = []

    async def hear() -> None:
        async for results in interleaved([reported(), broken()]):
            heard.append(results)

    with pytest.raises(ZeroDivisionError):
        await hear()
    assert heard


async def test_events_of_an_older_server_get_a_cursor_that_loses_nothing():
    """It sends one cursor per message; a message that cursors make too large is split."""

    async def older():
        yield StatusEvents(cursor=b"a")
        yield StatusEvents(events=[{"id": 1}, {"id": 2}], cursor=b"b")

    merged = MergedWatch(b"", 20, bookmarks=True)
    merged.add(1, older())
    cursors = [batch.cursor async for batch in merged.batches()]
    assert [MergedWatch(one, 20, bookmarks=True).start(1) for one in cursors] == [b"a", b"a", b"b"]
