"""`PollLive`, and the followers and HTTP streams that share it."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest

import cronoq
from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.http import chunk_events, feed_poller, feed_shapes
from cronoq_server.api.http.connection import Connection
from cronoq_server.api.services import feeds as feed_calls
from cronoq_server.feeds import throttle
from cronoq_server.feeds.memory import Memory
from cronoq_server.runtime.refusals import TOO_MANY, Refused
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.feeds.test_reading import refusal
from tests.feeds.writer import LIVE, block, poll, read, running
from tests.sharding.conftest import sharded


@pytest.fixture
def reads(monkeypatch):
    """The `after` of each `ReadFeed` that found the server."""
    afters, read_feed = [], feed_calls.FeedCalls.read_feed

    def counted(self, request):
        afters.append(request.after)
        return read_feed(self, request)

    monkeypatch.setattr(feed_calls.FeedCalls, "read_feed", counted)
    return afters


async def followed(edge, pool="default"):
    """A running task whose first chunk has been read, and its worker."""
    task, writer = await running(edge, pool)
    await writer.send(block(task, LIVE, 1, "a"))
    await read(edge, task, LIVE)
    return task, writer


async def test_a_poll_continues_output_and_declines_everything_else(edge, monkeypatch):
    """Each position is answered on its own."""
    task, writer = await followed(edge)
    await writer.send(block(task, LIVE, 2, "bc"), block(task, LIVE, 4, "d"))
    positions = [(task + 1, 1, 1), *((task, 1, after) for after in (1, 2, 3, 4, 2**64 - 1))]
    assert await poll(edge, positions) == [None, "bcd", "cd", "d", "", ""]
    await writer.send(block(task, LIVE, 6, "f"))
    assert await poll(edge, [(task, 1, 3), (task, 1, 4), (task, 1, 5)]) == [None, None, "f"]
    await writer.send(block(task, LIVE, 7, ["x" * 20_000]))
    assert await poll(edge, [(task, 1, 6), (task, 1, 7)]) == [None, ""]
    await writer.retry()
    await writer.send(block(task, LIVE, 1, "a", attempt=2))
    assert await poll(edge, [(task, 1, 7)]) == [None]
    await read(edge, task, LIVE, attempt=1, after=7)
    assert await poll(edge, [(task, 1, 7), (task, 2, 1)]) == [None, ""]
    monkeypatch.setattr(feed_calls, "POLL_IDLE_S", -1)
    assert await poll(edge, [(task, 2, 1)]) == [None]


async def test_the_end_comes_with_the_last_chunks(edge):
    """In a poll and in a read, but never ahead of chunks that are still to be read."""
    task, writer = await followed(edge)
    await writer.send(block(task, LIVE, 2, "b"), block(task, LIVE, 4, "d"))
    await writer.complete()
    assert (await read(edge, task, LIVE, attempt=1, after=4)).ended
    assert await poll(edge, [(task, 1, after) for after in (1, 3, 4)]) == [None, "d.", "."]
    parts = [await read(edge, task, LIVE, attempt=1, after=after) for after in (0, 2)]
    assert [(part.count, bool(part.ended)) for part in parts] == [(2, False), (1, True)]


async def test_a_follower_of_a_redriven_task_is_not_told_of_its_earlier_end(edge):
    """Polls remember an end for a while."""
    task, _ = await followed(edge)
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task={"id": task}))
    assert (await read(edge, task, LIVE, attempt=1, after=1)).ended
    await edge.tasks.Retry(tasks_pb2.RetryRequest(task={"id": task}))
    assert not (await read(edge, task, LIVE)).ended
    assert await poll(edge, [(task, 1, 1)]) == [""]


async def test_a_refused_wait_is_not_passed_on_to_later_readers(edge, monkeypatch):
    """The wait for the task's end is refused at the moment when a chunk becomes readable."""
    task, writer = await running(edge)
    await writer.send(block(task, LIVE, 1, "a"))
    with monkeypatch.context() as busy:

        def refuse_once(*_, **__):
            busy.undo()
            raise Refused(TOO_MANY)

        busy.setattr(Memory, "read", lambda *_: None)
        busy.setattr(EngineClient, "results", refuse_once)
        assert (await read(edge, task, LIVE)).count == 1
    assert (await read(edge, task, LIVE, attempt=1, after=1, wait_s=0)).count == 0


async def test_malformed_polls_are_refused(edge):
    """Too many positions, and columns of different lengths."""
    assert await refusal(poll(edge, [(1, 1, 1)] * 1001)) == "invalid_field"
    uneven = tasks_pb2.PollLiveRequest(task_ids=[1])
    assert await refusal(edge.tasks.PollLive(uneven)) == "invalid_field"


async def test_a_poll_reaches_every_shard_and_its_answer_is_bounded():
    """What does not fit is left for the next poll."""
    async with sharded() as cluster:
        edge, positions = cluster.edges["cpu"], []
        for shard, pool in (("web", "site"), ("cpu", "default")):
            task, writer = await followed(cluster.edges[shard], pool)
            await writer.send(block(task, LIVE, 2, [shard * 5000]))
            positions.append((task, 1, 1))
        web, cpu = "web" * 5000, "cpu" * 5000
        unknown = [(2**64 - 1, 1, 1), (positions[0][0] + 1, 1, 1)]
        assert await poll(edge, unknown + positions) == [None, None, web, cpu]
        assert await poll(edge, positions * 50) == ([web, cpu] * 50)[:69] + [""] * 31
        assert await poll(edge, positions[1:] * 100) == [cpu] * 69 + [""] * 31
        await writer.complete()
        await read(edge, task, LIVE, attempt=1, after=2)
        assert await poll(edge, positions * 50) == ([web, f"{cpu}."] * 50)[:69] + [""] * 31
        assert await poll(edge, positions[1:] * 100) == [f"{cpu}."] * 69 + [""] * 31


async def sdk_chunks(client, task):
    """What `follow` yields."""
    async for chunk in client.follow(task, bytes):
        yield chunk.position, chunk.value.decode(), chunk.missed, chunk.first


async def event_chunks(web, task):
    """What an event stream carries."""
    async with web.stream("GET", f"/v1/tasks/{task}/live?format=sse") as answer:
        async for line in answer.aiter_lines():
            if line.startswith('data: {"position"'):
                chunk = json.loads(line.removeprefix("data: "))
                yield chunk["position"], chunk["text"], chunk["missed"], chunk["first"]


@pytest.mark.parametrize("chunks_of", [sdk_chunks, event_chunks])
async def test_many_readers_share_polls_through_a_gap_a_retry_and_the_end(reads, chunks_of):
    """Consecutive chunks and the end need no `ReadFeed`, and a reader may leave at any time."""
    async with serving() as edge, AsyncExitStack() as stack:
        way = cronoq.Client(edge.server.address) if chunks_of is sdk_chunks else browsing(edge)
        source = await stack.enter_async_context(way)
        task, writer = await followed(edge)
        readers = [chunks_of(source, task) for _ in range(10)]

        async def each_gets(*blocks):
            waiting = asyncio.gather(*(anext(reader, None) for reader in readers))
            await (writer.send(*blocks) if blocks else asyncio.sleep(0))
            (same,) = set(await waiting)
            return same

        assert await each_gets() == ("1-1", "a", 0, True)
        assert await each_gets(block(task, LIVE, 2, "b")) == ("1-2", "b", 0, False)
        leaving = asyncio.ensure_future(anext(readers.pop()))
        await asyncio.sleep(0)
        leaving.cancel()
        await asyncio.wait([leaving])
        assert await each_gets(block(task, LIVE, 3, "c")) == ("1-3", "c", 0, False)
        assert await each_gets(block(task, LIVE, 4, "d")) == ("1-4", "d", 0, False)
        assert max(reads) < 2
        assert await each_gets(block(task, LIVE, 7, "g")) == ("1-7", "g", 2, False)
        await writer.retry()
        assert await each_gets(block(task, LIVE, 1, "x", attempt=2)) == ("2-1", "x", 0, True)
        # An SDK reads once more after a new attempt's first part, since others may follow.
        assert await each_gets(block(task, LIVE, 2, "y", attempt=2)) == ("2-2", "y", 0, False)
        reads.clear()
        await writer.send(block(task, LIVE, 3, "z", attempt=2))
        await writer.complete()
        assert await each_gets() == ("2-3", "z", 0, False)
        assert await each_gets() is None
        assert not reads


async def test_a_polled_stream_survives_an_empty_chunk_and_a_full_socket(edge, web, monkeypatch):
    """The first must not end the body; with the second, the stream's own task waits and writes."""
    writes, try_write = asyncio.Queue(), Connection.try_write

    def observed(connection, content):
        written = try_write(connection, content)
        writes.put_nowait((connection, written))
        return written

    monkeypatch.setattr(Connection, "try_write", observed)
    monkeypatch.setattr(feed_poller, "STREAMS_MIN", 1)
    task, writer = await running(edge)
    async with web.stream("GET", f"/v1/tasks/{task}/live?format=text&follow=true") as answer:
        pieces = answer.aiter_text()
        await writer.send(block(task, LIVE, 1, "a"))
        assert await anext(pieces) == "a"
        await writer.send(block(task, LIVE, 2, [""]))
        connection, _ = await writes.get()
        connection.pause_writing()
        await writer.send(block(task, LIVE, 3, "b"))
        assert await writes.get() == (connection, False)
        connection.resume_writing()
        await writer.complete()
        assert [piece async for piece in pieces] == ["b"]


@pytest.mark.parametrize(
    "fields",
    [
        *({"content": one} for one in ('"grüße\\n"'.encode(), b' {"a": [1]} ', b"[1,\n\n2]")),
        *({"content": one} for one in (b"[\r]", b'1,"missed":5', b'"\xff"', b"")),
        {"content_type": "text/plain"},
        {"at_unix_ns": -1},
    ],
)
def test_polled_chunks_make_the_same_events(fields):
    """Also where the content is not the JSON that it claims to be."""
    parts = [part_of(1, 1, {}), part_of(2, 9, {}, fields), part_of(3, 4, {"content": b"2"})]
    assert chunk_events.chunk_events(parts) == one_by_one(parts)


def test_plain_chunks_are_formatted_in_columns(monkeypatch):
    """The fallback gives the same events, so only its absence shows this."""
    parts = [part_of(n, 10 * n, *({"content": b"%d" % i} for i in range(n))) for n in (1, 30, 2)]
    monkeypatch.delattr(chunk_events, "entries_of")
    assert chunk_events.chunk_events(parts) == one_by_one(parts)


def test_no_stream_gets_a_chunk_of_its_neighbour():
    """One chunk lacks its content and another has two, so that the total is right."""
    twice = part_of(1, 1, {})[3][2:] + task_pb2.FeedEntry(content=b"7").SerializeToString()
    parts = [part_of(1, 1, {"content": b""}), part_of(1, 1, {"content": b'"secret"'})]
    parts.append((1, 1, 1, bytes([10, len(twice)]) + twice))
    assert chunk_events.chunk_events(parts) == one_by_one(parts)


def part_of(attempt, first, *changes):
    """Polled chunks of plain JSON, each with some fields changed."""
    plain = {"at_unix_ns": 5, "content": b"1", "content_type": "application/json"}
    entries = task_pb2.FeedEntries(entries=[plain | fields for fields in changes])
    return attempt, first, len(changes), entries.SerializeToString()


def one_by_one(parts):
    """The events of a stream that does not poll."""
    return [feed_shapes.events(feed_shapes.entries_of(*part[:2], part[3])) for part in parts]


async def test_slices_cover_everything_and_let_others_run():
    """The loop has a turn after each."""
    seen = []
    async for some in throttle.slices(5, 2):
        seen += "abcde"[some]
        asyncio.get_running_loop().call_soon(seen.append, "-")
    assert "".join(seen) == "ab-cd-e"
