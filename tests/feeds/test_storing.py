"""Logs beside SQLite and in PostgreSQL."""

import asyncio
import contextlib
import itertools
import json
import random
import shutil
import threading

import asyncpg
import pytest

from cronoq_server._proto import tasks_pb2
from cronoq_server.api import calls
from cronoq_server.feeds import archive, sqlite
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.stores.base import StoreError, Unavailable
from cronoq_server.stores.postgres.session import PostgresSettings
from tests.api.conftest import serving
from tests.feeds.writer import LIVE, LOG, Writer, block, read_all, running, texts
from tests.stores.pg import running_cluster
from tests.stores.test_postgres_plans import handled

_schemas = itertools.count()


@pytest.fixture(scope="module")
def database():
    """The URL of a PostgreSQL server."""
    with running_cluster() as cluster:
        yield cluster.url


@pytest.fixture
def file_store(tmp_path):
    """The configuration of a SQLite store."""
    return f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"


@pytest.fixture(params=["sqlite", "postgres"])
def store(request, file_store):
    """The configuration of an empty store."""
    if request.param == "postgres":
        url = request.getfixturevalue("database")
        return f"[store]\nkind = 'postgres'\nurl = '{url}'\nschema = 's{next(_schemas)}'\n"
    return file_store if request.param == "sqlite" else ""


@pytest.mark.parametrize("store", ["memory", "sqlite", "postgres"], indirect=True)
async def test_resent_and_dropped_lines_are_read_once_and_in_order(store):
    """Wherever the border between stored and unstored lines lies."""
    rng, expected = random.Random(7), []
    async with serving(store) as edge:
        task, writer = await running(edge)
        for attempt in (1, 2, 4):
            start, last = 1, 0
            for _ in range(15):
                if rng.random() < 0.2:
                    expected.append(gap := rng.randint(1, 3))
                    last += gap
                    start = last + 1
                first, new = max(start, last + 1 - rng.randint(0, 4)), rng.randint(1, 4)
                last += new
                lines = [f"{attempt}-{number}" for number in range(first, last + 1)]
                expected += lines[-new:]
                sent = block(task, LOG, first, lines, attempt=attempt)
                await writer.send(sent, sent, until=rng.choice(["feeds", "feeds_read"]))
            assert await read_all(edge, task, max_bytes=rng.choice([1, 70])) == expected
        assert await read_all(edge, task) == expected
        lines = [one for one in expected if isinstance(one, str)]
        for count in (1, 9, 50, 1000):
            tail = await read_all(edge, task, last=count)
            assert [one for one in tail if isinstance(one, str)] == lines[-count:]
        of_second = [line for line in lines if line.startswith("2-")]
        assert (await read_all(edge, task, attempt=2, last=1))[0] == of_second[-1]


async def test_three_lines_then_return_a_thousand_times(store):
    """Lines are readable as soon as the end is, while they are being stored."""
    async with serving(store) as edge:
        await edge.tasks.SubmitBatch(tasks_pb2.SubmitBatchRequest(tasks=[{}] * 1000))
        writer = Writer(await edge.worker(slots=1000))
        leases = await writer.worker.leases(1000)
        lines = {one.task_id: ["a", "b", str(one.task_id)] for one in leases}
        await writer.send(*(block(task, LOG, 1, own) for task, own in lines.items()), until=None)
        await writer.worker.complete(1, *leases)
        await writer.worker.receipt(1)
        read_feed = edge.server.api.backend[calls.READ_FEED]
        for start in range(0, 1000, 50):
            some = list(lines)[start : start + 50]
            requests = [tasks_pb2.ReadFeedRequest(task={"id": task}, feed=LOG) for task in some]
            parts = await asyncio.gather(*map(read_feed, requests))
            assert [texts(part) for part in parts] == [lines[task] for task in some]


async def test_the_next_leader_has_the_newest_mebibyte_and_the_error(store):
    """A worker may resend to it after the task has ended."""
    lines = [*(f"{number:1000}" for number in range(2100)), "the error"]
    async with serving(store) as edge:
        task, writer = await running(edge)
        for start in range(0, len(lines), 100):
            await writer.send(block(task, LOG, start + 1, lines[start : start + 100]))
        assert edge.server.api.feeds.metrics()["feed_memory_bytes"] == 0  # a kill loses nothing
        await writer.complete()
    async with serving(store) as edge:
        resent = block(task, LOG, 2100, [*lines[-2:], "late"])
        await Writer(await edge.worker()).send(resent, until="feeds_read")
        missed, *kept = await read_all(edge, task)
        assert kept == [*lines[missed:], "late"]
        assert 1024 <= len(kept) <= 1400


async def test_the_oldest_volumes_are_dropped(store):
    """The rest stays within `total_bytes`."""
    rng = random.Random(1)  # PostgreSQL compresses
    lines = [rng.randbytes(50_000).hex() for _ in range(16)]
    limits = "[feeds]\ntotal_bytes = 800_000\nfeed_bytes = 9_000_000"
    async with serving(store + limits) as edge:
        task, writer = await running(edge)
        for number, line in enumerate(lines, 1):
            await writer.send(block(task, LOG, number, [line]))
    async with serving(store + limits) as edge:
        missed, *kept = await read_all(edge, task)
        assert kept == lines[missed:]
        assert 500_000 < edge.server.api.feeds.metrics()["feed_stored_bytes"] <= 800_000


async def test_a_talkative_task_does_not_push_out_other_logs(store):
    """Its trimmed rows make room, although PostgreSQL counts them until a vacuum."""
    rng = random.Random(1)
    limits = "[feeds]\ntotal_bytes = 8_000_000\nfeed_bytes = 100_000"
    async with serving(store + limits) as edge:
        quiet, writer = await running(edge)
        await writer.send(block(quiet, LOG, 1, ["charged"]))
        await writer.complete()
        await writer.worker.close()
        loud, writer = await running(edge)
        for number in range(1, 120):
            await writer.send(block(loud, LOG, number, [rng.randbytes(50_000).hex()]))
    async with serving(store + limits) as edge:
        assert await read_all(edge, quiet) == ["charged"]


async def test_storing_pauses_while_no_thread_can_start(tmp_path, monkeypatch):
    """As at a container's limit of processes; the work that was refused is not done later."""

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 1)
    with monkeypatch.context() as limited:
        limited.setattr(threading.Thread, "start", refuse)
        with pytest.raises(Unavailable, match="no thread"):
            await volumes.insert(1, [])
    assert await volumes.sizes() == {}
    await volumes.close()


async def test_a_rewrite_needs_room_for_its_temporary_copy(tmp_path, monkeypatch):
    """That may be on another disk than the logs, such as the store's."""
    scratch, usage = tmp_path / "scratch", shutil.disk_usage
    scratch.mkdir()
    monkeypatch.setenv("SQLITE_TMPDIR", str(scratch))
    full = usage(scratch)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda at: full if at == scratch else usage(at))
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 1)
    await volumes.insert(1, [])
    with pytest.raises(Unavailable, match="SQLITE_TMPDIR"):
        await volumes.scrub(1)
    await volumes.close()


async def test_a_full_disk_pauses_the_storing_and_nothing_else(file_store, monkeypatch):
    """The receipt for the lines comes when there is room again."""
    async with serving(file_store) as edge:
        task, writer = await running(edge)
        monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 1 << 62)
        await writer.send(block(task, LOG, 1, "a"), until="feeds_read")
        await writer.send(block(task, LIVE, 1, "b"), until="feeds_read")
        await writer.complete()
        assert await read_all(edge, task) == ["a"]
        assert edge.server.api.feeds.metrics()["feed_storing_paused"] == 1
        assert writer.receipt.feeds == 0
        monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 0)
        await writer.receipted()
        assert edge.server.api.feeds.metrics()["feed_storing_paused"] == 0


async def test_a_new_store_does_not_inherit_the_logs_of_a_deleted_one(
    file_store, tmp_path, monkeypatch
):
    """Even if it gives out the same ids again."""
    monkeypatch.setattr("cronoq_server.stores.forks.fingerprint_of", lambda _: b"same")
    async with serving(file_store) as edge:
        task, writer = await running(edge)
        await writer.send(block(task, LOG, 1, "a"))
    for file in tmp_path.glob("q.db*"):
        if file.is_file():
            file.unlink()
    async with serving(file_store) as edge:
        assert await edge.submit() == task
    async with serving(file_store) as edge:
        assert await read_all(edge, task) == []


@pytest.mark.parametrize(("feed", "limits"), [(LIVE, ""), (LOG, "[feeds]\ntotal_bytes = 0")])
async def test_no_files_without_stored_logs(file_store, tmp_path, feed, limits):
    """Reading creates none either."""
    async with serving(file_store + limits) as edge:
        task, writer = await running(edge)
        await writer.send(block(task, feed, 1, "a"))
        assert await read_all(edge, task, LIVE) + await read_all(edge, task, LOG) == ["a"]
    assert not (tmp_path / "q.db-logs").exists()


async def test_a_sweep_reads_one_page_of_a_volume_without_statistics(database):
    """PostgreSQL would assume 200 tasks, and read all rows for each page."""
    volumes = PostgresVolumes(PostgresSettings(database))
    try:
        await volumes.insert(1, [(task, "default", 1, 1, 1, b"") for task in range(10_000)])
        explain = f"EXPLAIN (ANALYZE, FORMAT JSON) {archive._TASKS}"
        [(plan,)] = await volumes.query([1], explain, 0, 500)
    finally:
        await volumes.close()
    assert handled(json.loads(plan)[0]["Plan"]) < 10_000


async def test_a_frozen_leader_keeps_no_volume_from_being_dropped(database):
    """Its session holds the table's lock."""
    volumes = PostgresVolumes(PostgresSettings(database, commit_timeout=1))
    frozen = await asyncpg.connect(database, server_settings={"application_name": "cronoq logs"})
    try:
        await volumes.insert(1, [])
        await frozen.execute(
            f"BEGIN; DELETE FROM {PostgresSettings(database).schema}.cronoq_logs_1"
        )
        for _ in range(50):  # A session takes a moment to end.
            with contextlib.suppress(StoreError):
                await volumes.drop(1)
                break
        assert await volumes.sizes() == {}
    finally:
        frozen.terminate()
        await volumes.close()


@pytest.mark.parametrize("was_used", [False, True])
async def test_closed_volumes_are_unavailable(tmp_path, was_used):
    """A read can outlast its leader, and needs an error that clients retry at the next one."""
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 0)
    if was_used:
        await volumes.sizes()
    await volumes.close()
    with pytest.raises(Unavailable):
        await volumes.sizes()
