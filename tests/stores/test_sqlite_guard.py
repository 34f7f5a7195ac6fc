"""SQLite files that are misplaced under a running server, or unusable from the start."""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cronoq_server.engine.model import SECOND
from cronoq_server.engine.mutations import TaskDeleted
from cronoq_server.stores.base import Fenced, Unavailable, Unusable
from cronoq_server.stores.sqlite import SqliteStore
from cronoq_server.stores.sqlite.file import (
    SqliteSettings,
    connect,
    journal_paths,
    orphan_marker_of,
)
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.testing.builders import batch, inserted
from cronoq_server.testing.store_suite import acquire, ids, lead, recovered
from tests.stores.test_sqlite_file import HandClock, store_at


@pytest.fixture
def path() -> Iterator[Path]:
    """In a directory that, unlike `tmp_path`, can be opened to other users."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory, "queue.db")


@pytest.mark.parametrize("by_commit", [False, True])
async def test_a_moved_file_ends_the_term_until_it_is_back(path: Path, by_commit: bool) -> None:
    """Meanwhile nobody leads at its path, and no new file appears there."""
    clock = HandClock()
    async with store_at(path, clock) as store, store_at(path) as standby, store_at(path) as late:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        assert await acquire(standby) is None
        moved = path.with_name("moved.db")
        move(path, moved)
        clock.now += 3 * SECOND
        with pytest.raises(Fenced, match="moved"):
            await (store.commit(term, batch(2, inserted(2))) if by_commit else term.check())
        for running in (store, standby):
            with pytest.raises(Unavailable, match="move it back"):
                await acquire(running)
        with pytest.raises(Unusable, match="move the file back"):
            await acquire(late)
        move(moved, path)
        assert ids((await recovered(store, await lead(store))).live) == [1]


@pytest.mark.parametrize(("deleted", "kept"), [(["-orphaned"], [1, 2]), (["-wal", "-shm"], [1])])
async def test_the_log_of_a_deleted_database_awaits_a_decision(
    path: Path, deleted: list[str], kept: list[int]
) -> None:
    """A move to another file system is a copy and a deletion, so a checkpoint misses the copy."""
    moved = path.with_name("moved.db")
    async with store_at(path) as store:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        with closing(sqlite3.connect(path)) as db:
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        await store.commit(term, batch(2, inserted(2)))
        shutil.copy(path, moved)
        await asyncio.to_thread(path.unlink)
        with pytest.raises(Fenced, match="only in the write-ahead log"):
            await store.commit(term, batch(3, inserted(3)))
        move(moved, path)
        with pytest.raises(Unavailable, match="restart the server once it is back"):
            await acquire(store)
    for opens in (stored_ids, open_existing):
        with pytest.raises(Unusable, match=r"delete queue\.db-orphaned"):
            opens(path)
    for suffix in deleted:
        await asyncio.to_thread(Path(f"{path}{suffix}").unlink)
    assert stored_ids(path) == kept
    assert not orphan_marker_of(path).exists()


async def test_the_log_of_a_replaced_database_is_not_replayed_into_the_new_one(path: Path) -> None:
    """As when a backup is put in place while the server runs."""
    backup = path.with_name("backup.db")
    async with store_at(path) as store:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        with closing(sqlite3.connect(path)) as db:
            db.execute("VACUUM INTO ?", (str(backup),))
        await store.commit(term, batch(2, inserted(2)))
        await asyncio.to_thread(backup.replace, path)
        with pytest.raises(Fenced):
            await store.commit(term, batch(3, inserted(3)))
        assert not any(journal.exists() for journal in journal_paths(path))
    with pytest.raises(Unusable, match="for any other, delete it"):
        stored_ids(path)
    orphan_marker_of(path).unlink()
    assert stored_ids(path) == [1]


def stored_ids(path: Path) -> list[int]:
    """The tasks in an intact file."""
    with closing(connect(SqliteSettings(str(path)))) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return [task_id for (task_id,) in db.execute("SELECT id FROM cronoq_all_tasks ORDER BY id")]


@pytest.mark.parametrize("suffix", ["", "-shm"])
async def test_a_program_may_read_the_files_of_its_own_store(path: Path, suffix: str) -> None:
    """That drops its locks, without which the next visitor resets the index and deletes the log."""
    file = Path(f"{path}{suffix}")

    async def is_locked() -> bool:
        lock = (
            "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        )
        visitor = await asyncio.create_subprocess_exec(
            sys.executable, "-c", lock, file, stderr=asyncio.subprocess.DEVNULL
        )
        return await visitor.wait() != 0

    async with store_at(path) as store:
        term = await lead(store)
        await asyncio.to_thread(file.read_bytes)
        assert not await is_locked()
        await store.commit(term, batch(1, inserted(1)))
        assert await is_locked()
    assert not await is_locked()


def move(source: Path, target: Path) -> None:
    """Renames a file to a name that must be free."""
    assert not target.exists()
    source.rename(target)


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm"])
async def test_acknowledged_commits_survive_a_separated_journal(path: Path, suffix: str) -> None:
    """The database file alone holds them afterwards."""
    moved = path.with_name("moved")
    async with store_at(path) as store:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        move(Path(f"{path}{suffix}"), moved)
        with pytest.raises(Fenced):
            await store.commit(term, batch(2, inserted(2)))
    async with store_at(path if suffix else moved) as store:
        assert ids((await recovered(store, await lead(store))).live) == [1]


async def test_a_removed_log_is_saved_although_a_reader_has_made_an_empty_one(path: Path) -> None:
    """The copy shows that without the checkpoint that the last connection makes as it closes."""
    async with store_at(path) as store:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        replace_journals(path, "-wal")
        with pytest.raises(Fenced):
            await store.commit(term, batch(2, inserted(2)))
        copy = shutil.copy(path, path.with_name("copy.db"))
    async with store_at(copy) as store:
        assert ids((await recovered(store, await lead(store))).live) == [1]


async def test_a_log_that_is_removed_from_a_full_disk_is_saved_once_there_is_room(path) -> None:
    """Until then the server must not exit, since only it has the log open."""
    async with store_at(path) as store:
        term = await lead(store)
        await store.commit(term, batch(1, inserted(1)))
        with no_room():
            with pytest.raises(Unavailable):
                await store.commit(term, batch(2, inserted(2)))
            journal_paths(path)[0].unlink()
            with pytest.raises(Fenced):
                await store.commit(term, batch(2, inserted(2)))
            with pytest.raises(Unavailable, match="do not stop"):
                await acquire(store)
        with pytest.raises(Unusable, match="was removed"):
            await acquire(store)
        copy = shutil.copy(path, path.with_name("copy.db"))
    with closing(sqlite3.connect(copy)) as db:
        db.execute("UPDATE cronoq_leader SET holder = NULL, expires_at = 0, process = NULL")
        db.commit()
    async with store_at(copy) as store:
        assert ids((await recovered(store, await lead(store))).live) == [1]


@contextmanager
def no_room() -> Iterator[None]:
    """Makes this process's writes fail beyond a file's first page."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


async def test_the_loss_of_both_journals_to_another_program_is_reported(path: Path) -> None:
    """Without shared locks, a checkpoint could overwrite that program's commits."""
    async with store_at(path) as store:
        term = await lead(store)
        replace_journals(path, "-wal", "-shm")
        with pytest.raises(Fenced, match="may be lost"):
            await store.commit(term, batch(1, inserted(1)))


async def test_the_loss_of_both_journals_is_reported_by_a_stop_too(path: Path) -> None:
    """It may come before the leader's next check."""
    async with store_at(path) as store:
        await lead(store)
        replace_journals(path, "-wal", "-shm")
    assert store.has_lost_commits


def replace_journals(path: Path, *suffixes: str) -> None:
    """Puts empty files in their place."""
    for suffix in suffixes:
        Path(f"{path}{suffix}").unlink()
        Path(f"{path}{suffix}").touch()


def test_a_damaged_schema_ends_the_start(path: Path) -> None:
    """SQLite's message then has invalid UTF-8."""
    connect(SqliteSettings(str(path))).close()
    path.write_bytes(path.read_bytes().replace(b"CREATE TABLE", b"CREATE T\xc1BLE"))
    with pytest.raises(Unusable, match="malformed"):
        connect(SqliteSettings(str(path)))


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN IMMEDIATE"])
async def test_a_journal_that_cannot_be_saved_is_reported(path: Path, begin: str) -> None:
    """Another connection's transaction keeps the checkpoint from completing."""
    store = SqliteStore(SqliteSettings(str(path), busy_timeout=0))
    try:
        term = await lead(store)
        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            other.execute(begin)
            other.execute("SELECT * FROM sqlite_master").fetchall()
            move(path, path.with_name("moved.db"))
            with pytest.raises(Fenced, match=r"only in the write-ahead log.*locked"):
                await store.commit(term, batch(1, inserted(1)))
    finally:
        await store.close()


async def test_only_one_leads_after_all_files_were_deleted(path: Path) -> None:
    """The old leader acknowledges nothing more, and leaves the new files alone."""
    async with store_at(path) as second:
        async with store_at(path) as first:
            old = await lead(first)
            for file in list(path.parent.iterdir()):
                file.unlink()
            new = await lead(second)
            with pytest.raises(Fenced, match="replaced"):
                await first.commit(old, batch(1, inserted(1)))
        await second.commit(new, batch(1, inserted(2)))
        assert ids((await recovered(second, new)).live) == [2]


async def test_a_standby_with_a_shorter_lease_and_a_fast_clock_waits(path: Path) -> None:
    """The holder's lease length is in the file."""
    ahead = HandClock()
    ahead.now += 3600 * SECOND
    standby = SqliteStore(SqliteSettings(str(path), lease_ttl=SECOND), clock=ahead)
    async with store_at(path, HandClock()) as store:
        await lead(store)
        for _ in range(10):
            assert await acquire(standby) is None
            ahead.now += SECOND
        await lead(standby)
    await standby.close()


@contextmanager
def unprivileged() -> Iterator[None]:
    """Gives up root, to whom file modes do not apply."""
    user = os.geteuid()
    os.seteuid(user or 65534)
    try:
        yield
    finally:
        os.seteuid(user)


@pytest.mark.parametrize(
    ("directory", "file", "message"),
    [(0o777, 0o000, "owner"), (0o777, 0o444, "owner"), (0o555, 0o666, "is not writable")],
)
def test_missing_permissions_end_the_start(
    path: Path, directory: int, file: int, message: str
) -> None:
    """Waiting would not help."""
    settings = SqliteSettings(str(path))
    connect(settings).close()
    path.chmod(file)
    path.parent.chmod(directory)
    with pytest.raises(Unusable, match=message), unprivileged():
        connect(settings)


def test_a_directory_ends_the_start(tmp_path: Path) -> None:
    """A container runtime creates one when the file to be mounted is missing."""
    with pytest.raises(Unusable, match="is a directory"):
        connect(SqliteSettings(str(tmp_path)))


@pytest.mark.parametrize("head", [b"", b"S"])
@pytest.mark.parametrize("is_linked", [False, True])
def test_an_empty_file_beside_a_log_ends_the_start(tmp_path: Path, is_linked, head) -> None:
    """A copy that failed leaves one. The log, which SQLite would delete, has the last commits."""
    source, copy, link = (tmp_path / name for name in ("source.db", "copy.db", "link.db"))
    link.symlink_to(copy)
    settings = SqliteSettings(str(link if is_linked else copy))
    with closing(connect(SqliteSettings(str(source)))) as db:
        db.execute("CREATE TABLE late AS SELECT 7")
        shutil.copy(f"{source}-wal", f"{copy}-wal")
        copy.write_bytes(head)
        with pytest.raises(Unusable, match=r"empty beside copy\.db-wal"):
            connect(settings)
        shutil.copy(source, copy)
    with closing(connect(settings)) as db:
        assert db.execute("SELECT * FROM late").fetchall() == [(7,)]


def test_an_old_sqlite_is_refused(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message names the oldest that works."""
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    with pytest.raises(Unusable, match=r"3\.35 or newer"):
        connect(SqliteSettings(str(path)))


async def test_a_stop_empties_the_log_after_a_deletion(path: Path) -> None:
    """Closing does not while another program has the file open, and the log has the old pages."""
    async with store_at(path, HandClock()) as store:
        term = await lead(store)
        with closing(sqlite3.connect(path)) as db:
            db.execute("SELECT * FROM cronoq_leader").fetchall()
            await store.commit(term, batch(1, inserted(1), inserted(2)))
            await store.commit(term, batch(2, TaskDeleted(1)))
            await store.commit(term, batch(3, TaskDeleted(2)))
            assert await asyncio.to_thread(os.path.getsize, f"{path}-wal") > 0
            await store.release_leadership(term)
            assert await asyncio.to_thread(os.path.getsize, f"{path}-wal") == 0
