"""A reader is told when a log's last lines may never have been stored."""

import pytest

from cronoq import Attempt, Client, Worker
from cronoq_server._proto import task_pb2
from cronoq_server.config import FeedsConfig
from cronoq_server.feeds import gaps, service, sqlite
from cronoq_server.feeds.archive import Archive
from cronoq_server.feeds.blocks import Block, Position
from tests.api.conftest import serving
from tests.feeds.writer import LOG, block, read, read_all, running


@pytest.fixture
def store(tmp_path):
    """A SQLite store, with the least memory for feeds."""
    limits = "[feeds]\nmemory_bytes = 1_048_576\n"
    return f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n{limits}"


async def logged(edge, until="feeds"):
    """The id of a task that has written a line and succeeded; its worker is gone."""
    task, writer = await running(edge)
    await writer.send(block(task, LOG, 1, "a"), until=until)
    await writer.complete()
    await writer.worker.stream.done_writing()
    return task


async def incomplete(edge, task):
    """The attempts that are listed after the task's first line."""
    return (await read(edge, task, LOG, attempt=1, after=1)).incomplete_attempts


async def test_lines_that_went_with_their_leader_are_reported(store, monkeypatch):
    """Also by later leaders, and for an attempt that suspended; other logs are not in doubt."""
    async with serving(store) as edge:
        before = await logged(edge)
    monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 1 << 62)
    async with serving(store) as edge, Client(str(edge.server.address)) as client:
        lost = await logged(edge, "feeds_read")
        assert await incomplete(edge, lost) == []
        worker = Worker(endpoint=str(edge.server.address))

        @worker.handler("nap")
        async def nap(attempt: Attempt) -> None:
            await attempt.sleep("nap", 0.001)

        async with worker:
            slept = (await client.submit("nap")).id
            await client.wait(slept)
    monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 0)
    for _ in range(2):
        async with serving(store) as edge:
            tasks = before, lost, slept, await logged(edge)
            assert await read_all(edge, lost) == []
            assert [await incomplete(edge, task) for task in tasks] == [[], [1], [1, 2], []]


async def test_a_leader_notices_that_the_archive_has_gone_back(tmp_path):
    """As on a promoted replica, where its last record would vouch for lines that are not there."""
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 1)
    archive = Archive(volumes, FeedsConfig())
    await archive.append([])
    known = gaps.Gaps(archive, 0, 1000, lambda: 40)
    await known.save(10)
    replicated = await archive.read_record()
    await known.save(20)
    assert not known.affect(12, 15)
    await volumes.query([*await volumes.sizes()], "DELETE FROM {table}")
    await archive.write_record(*replicated)
    await known.save(30)
    successor = gaps.Gaps(archive, 50, 1000, lambda: 60)
    await successor.load()
    assert (successor.affect(5, 9), successor.affect(12, 15)) == (False, True)
    await volumes.close()


async def test_a_read_that_does_not_wait_is_told_before_lines_are_resent(store, monkeypatch):
    """It would otherwise take the empty log of an ended task for the whole."""
    monkeypatch.setattr(service, "RESEND_WAIT_S", 3600)
    async with serving(store) as edge:
        await logged(edge)
    monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 1 << 62)
    async with serving(store) as edge:
        task = await logged(edge, "feeds_read")
    monkeypatch.setattr(sqlite, "FREE_BYTES_MIN", 0)
    async with serving(store) as edge:
        part = await read(edge, task, LOG, wait_s=0)
        assert (part.count, part.ended, part.incomplete_attempts) == (0, 0, [1])


async def test_lines_that_were_evicted_unstored_are_reported(store, monkeypatch):
    """Their attempt may end after storing has caught up."""
    async with serving(store) as edge:
        task, writer = await running(edge)
        await writer.send(block(task, LOG, 1, "a"))
        flood = (block(task + 1 + n, LOG, 1, ["x" * 100_000]) for n in range(30))
        monkeypatch.setattr("cronoq_server.feeds.memory.ACTIVE_S", -1)
        await writer.send(block(task, LOG, 2, "b"), *flood)
        await writer.complete()
        assert (await read_all(edge, task), await incomplete(edge, task)) == (["a"], [1])
    async with serving(store) as edge:
        assert await incomplete(edge, task) == [1]


async def test_too_many_gaps_are_merged_and_not_forgotten(tmp_path, monkeypatch):
    """The closest two become one."""
    monkeypatch.setattr(gaps, "GAPS_MAX", 2)
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 0)
    await volumes.insert(1, [])
    for since, until in (0, 10), (20, 50), (60, 70), (80, 90):
        known = gaps.Gaps(Archive(volumes, FeedsConfig()), since, 1000, int)
        await known.save(until)
    assert [end for end in range(5, 90, 10) if known.affect(0, end)] == [15, 55, 65, 75]
    assert await volumes.query([1], "SELECT count(*) FROM {table}") == [(1,)]
    await volumes.close()


@pytest.mark.parametrize("max_bytes", [1, 1000])
async def test_a_resent_row_inside_another_makes_no_gap(tmp_path, max_bytes):
    """It ends first, and so is listed first."""
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 0)
    archive, key, read = Archive(volumes, FeedsConfig()), (1, ""), [0]
    for first, last in (1, 9), (10, 18), (14, 14), (19, 25):
        entries = task_pb2.FeedEntries(entries=[{"content": b"x"}] * (last - first + 1))
        await archive.append([(key, Block(1, first, last, entries.SerializeToString()))])
    while block := await archive.read(key, Position(1, read[-1]), max_bytes):
        read += range(block.first, block.last + 1)
    await volumes.close()
    assert read == list(range(26))


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_erased_lines_make_room_before_the_oldest_go(tmp_path, is_emptied):
    """Their volume is empty, or a scrub has shrunk it."""
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 99)
    archive = Archive(volumes, FeedsConfig(total_bytes=8 << 20))
    large = Block(1, 1, 1, bytes(3 << 20))
    await archive.append([((1, ""), large)])
    await archive.append([((2, ""), large), ((3, ""), Block(1, 1, 1, b"line"))])
    await archive.erase([2, 3] if is_emptied else [2])
    if not is_emptied:
        await archive.scrub()
    await archive.append([((4, ""), large)])
    assert await archive.tasks_after(0, 1) == [1]
    await volumes.close()
