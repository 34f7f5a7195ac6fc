"""A server's lifecycle with a failing store: serving, standing by, recovering and exiting."""

from __future__ import annotations

import asyncio
import sqlite3
import weakref
from collections.abc import Awaitable
from contextlib import closing
from typing import Any

import grpc
import msgspec
import pytest

from cronoq_server import app, process_memory
from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.services.history import History
from cronoq_server.app import Server
from cronoq_server.config import Address, Config, ServerConfig
from cronoq_server.engine import TaskSpec
from cronoq_server.runtime import memory_watch
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.stores import StoreSettings, codec, open_store
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite import SqliteStore
from cronoq_server.stores.sqlite.file import SqliteSettings
from cronoq_server.testing.faults import Fault, FaultyStore
from tests.api.conftest import Edge, reason_of, serving

AWAY = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
"""What callers hear while roles change: the transport cancels a call that it had taken when its
listener closed, but not handed on yet; clients read that like UNAVAILABLE.
"""

QUICK = "[store]\ncommit_timeout_s = 0.2\n"


def faulty() -> FaultyStore:
    """A memory store whose faults a test decides."""
    return FaultyStore(open_store(StoreSettings()))


async def reason(call: Awaitable[Any]) -> str:
    """The reason of a call that fails."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return reason_of(caught.value)[0]


async def answered(edge: Edge, task_id: int) -> task_pb2.TaskInfo:
    """Asks for a task until somebody leads who answers."""
    request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=task_id))
    while True:
        try:
            info: task_pb2.TaskInfo = await edge.tasks.Get(request, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            if error.code() not in AWAY:
                raise
        else:
            return info


async def test_refused_batch_is_recovered_from() -> None:
    """What the store will never take is dropped with its leadership; what was durable stays."""
    store = faulty()
    async with serving(store=store) as edge:
        kept = await edge.submit(key="kept")
        store.add_faults(Fault.REJECTED)
        assert await reason(edge.submit(key="dropped")) == "STORE_UNAVAILABLE"
        assert (await answered(edge, kept)).key == "kept"
        later = await edge.submit(key="later")
        assert later >> 48 == (kept >> 48) + 1
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(key="dropped"))
        assert await reason(edge.tasks.Get(request)) == "TASK_UNKNOWN"


async def test_second_refused_batch_ends_the_process() -> None:
    """A store that keeps refusing is no store to serve on: the exit code says so."""
    store = faulty()
    free = Address("127.0.0.1", 0)
    config = Config(server=ServerConfig(grpc_addr=free, http_addr=free))
    server = Server(config, store=store)
    leading: asyncio.Queue[object] = asyncio.Queue()
    running = asyncio.create_task(server.run(leading.put_nowait))
    for _ in range(2):
        await leading.get()
        store.add_faults(Fault.REJECTED)
        async with grpc.aio.insecure_channel(str(server.address)) as channel:
            edge = Edge(server, channel)
            with pytest.raises(grpc.aio.AioRpcError):
                await edge.submit()
    assert await running == 1


@pytest.mark.parametrize("is_blocked", [False, True])
async def test_a_stop_fails_if_it_cannot_save_a_removed_log(tmp_path, caplog, is_blocked) -> None:
    """Another transaction blocks the checkpoint; a supervisor takes 0 for a clean stop."""
    path, free = tmp_path / "queue.db", Address("127.0.0.1", 0)
    store = SqliteStore(SqliteSettings(str(path), busy_timeout=0))
    server = Server(Config(server=ServerConfig(grpc_addr=free, http_addr=free)), store=store)
    leading: asyncio.Queue[object] = asyncio.Queue()
    running = asyncio.create_task(server.run(leading.put_nowait))
    await leading.get()
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        if is_blocked:
            other.execute("BEGIN")
            other.execute("SELECT * FROM sqlite_master").fetchall()
        async with grpc.aio.insecure_channel(str(server.address)) as channel:
            await Edge(server, channel).submit()
        (tmp_path / "queue.db-wal").unlink()
        server.stop()
        assert await running == (1 if is_blocked else 0)
    actions = [getattr(record, "action", None) for record in caplog.records]
    assert ("store_log_lost" in actions) == is_blocked


async def test_fenced_leader_stands_by() -> None:
    """Who was replaced answers nothing any more, and stops in order when asked to."""
    store = faulty()
    async with serving(store=store) as edge:
        await edge.submit()
        store.add_faults(Fault.FENCED)
        assert await reason(edge.submit()) == "STORE_UNAVAILABLE"
        while True:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await edge.submit()
            assert caught.value.code() in AWAY
            if caught.value.trailing_metadata():
                assert reason_of(caught.value)[0] == "NOT_LEADER"
                break


async def test_a_former_leader_keeps_no_spec() -> None:
    """The cache would fill a little more with each failover."""
    blob = msgspec.msgpack.encode(TaskSpec("default", "job"))
    async with serving() as edge:
        cached = codec.read_spec(blob, None)
        assert codec.read_spec(blob, None) is cached
        await edge.server.stand_by()
        assert codec.read_spec(blob, None) is not cached


@pytest.mark.usefixtures("production_gc")
async def test_a_leadership_leaves_nothing_in_memory() -> None:
    """The driver, its engine and all that they knew are gone when the next leadership serves."""
    store = faulty()
    async with serving(store=store) as edge:
        kept = await edge.submit()
        await edge.server.metrics.render()
        driver = weakref.ref(edge.server.leader())
        store.add_faults(Fault.REJECTED)
        assert await reason(edge.submit()) == "STORE_UNAVAILABLE"
        await answered(edge, kept)
        assert driver() is None


@pytest.mark.usefixtures("production_gc")
async def test_a_failed_recovery_is_freed_before_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the process grows by a second backlog, which lowers its limit."""
    store, engines, survivors = faulty(), [], []
    recover, make = store.recover, app.Engine

    def new_engine(*arguments: Any) -> Any:
        survivors.extend(earlier for earlier in engines if earlier() is not None)
        engines.append(weakref.ref(engine := make(*arguments)))
        return engine

    async def recover_at_the_second_try(*arguments: Any) -> Any:
        async for chunk in recover(*arguments):
            yield chunk
        if len(engines) == 1:
            raise Unavailable("the database has restarted")

    monkeypatch.setattr(app, "Engine", new_engine)
    monkeypatch.setattr(store, "recover", recover_at_the_second_try)
    async with serving(store=store):
        assert (len(engines), survivors) == (2, [])


async def test_freed_memory_is_room_in_the_next_leadership(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process stays at 80 % of its cap, but has held a large task that has ended."""
    monkeypatch.setattr(process_memory, "MemoryGauge", lambda: lambda: (8_000_000, 10_000_000, 0))
    monkeypatch.setattr(memory_watch, "READ_EVERY", 0)
    store = faulty()
    async with serving(store=store) as edge:
        kept = await edge.submit()
        large = task_pb2.TaskRef(id=await edge.submit(payload=bytes(1_000_000)))
        await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=large))
        store.add_faults(Fault.REJECTED)
        assert await reason(edge.submit()) == "STORE_UNAVAILABLE"
        await answered(edge, kept)
        await edge.submit(payload=bytes(400_000))
        assert await edge.submit()


async def test_slow_store_is_reported_and_survived() -> None:
    """Callers hear that the store is late, new ones at once; afterwards all is as before."""
    store, clock = faulty(), ManualClock()
    async with serving(QUICK, store=store, clock=clock) as edge:
        task_id = await edge.submit()
        store.hold()
        waiting = asyncio.create_task(reason(edge.submit()))
        while not waiting.done():
            await clock.advance(seconds=0.05)
        assert await waiting == "STORE_UNAVAILABLE"
        assert await reason(edge.submit()) == "STORE_UNAVAILABLE"
        store.let_go()
        while not edge.server.leader().store_answers:
            await clock.advance(seconds=0.05)
        assert (await answered(edge, task_id)).id == task_id
        assert await edge.submit()


async def test_lost_answer_of_a_commit_doubles_nothing() -> None:
    """A commit that happened without an answer is not repeated, and its caller is told once."""
    store = faulty()
    async with serving(store=store) as edge:
        store.add_faults(Fault.LOST_ACK)
        task_id = await edge.submit()
        listed = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
        assert [info.id for info in listed.tasks] == [task_id]


@pytest.mark.regression("R36")
async def test_a_failed_background_task_stops_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """A loop that only watches may not die unseen while the server goes on without it."""

    def broken(_history: History, *_given: object) -> None:
        raise LookupError("a defect, on purpose")

    monkeypatch.setattr(History, "take", broken)
    free = Address("127.0.0.1", 0)
    config = Config(server=ServerConfig(grpc_addr=free, http_addr=free))
    async with asyncio.timeout(60):
        with pytest.raises(LookupError, match="on purpose"):
            await Server(config).run(lambda _address: None)
