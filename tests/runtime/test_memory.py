"""Evicted histories in batches, queued reports, and readings of the process's memory."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.model import (
    SECOND,
    EngineSettings,
    PastAttempt,
    PoolSettings,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import ABRIDGED, StatusChanged, StoredAttempts, TaskInserted
from cronoq_server.process_memory import MemoryGauge
from cronoq_server.runtime.clock import SystemClock
from cronoq_server.runtime.evicted_histories import complete_batch
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.memory_watch import MemoryWatch
from cronoq_server.runtime.recovering import Recovering
from cronoq_server.stores import StoreSettings, open_store
from cronoq_server.stores.base import Batch, Unusable
from cronoq_server.stores.offline_term import leading
from cronoq_server.stores.sqlite import SqliteStore, reads
from cronoq_server.stores.sqlite.file import SqliteSettings
from tests.engine.harness import Highest, spec
from tests.engine.journals import subtask

IN_STORE = StoredAttempts(0, "", 0, 0, "", "", size=5000)


def failed(task_id: int, *history: PastAttempt) -> StatusChanged:
    """The change of a task whose last attempt has failed."""
    last = history[-1]
    return StatusChanged(
        task_id, Status.RETRYING, last.number, 30, 1, message=last.message, history=history
    )


def past(number: int) -> PastAttempt:
    """A failed attempt with a long message."""
    return PastAttempt(number, "worker", 1, 2, "failed", f"error {number}\n" + "x" * 5000)


async def stored_failures(store: SqliteStore, term, count: int) -> None:
    """Commits tasks that have failed once."""
    batch = Batch(term.position + 1)
    batch.add([TaskInserted(task_id, 1, spec()) for task_id in range(1, count + 1)])
    batch.add([failed(task_id, past(1)) for task_id in range(1, count + 1)])
    await store.commit(term, batch)


async def test_a_change_is_completed_from_its_batch_and_from_the_store(tmp_path: Path) -> None:
    """The second attempt is evicted before it is durable, and the first one after."""
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db"), full_sync=False))
    async with leading(store, "test", "store", 0) as term:
        await stored_failures(store, term, 1)
        batch, whole = Batch(term.position + 2), failed(1, past(1), past(2))
        batch.add([failed(1, IN_STORE, past(2))])
        batch.add([replace(whole, history=(IN_STORE,), message="error 2" + ABRIDGED)])
        assert batch.size > 10_000
        await complete_batch(store, batch)
    assert (batch.changed, batch.partial) == ({1: whole}, {})


async def test_recovery_reads_long_histories_in_small_chunks(tmp_path: Path) -> None:
    """And it stops with advice if the process gets too large all the same."""
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db"), full_sync=False))
    async with leading(store, "test", "store", 0) as term:
        await stored_failures(store, term, 1000)
        sizes = [len(chunk.live) async for chunk in store.recover(term, time.time_ns())]
        assert sum(sizes) == 1000 < reads.LIVE_CHUNK
        assert max(sizes) < 500
        engine = Engine(EngineSettings((PoolSettings("default"),)), Highest())
        recovering = Recovering(engine, store, term, lambda: (990_000, 1_000_000, 0))
        with pytest.raises(Unusable, match="cronoq-server cancel"):
            await recovering.load(0)
        await recovering.abandon()


async def test_recovery_loads_payloads_by_the_cap_and_not_by_a_higher_limit(tmp_path: Path) -> None:
    """The leader that wrote them had lowered its limit, and left them to the store."""
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db"), full_sync=False))
    async with leading(store, "test", "store", 0) as term:
        batch = Batch(term.position + 1)
        spec = TaskSpec(kind="k", pool="default", payload=bytes(100_000))
        batch.add([TaskInserted(task_id, 1, spec) for task_id in range(1, 101)])
        await store.commit(term, batch)
        settings = EngineSettings((PoolSettings("default"),), payload_budget=1 << 30)
        engine = Engine(settings, Highest())
        await Recovering(engine, store, term, lambda: (2_000_000, 10_000_000, 0)).load(0)
    assert 500_000 < engine.memory().used < 2_000_000


async def test_recovery_loads_histories_by_the_cap_too(tmp_path: Path) -> None:
    """Their messages have 10 MB."""
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db"), full_sync=False))
    async with leading(store, "test", "store", 0) as term:
        await stored_failures(store, term, 2000)
        settings = EngineSettings((PoolSettings("default"),), payload_budget=1 << 30)
        engine = Engine(settings, Highest())
        await Recovering(
            engine, store, term, lambda: (2_000_000 + engine.memory().used, 10_000_000, 0)
        ).load(0)
    assert engine.memory().used < 5_000_000


@pytest.mark.parametrize(("taken", "warnings"), [(500_000, 0), (750_000, 1)])
async def test_recovery_advises_while_it_still_has_room(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, taken: int, warnings: int
) -> None:
    """The next chunk, or the queues that follow the last, may take all that is left."""
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db"), full_sync=False))
    async with leading(store, "test", "store", 0) as term:
        await stored_failures(store, term, 1000)
        engine = Engine(EngineSettings((PoolSettings("default"),)), Highest())
        recovering = Recovering(engine, store, term, lambda: (taken, 1_000_000, 0))
        await recovering.load(0)
    assert recovering.live == 1000
    actions = [vars(record).get("action") for record in caplog.records]
    assert actions.count("backlog_large") == warnings


async def test_reported_subtasks_stop_the_reading_of_streams() -> None:
    """One report may bring a thousand of them."""
    inbox = Inbox(SystemClock(), Loader(open_store(StoreSettings())), submitted_bytes_max=1 << 20)
    report = events.Suspended(1, (subtask(),) * 1000)
    inbox.tell(events.AttemptsReported(1, [report], 0))
    room = asyncio.ensure_future(inbox.room())
    await asyncio.sleep(0)
    assert not room.done()
    inbox.drain(1)
    await room


async def test_waiting_streams_take_only_the_room_that_was_freed() -> None:
    """They go in order; together they would add a large message each, and read another."""
    inbox = Inbox(SystemClock(), Loader(open_store(StoreSettings())), submitted_bytes_max=400)
    sent = [events.AttemptsReported(n, [events.Completed(n, bytes(101), "")]) for n in range(4)]

    async def stream(event: events.AttemptsReported) -> None:
        await inbox.room()
        inbox.tell(event)

    streams = [asyncio.create_task(stream(event)) for event in sent]
    for event, reading in zip(sent, streams, strict=True):
        await reading
        assert inbox.drain(100) == [event]


def test_readings_are_spaced_and_pressure_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """Steps come far more often than memory needs to be read."""
    watch = MemoryWatch(lambda: (90, 100, 0))
    readings = [watch.read(mono) for mono in (0, 1, SECOND)]
    assert readings == [events.MemoryRead(90, 100), None, events.MemoryRead(90, 100)]
    assert [vars(record)["action"] for record in caplog.records] == ["memory_pressure"]


def test_a_shortage_is_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    """Nothing else tells afterwards that submits were refused."""
    watch = MemoryWatch(None)
    for second, text in ((0, ""), (1, "first"), (2, "second"), (61, "third"), (200, "")):
        watch.log_shortage(second * SECOND, text.lower)
    assert [record.args for record in caplog.records] == [("first",), ("third",)]


def test_the_gauge_compares_resident_pages_with_the_cgroup(tmp_path: Path) -> None:
    """Pages of files do not count, and without /proc there is no reading."""
    assert MemoryGauge(tmp_path)() is None
    page = os.sysconf("SC_PAGE_SIZE")
    files = {
        "proc/self/statm": "9000 700 100 1 0 5000 0",
        "proc/self/cgroup": "0::/",
        "sys/fs/cgroup/memory.max": str(1000 * page),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert MemoryGauge(tmp_path)() == (600 * page, 1000 * page, 0)


@pytest.mark.parametrize(
    ("gauged", "cap"),
    [((100, 400, 80), 390), ((100, 120, 400), 100), ((100, 1 << 30, 1 << 40), 960 << 20)],
)
def test_others_in_the_cgroup_are_left_room_to_grow(gauged: tuple[int, int, int], cap: int) -> None:
    """A store on a tmpfs grows with each commit, also after submits are refused."""
    assert MemoryWatch(lambda: gauged).read(0) == events.MemoryRead(100, cap)
