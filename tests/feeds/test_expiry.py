"""Logs leave the disk with their tasks, and by age."""

import asyncio
import contextlib
import random

import asyncpg
import pytest

from cronoq_server import config
from cronoq_server._proto import admin_pb2, tasks_pb2
from cronoq_server.assembly import store_settings
from cronoq_server.feeds import expiry
from cronoq_server.feeds.archive import Archive, stored_id
from cronoq_server.feeds.blocks import Block
from cronoq_server.feeds.sqlite import SqliteVolumes, directory_of
from cronoq_server.feeds.volumes import volumes_of
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from tests.api.conftest import serving
from tests.feeds.test_storing import database, file_store, store  # noqa: F401 (fixtures)
from tests.feeds.writer import LIVE, LOG, block, read_all, running

# ruff: noqa: F811 (fixtures)


@pytest.fixture(autouse=True)
def _scrub_at_once(monkeypatch):
    monkeypatch.setattr(expiry, "SCRUB_AFTER_S", 0)
    monkeypatch.setattr(expiry, "SCRUB_PAUSE_FACTOR", 0)


async def stored_bytes(store):
    """Every byte of SQLite's log files, or every row of PostgreSQL's log tables."""
    settings = config.parse(store).store
    if settings.kind == "sqlite":
        return await asyncio.to_thread(_files, settings.path)
    connection = await asyncpg.connect(settings.url)
    try:
        tables = "SELECT tablename FROM pg_tables WHERE schemaname = $1 AND tablename ~ '_logs_'"
        rows = []
        for (table,) in await connection.fetch(tables, settings.schema):
            rows += await connection.fetch(f"SELECT entries FROM {settings.schema}.{table}")
    finally:
        await connection.close()
    return b"".join(entries for (entries,) in rows)


def _files(path):
    """Starts over if a file goes meanwhile: a WAL's pages have then moved into its database."""
    while True:
        files = [file for file in directory_of(path).glob("*.db*") if "shm" not in file.name]
        with contextlib.suppress(FileNotFoundError):
            return b"".join(file.read_bytes() for file in files)


async def until_gone(store, text):
    """Waits until a text is no longer stored."""
    async with asyncio.timeout(30):
        while text in await stored_bytes(store):  # noqa: ASYNC110 (files announce no change)
            await asyncio.sleep(0.01)


async def logged(edge, text, *, pool="default"):
    """A running task with enough lines for overflow pages, and its worker."""
    task, writer = await running(edge, pool)
    await writer.send(block(task, LOG, 1, [text] * 1000), block(task, LIVE, 1, [text]))
    return task, writer


async def test_a_deleted_task_loses_its_logs_even_if_they_are_resent(store):
    """Those of other tasks stay."""
    async with serving(store) as edge:
        kept, _ = await logged(edge, "stays")
        task, writer = await logged(edge, "card-4111")
        await writer.complete()
        assert b"card-4111" in await stored_bytes(store)
        await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": task}))
        assert edge.server.api.feeds.live.newest((task, "default")) is None
        await until_gone(store, b"card-4111")
        await writer.send(block(task, LOG, 1, ["card-4111"]))
        assert b"card-4111" not in await stored_bytes(store)
        assert await read_all(edge, kept) == ["stays"] * 1000
    async with serving(store) as edge:
        _, writer = await running(edge)
        await writer.send(block(task, LOG, 1, ["card-4111"]))
        assert b"card-4111" not in await stored_bytes(store)


async def test_a_volume_is_rewritten_after_an_erasure(tmp_path):
    """Deleting rows moves their neighbours between pages, which can leave copies behind."""
    path, rng = tmp_path / "q.db", random.Random(1)
    volumes = SqliteVolumes(str(path), high_water=(1 << 64) - 1)
    texts = {task: b"gone" if task % 3 else b"stays" for task in range(3000)}
    await volumes.insert(1, [(n, "", 1, 1, 1, t * rng.randint(5, 90)) for n, t in texts.items()])
    gone = [task for task, text in texts.items() if text == b"gone"]
    rng.shuffle(gone)
    for start in range(0, len(gone), 100):
        await volumes.erase([1], gone[start : start + 100])
    before = await volumes.sizes()
    await volumes.scrub(1)
    stored, after = _files(path), await volumes.sizes()
    await volumes.close()
    assert after[1] < before[1] * 0.7
    assert (stored.count(b"gonegone"), b"stays" in stored) == (0, True)


async def test_logs_expire_with_their_task(store, monkeypatch):
    """A live task keeps its logs."""
    monkeypatch.setattr(expiry, "FIRST_SWEEP_AFTER_S", 0)
    monkeypatch.setattr(expiry, "STEP_EVERY_S", 0)
    brief = "keep_finished_s = 0.1\nretention_s = 0\nprune_interval_s = 0.02\n"
    async with serving(f"{store}{brief}[limits]\nkey_retention_s = 0\nfinished_max = 0\n") as edge:
        kept, _ = await logged(edge, "stays")
        _, writer = await logged(edge, "card-4111")
        await writer.complete()
        await until_gone(store, b"card-4111")
        assert await read_all(edge, kept) == ["stays"] * 1000


@pytest.mark.parametrize("feeds", ["", "[feeds]\nenabled = false\n"])
async def test_the_next_leader_finds_logs_that_were_left(file_store, monkeypatch, feeds):
    """As after a crash between the deletions; tasks that only the store knows keep theirs."""
    async with serving(file_store) as edge:
        for text in ("stays", "card-4111"):
            task, writer = await logged(edge, text)
            await writer.complete()
            await writer.worker.close()
        monkeypatch.setattr(expiry.Expiry, "erase_soon", lambda *_: None)
        await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": task}))
    assert b"card-4111" in await stored_bytes(file_store)
    monkeypatch.setattr(expiry, "FIRST_SWEEP_AFTER_S", 0)
    async with serving(f"{file_store}retention_s = 0\n[limits]\nkey_retention_s = 0\n{feeds}"):
        await until_gone(file_store, b"card-4111")
        assert b"stays" in await stored_bytes(file_store)


async def test_a_scrub_finds_the_logs_that_wait_for_a_sweep(store, monkeypatch):
    """No command can name the task that they belonged to."""
    monkeypatch.setattr(expiry, "FIRST_SWEEP_AFTER_S", 3600)
    monkeypatch.setattr(expiry.Expiry, "erase_soon", lambda *_: None)
    async with serving(store) as edge:
        task, writer = await logged(edge, "card-4111")
        await writer.complete()
        await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": task}))
        assert b"card-4111" in await stored_bytes(store)
        assert list((await edge.admin.Scrub(admin_pb2.ScrubRequest())).left) == []
        assert b"card-4111" not in await stored_bytes(store)


async def test_the_logs_of_a_live_task_expire(store, monkeypatch):
    """The task is still running."""
    monkeypatch.setattr(expiry, "FIRST_SWEEP_AFTER_S", 0)
    async with serving(f"{store}prune_interval_s = 0.05\n[feeds]\nkeep_s = 0.1\n") as edge:
        task, _ = await logged(edge, "card-4111")
        async with asyncio.timeout(30):
            while await read_all(edge, task):  # noqa: ASYNC110 (expiry announces nothing)
                await asyncio.sleep(0.05)
        await until_gone(store, b"card-4111")


async def test_lines_are_kept_for_their_time_and_an_eighth_more(store):
    """Those of an older server count from the upgrade, also over restarts."""
    day, start = 86400, 1_800_000_000
    async with serving(store):
        pass  # creates the schema
    settings, now = config.parse(f"{store}[feeds]\nkeep_s = {8 * day}\n"), start
    volumes = volumes_of(store_settings(config.localized(settings)), high_water=99)
    await volumes.insert(1, [(stored_id(1), "", 1, 1, 1, b"line")])
    kept = {}
    for days in range(14):
        now = start + days * day
        archive = Archive(volumes, settings.feeds, lambda: now)  # noqa: B023 (used at once)
        await archive.drop_expired()
        await archive.drop_empty()
        if days in (2, 3, 4):
            await archive.append([((days, ""), Block(1, 1, 1, b"line"))])
        kept |= dict.fromkeys(await archive.tasks_after(0, 10), days)
    sizes = await volumes.sizes()
    await volumes.close()
    assert kept == {1: 8, 2: 10, 3: 10, 4: 12}
    assert sizes == {}


@pytest.mark.parametrize(("total_mib", "count"), [(16, 4), (64, 2)])
async def test_sqlite_keeps_its_volumes_small_but_few(tmp_path, total_mib, count):
    """All logs wait while one is rewritten, and each read visits them all."""
    volumes = SqliteVolumes(str(tmp_path / "q.db"), high_water=99)
    volumes.preferred_bytes = 500_000
    archive = Archive(volumes, config.FeedsConfig(total_bytes=total_mib << 20))
    for task in range(1, 5):
        await archive.append([((task, ""), Block(1, 1, 1, bytes(600_000)))])
    assert len(await volumes.sizes()) == count
    await volumes.close()


async def test_a_shorter_time_applies_to_earlier_and_new_lines(store):
    """The volume that was open would have taken lines for days."""
    hour, start = 3600, 1_800_000_000
    async with serving(store):
        pass  # creates the schema
    now, settings = start, config.parse(store)
    volumes = volumes_of(store_settings(config.localized(settings)), high_water=99)
    archive = Archive(volumes, settings.feeds, lambda: now)
    await archive.append([((1, ""), Block(1, 1, 1, b"line"))])
    archive = Archive(volumes, config.parse(f"[feeds]\nkeep_s = {8 * hour}").feeds, lambda: now)
    kept = {}
    for hours in range(14):
        now = start + hours * hour
        await archive.drop_expired()
        if hours == 2:
            await archive.append([((2, ""), Block(1, 1, 1, b"line"))])
        kept |= dict.fromkeys(await archive.tasks_after(0, 10), hours)
    await volumes.close()
    assert kept == {1: 7, 2: 10}


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_an_empty_volume_that_a_dump_holds_is_dropped_later(store):
    """An error would make an erasure report that logs are left."""
    async with serving(store):
        pass  # creates the schema
    settings = config.parse(store)
    volumes = volumes_of(store_settings(config.localized(settings)), high_water=99)
    archive, dump = Archive(volumes, settings.feeds), await asyncpg.connect(settings.store.url)
    try:
        for volume in (1, 2):
            await volumes.insert(volume, [])
        async with dump.transaction():
            await dump.execute(f"LOCK {settings.store.schema}.cronoq_logs_1 IN ACCESS SHARE MODE")
            await archive.drop_empty()
        await archive.drop_empty()
        assert list(await volumes.sizes()) == [2]
    finally:
        await dump.close()
        await volumes.close()


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("volume", [10**9, 10**10], ids=["expired", "to be closed early"])
async def test_a_sweep_goes_on_while_a_dump_holds_a_volume(store, volume):
    """The logs of a task that is gone are erased at once, and the next sweep does the rest."""
    async with serving(store):
        pass  # creates the schema
    settings = config.parse(store)
    volumes = volumes_of(store_settings(config.localized(settings)), high_water=99)
    archive, dump = Archive(volumes, settings.feeds), await asyncpg.connect(settings.store.url)
    sweeper = expiry.Expiry(
        archive, expiry.KnownTasks(lambda _: False, MemoryStore(MemoryDisk()), 60)
    )
    try:
        await volumes.insert(volume, [(stored_id(1), "default", 1, 1, 1, b"line")])
        async with dump.transaction():
            await dump.execute(f"SELECT FROM {settings.store.schema}.cronoq_logs_{volume}")
            await sweeper.scrub(rewrite=False)
            assert not await archive.tasks_after(0, 10)
        await sweeper.scrub(rewrite=False)
        assert volume not in await volumes.sizes()
    finally:
        await dump.close()
        await volumes.close()


async def test_large_logs_are_erased_a_few_at_a_time(tmp_path, monkeypatch):
    """Reads and writes of other logs wait for each part."""
    monkeypatch.setattr("cronoq_server.stores.deletion_budget.BYTES_PER_TASK", 100)
    volumes = SqliteVolumes(str(tmp_path / "q.db"), high_water=100)
    for volume in (1, 2):
        rows = [(stored_id(n), "", volume, 1, 1, bytes(20_000)) for n in range(1, 10)]
        await volumes.insert(volume, rows)
    erase, counts = volumes.erase, []

    async def counting(numbers, tasks):
        counts.append(len(tasks))
        await erase(numbers, tasks)

    monkeypatch.setattr(volumes, "erase", counting)
    archive = Archive(volumes, config.FeedsConfig())
    await archive.erase(range(1, 9))
    left = await archive.tasks_after(0, 10)
    await volumes.close()
    assert (counts, left) == ([3, 3, 2], [9])
