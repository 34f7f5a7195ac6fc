"""Intake and `ReadFeed` over the wire."""

import asyncio
from contextlib import ExitStack

import grpc
import pytest

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.services import feeds as feed_calls
from cronoq_server.config import FeedsConfig
from cronoq_server.feeds.readers import Readers
from tests.api.conftest import WireWorker, reason_of, serving
from tests.api.web import browsing
from tests.feeds.writer import LIVE, LOG, Writer, block, poll, read, read_all, running, texts
from tests.sharding.conftest import sharded

TWO_POOLS = "[[pools]]\nname = 'default'\n[[pools]]\nname = 'other'\n"


async def refusal(call):
    """The reason for which a call is refused."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return reason_of(caught.value)[0].lower()


async def readers_wait(edge, count):
    """Returns once so many reads wait."""
    while edge.server.api.feeds.metrics()["feed_readers"] != count:  # noqa: ASYNC110
        await asyncio.sleep(0)


async def test_a_thousand_readers_wake_for_a_chunk_and_share_one_wait_for_the_end(edge):
    """Early and late readers get the same."""
    task, writer = await running(edge)
    early = [read(edge, task, LIVE) for _ in range(500)]
    await readers_wait(edge, 500)
    ahead = [read(edge, task, LIVE, attempt=1, after=2) for _ in range(500)]
    await readers_wait(edge, 1000)
    assert edge.server.api.engine.limiter.inside("waiters") == 1001
    await writer.send(block(task, LIVE, 1, "ab"))
    assert [texts(part) for part in await asyncio.gather(*early)] == [["a", "b"]] * 500
    await writer.complete()
    ends = {(part.count, part.ended) for part in await asyncio.gather(*ahead)}
    assert ends == {(0, task_pb2.TASK_STATUS_SUCCEEDED)}
    assert await read_all(edge, task, LIVE) == ["a", "b"]  # a late reader
    assert await read_all(edge, task, LOG) == []


async def test_many_readers_are_woken_over_many_turns_of_the_loop():
    """The engine gets its turns in between."""
    readers = Readers()
    with ExitStack() as stack:
        events = [stack.enter_context(readers.subscribed(LIVE, (n, "p"))) for n in range(500)]
        for number in range(500):
            readers.wake(LIVE, [(number, "p")])
        await events[0].wait()
        assert not events[-1].is_set()
        await events[-1].wait()


async def test_the_wait_for_the_end_is_renewed(edge, monkeypatch):
    """A read may wait longer than the engine is asked to."""
    monkeypatch.setattr(feed_calls, "END_WAIT", 1_000_000)
    task, writer = await running(edge)
    waiting = read(edge, task, LOG)
    assert await read(edge, task, LOG, wait_s=0.05) == tasks_pb2.FeedPart(task_id=task)
    await writer.complete()
    assert (await waiting).ended


async def test_a_reader_hears_that_the_server_stops(edge):
    """The status is one that clients retry."""
    waiting = read(edge, await edge.submit(), LIVE)
    await readers_wait(edge, 1)
    edge.server.stop()
    assert await waiting.code() is grpc.StatusCode.UNAVAILABLE


async def test_malformed_blocks_are_missed_and_the_stream_goes_on(edge):
    """Readers see them as a gap."""
    task, writer = await running(edge)
    miscounted, garbled = block(task, LOG, 1, "ab"), block(task, LOG, 2, "c")
    miscounted.count, garbled.entries = 1, b"\xff"
    huge, far = block(task, LOG, 3, ["x" * 200_000]), block(task, LOG, (1 << 64) - 1, "x")
    await writer.send(miscounted, garbled, huge, far, block(task, LOG, 4, "d"))
    assert await read_all(edge, task) == [3, "d"]
    torn = block(task, LOG, 5, "ef")
    torn.entries = torn.entries[:-1]
    await writer.send(torn, block(task, LOG, 7, "g"))
    assert await read_all(edge, task) == [3, "d", 2, "g"]


async def test_a_worker_cannot_write_for_another_pool():
    """Its lines neither appear nor displace the real ones."""
    async with serving(TWO_POOLS) as edge:
        task, writer = await running(edge)
        await Writer(await edge.worker(pool="other")).send(block(task, LOG, 1, "xy"))
        await writer.send(block(task, LOG, 1, "a"))
        assert await read_all(edge, task) == ["a"]


async def test_feeds_of_a_deleted_task_are_unknown(edge):
    """Also if a reader had been waiting for it."""
    task, writer = await running(edge)
    await read(edge, task, LIVE, wait_s=0.01)
    await writer.send(block(task, LOG, 1, "a"), block(task, LIVE, 1, "a"))
    await writer.complete()
    await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": task}))
    for feed in (LOG, LIVE):
        assert await refusal(read(edge, task, feed)) == "task_unknown"


@pytest.mark.parametrize("wait_s", [0, 0.01], ids=["asking the engine", "already awaited"])
async def test_rights(wait_s):
    """Tenants read their own live output only; foreign tasks are unknown."""
    credentials = {
        "client": "role = 'client'",
        "own": "role = 'client'\ntenant = 'a'",
        "foreign": "role = 'client'\ntenant = 'b'",
        "elsewhere": "role = 'client'\npools = ['other']",
        "worker": "role = 'worker'",
    }
    tokens = "".join(f"[[auth.tokens]]\ntoken = '{n:-<16}'\n{c}\n" for n, c in credentials.items())
    by = {name: [("authorization", f"Bearer {name:-<16}")] for name in credentials}
    async with serving(TWO_POOLS + tokens) as edge:
        request = tasks_pb2.SubmitRequest(task={"pool": "default"})
        task = (await edge.tasks.Submit(request, metadata=by["own"])).id
        await read(edge, task, LIVE, by["own"], wait_s=wait_s)
        worker = WireWorker(edge.workers.Work(metadata=by["worker"]))
        await worker.say(register=workers_pb2.Register(protocol_version=4, slots=1, pool="default"))
        await worker.hear("registered")
        await worker.leases(1)
        await Writer(worker).send(block(task, LOG, 1, "l"), block(task, LIVE, 1, "c"))
        assert texts(await read(edge, task, LOG, by["client"])) == ["l"]
        assert texts(await read(edge, task, LIVE, by["own"])) == ["c"]
        for name, text in (("own", "c"), ("foreign", None), ("elsewhere", None)):
            assert await poll(edge, [(task, 1, 0)], by[name]) == [text]
        assert await refusal(read(edge, task, LOG, by["own"])) == "tenant_not_allowed"
        assert await refusal(read(edge, task, LIVE, by["foreign"])) == "task_unknown"
        assert await refusal(read(edge, task, LOG, by["elsewhere"])) == "task_unknown"
        assert await read(edge, task, LOG, by["worker"]).code() is grpc.StatusCode.PERMISSION_DENIED


async def test_feeds_are_offered_only_if_enabled_and_with_receipts(edge):
    """Protocol 3 has no receipts."""
    assert (await edge.worker()).registered.feeds
    assert not (await edge.worker(protocol_version=3)).registered.feeds
    async with serving("[feeds]\nenabled = false") as disabled:
        task, writer = await running(disabled)
        assert not writer.worker.registered.feeds
        assert await refusal(read(disabled, task, LOG)) == "unsupported"


@pytest.mark.parametrize(("active_s", "first", "dropped"), [(-1, 1, 13), (3600, "a", 12)])
async def test_a_flood_of_logs_stays_within_memory_and_spares_live_output(
    monkeypatch, active_s, first, dropped
):
    """A small log is spared too while it is active. Metrics count what was dropped."""
    monkeypatch.setattr("cronoq_server.feeds.memory.ACTIVE_S", active_s)
    async with serving("[feeds]\nmemory_bytes = 1_048_576") as edge, browsing(edge) as web:
        task, writer = await running(edge)
        await writer.send(block(task, LIVE, 1, "a"), block(task, LOG, 1, "a"))
        await writer.send(*(block(task + n, LOG, 1, ["x" * 60_000]) for n in range(1, 30)))
        await writer.send(block(task, LOG, 2, "b"))
        assert await read_all(edge, task, LIVE) == ["a"]
        assert await read_all(edge, task, LOG) == [first, "b"]
        assert edge.server.api.feeds.metrics()["feed_memory_bytes"] <= 1_048_576
        scrape = (await web.get("/metrics")).text
        assert "cronoq_feed_entries_total 32.0" in scrape
        assert f"cronoq_feed_entries_dropped_total {dropped}.0" in scrape


async def test_any_shard_answers_for_any_task():
    """By id and by key, waiting included."""
    async with sharded() as cluster:
        owner = cluster.edges["web"]
        task, writer = await running(owner, "site", key="k")
        waiting = [read(edge, task, LIVE) for edge in cluster.edges.values()]
        await readers_wait(owner, 3)
        await writer.send(block(task, LIVE, 1, "a"))
        assert [texts(await part) for part in waiting] == [["a"]] * 3
        await writer.complete()
        async with browsing(cluster.edges["cpu"]) as web:
            answer = await web.get("/v1/task-by-key/live?key=k&format=text&follow=true")
            assert answer.text == "a"


async def test_feeds_that_closed_with_their_leadership_are_not_called_disabled(edge):
    """Readers would give up, instead of going on at the next leader."""
    task, _ = await running(edge)
    async with edge.server.api.feeds.serving(FeedsConfig(), None, lambda _: None):
        pass
    assert await refusal(read(edge, task, LIVE)) == "not_leader"
