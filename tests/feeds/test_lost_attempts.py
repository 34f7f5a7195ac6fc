"""Logs and live output when a rejection or a restore would repeat an attempt's number."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from cronoq_server._proto import workers_pb2
from cronoq_server.backup import back_up
from cronoq_server.feeds import losses
from cronoq_server.stores import StoreSettings
from cronoq_server.stores.forks import LOSS_SHOWN_FOR, Fork, Lineage
from cronoq_server.stores.sqlite.file import SqliteSettings
from tests.api.conftest import serving
from tests.feeds.test_repeated_attempts import assert_refused
from tests.feeds.writer import LIVE, LOG, Writer, block, poll, read, read_all, running, texts


class File:
    """A SQLite store and its backup."""

    def __init__(self, directory):
        self.path, self._backup = directory / "queue.db", directory / "backup.db"

    def serving(self):
        """A server on the store."""
        return serving(f"[store]\nkind = 'sqlite'\npath = '{self.path}'\n")

    def back_up(self):
        """As the command does."""
        back_up(StoreSettings("sqlite", sqlite=SqliteSettings(str(self.path))), self._backup)

    def restore(self):
        """Leaves the stored logs as they are, so that they are newer than the store."""
        for name in ("queue.db-wal", "queue.db-shm"):
            self.path.with_name(name).unlink(missing_ok=True)
        shutil.copy(self._backup, self.path)


@asynccontextmanager
async def after_a_lost_attempt(file):
    """Yields a server on the restored file, the task, and how the lost run's worker resumes."""
    async with file.serving() as edge:
        task = await edge.submit(pool="default")
        file.back_up()
        lost = Writer(await edge.worker())
        await lost.lease()
        await lost.send(block(task, LOG, 1, "abc"), block(task, LIVE, 1, "abc"))
    file.restore()
    async with file.serving() as edge:
        yield edge, task, {"session_token": lost.worker.registered.session_token}


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Returning workers wait until a test lowers `QUIET_S`."""
    monkeypatch.setattr(losses, "QUIET_S", 3600)
    monkeypatch.setattr(losses, "HOLD_MAX_S", 3600)
    return File(tmp_path)


@pytest.mark.parametrize("feed", [LOG, LIVE])
async def test_a_run_that_wrote_and_rejected_keeps_its_entries_apart(edge, feed):
    """EN-50."""
    task, writer = await running(edge)
    await writer.send(block(task, feed, 1, "abc"))
    reports = workers_pb2.Reports(number=1)
    reports.reports.add(nack={"lease": writer.held.lease})
    await writer.worker.say(reports=reports)
    await writer.lease()
    await writer.send(block(task, feed, 1, "VWXYZ", attempt=writer.held.attempt))

    assert await read_all(edge, task, feed) == list("abcVWXYZ")
    assert await read_all(edge, task, feed, attempt=2) == list("VWXYZ")


@pytest.mark.parametrize("feed", [LOG, LIVE])
async def test_another_worker_repeats_the_number(file, feed):
    """Neither stored nor resent entries of the lost run are read, and its position is refused."""
    async with after_a_lost_attempt(file) as (edge, task, resume):
        await assert_refused(read(edge, task, feed, attempt=1, after=3, wait_s=0))
        writer = Writer(await edge.worker())
        await writer.lease()
        assert writer.held.attempt == 1
        await writer.send(block(task, feed, 1, "VW"))
        returned = Writer(await edge.worker(resume=resume))
        await returned.send(block(task, feed, 3, "cd"))
        await writer.send(block(task, feed, 3, "XYZ"))
        await writer.complete()
        await returned.send(block(task, feed, 6, "f"))

        assert await read_all(edge, task, feed) == list("VWXYZ")
        await assert_refused(read(edge, task, feed, attempt=1, after=3, wait_s=0))


async def test_new_worker_that_proposes_a_token_is_not_held_back(file):
    """It has no entries of a lost run, and still finds a session whose answer it missed."""
    async with after_a_lost_attempt(file) as (edge, _, _):
        for number in (1, 2):
            proposal = workers_pb2.Resume(session_token=bytes(range(16)), number=number)
            writer = Writer(await edge.worker(proposal=proposal))
            await writer.lease()
            assert writer.held.attempt == 1


@pytest.mark.parametrize("feed", [LOG, LIVE])
async def test_the_worker_of_the_lost_run_gets_the_next_number(file, feed, monkeypatch):
    """Its old handler may write on beside the new one."""
    async with after_a_lost_attempt(file) as (edge, task, resume):
        writer = Writer(await edge.worker(resume=resume))
        await writer.send(block(task, feed, 1, "ab"))
        monkeypatch.setattr(losses, "QUIET_S", 0)
        await writer.send(block(task, feed, 3, "c"), until=None)
        await writer.lease()
        assert writer.held.attempt == 2
        await writer.send(block(task, feed, 4, "d"), block(task, feed, 1, "XY", attempt=2))

        assert await read_all(edge, task, feed) == ["X", "Y"]


async def test_positions_after_a_loss_resume_until_the_next_one(file):
    """In reads and in polls, and under a later leader."""
    async with after_a_lost_attempt(file) as (edge, task, _):
        writer = Writer(await edge.worker())
        await writer.lease()
        await writer.send(block(task, LOG, 1, "VWXYZ"), block(task, LIVE, 1, "VWXYZ"))
        part = await read(edge, task, LIVE, wait_s=60)
        assert (texts(part), part.missed) == (list("VWXYZ"), 0)
        assert part.first < 1 << 53
        assert await poll(edge, [(task, 1, part.first + 2), (task, 1, 3)]) == ["YZ", None]
    async with file.serving() as edge:
        assert await read_all(edge, task, LOG, attempt=1, after=part.first + 2) == ["Y", "Z"]


async def test_an_attempt_that_the_store_kept_goes_on(file):
    """With its worker's resent entries, and its reader's position."""
    async with file.serving() as edge:
        task, writer = await running(edge)
        file.back_up()
    file.restore()
    async with file.serving() as edge:
        token = writer.worker.registered.session_token
        resume = {"session_token": token, "leases": [writer.held.lease]}
        returned = Writer(await edge.worker(resume=resume))
        await returned.send(block(task, LIVE, 1, "abcd"))
        assert await read_all(edge, task, LIVE, attempt=1, after=2) == ["c", "d"]

        newer, other = await running(edge)
        await other.send(block(newer, LIVE, 1, "x"))
        assert (await read(edge, newer, LIVE, wait_s=0)).first == 1


def test_a_worker_is_screened_for_a_day_from_its_return_however_late():
    """One that began after the loss is not, until the next loss."""
    day, secret = LOSS_SHOWN_FOR, b"t" * 16
    first, second = (Fork(n << 40, n * day, "", 1, 1, 9, 99, keeps_cursors=False) for n in (1, 2))
    known = losses.Losses(Lineage(forks=(first,)), 0, Mock())
    loss, mark = known.admit(secret, 30 * day)
    assert loss == first
    assert known.admit(secret + mark, 31 * day - 1) == (first, mark)
    assert known.admit(secret + mark, 31 * day) == (None, mark)

    loss, mark = known.admit(None, day + 1)
    assert loss is None
    assert known.admit(secret + mark, day + 2) == (None, mark)
    later = losses.Losses(Lineage(forks=(first, second)), 0, Mock())
    assert later.admit(secret + mark, 30 * day)[0] == second


async def test_a_lost_handler_that_writes_on_does_not_hold_the_slots_for_good(monkeypatch):
    """After `HOLD_MAX_S`, a dropped entry no longer begins the wait again."""
    monkeypatch.setattr(losses, "HOLD_MAX_S", 0)
    monkeypatch.setattr(losses, "QUIET_S", 0)
    offered, attempts = asyncio.Queue(), Mock(**{"may_write.return_value": False})
    quarantine = losses.Quarantine(attempts, Fork(1, 1, "", 1, 1, 9, 99), 1, 4, offered.put_nowait)
    quarantine.wait_for_quiet()
    monkeypatch.setattr(losses, "QUIET_S", 3600)
    assert not quarantine.screen([((7, "default"), 1, 1, 1, b"", False)], set())
    assert await asyncio.wait_for(offered.get(), 60) == 4
