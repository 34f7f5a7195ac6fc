"""Nothing of a deleted task stays in the tables, or in a SQLite file."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from cronoq_server.backup import _copy_file
from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import TaskDeleted
from cronoq_server.stores.base import FinishedQuery
from cronoq_server.testing.builders import changed, inserted
from cronoq_server.testing.store_suite import ids
from tests.stores.group_suite import mixed
from tests.stores.raw import marked, marker
from tests.stores.test_postgres_tables import segments
from tests.stores.test_retention import Log
from tests.stores.test_sqlite import SqlitePlace


@pytest.fixture
async def sqlite(tmp_path):
    """A log on a fresh file."""
    place = SqlitePlace(tmp_path / "cronoq.db")
    yield await Log(place, await place.open()).take_over()
    await place.close()


@pytest.fixture
async def pg(postgres):
    """A log on PostgreSQL."""
    return await Log(postgres, postgres.open_with(segment_rows=200)).take_over()


@pytest.fixture(params=["sqlite", "postgres"])
def log(request, sqlite, pg):
    """Each SQL store."""
    return sqlite if request.param == "sqlite" else pg


async def files(log):
    """The bytes of the database and of its write-ahead log, after the next renewal."""
    settings = log.place.settings
    log.place.clocks[log.store].mono_offset += settings.lease_renew
    await log.term.check()
    return read_files(settings.path)


def read_files(path):
    """The bytes of a database and its write-ahead log."""
    return Path(path).read_bytes() + Path(f"{path}-wal").read_bytes()


def without_gaps(content):
    """Leaves out the space between the cell pointers and the cells of each B-tree page.

    When SQLite rebuilds a page to balance a tree, it does not clear that space.
    """
    pages = [content[start : start + 4096] for start in range(0, len(content), 4096)]
    return b"".join(
        page[int.from_bytes(page[5:7]) :] if page[0] in (2, 5, 10, 13) else page for page in pages
    )


async def test_a_deleted_task_leaves_every_row(log):
    """From a row of its own, a group and a mixed group, whose other members stay whole."""
    rows = [*mixed(1, 1), *log.submitted(range(3, 9)), *mixed(10, 15)]
    numbers, deleted = ids(rows), {1, 3, 8, 10, 12, 15}
    await log.write(*rows, *(changed(n, Status.RUNNING) for n in numbers))
    await log.write(*log.retried(numbers))
    await log.write(*log.ended(numbers))
    await log.write(*map(TaskDeleted, deleted))
    assert await log.stored() == set(numbers) - deleted
    found = sorted(await log.store.load_tasks(numbers), key=lambda task: task.task_id)
    assert [task.spec for task in found] == [r.spec for r in rows if r.task_id not in deleted]
    by_key = FinishedQuery(keys=tuple(marker("key", n) for n in numbers))
    assert sorted(ids((await log.store.find_finished(by_key)).tasks)) == [11, 13, 14]


async def test_a_moved_task_leaves_its_original_row(pg):
    """Parents are moved when the mark passes them, and their segment stays."""
    rows = [*mixed(1, 1), *mixed(3, 8)]
    await pg.write(*rows, *pg.retried(ids(rows)))
    await pg.write(*pg.ended([1, 5]))
    await pg.prune(21, keep=(1, 5))
    assert await pg.place.select("SELECT id FROM cronoq_tasks_0 ORDER BY id") == [(1,), (5,)]
    by_key = FinishedQuery(keys=(marker("key", 5),))
    assert ids((await pg.store.find_finished(by_key)).tasks) == [5]
    await pg.write(TaskDeleted(1), TaskDeleted(5))
    assert await segments(pg.place) == [0, 1]
    assert await pg.stored() == {3, 4, 6, 7, 8}


async def test_deleted_bytes_leave_the_file(sqlite):
    """After a checkpoint, except for the few stale copies that only a VACUUM removes."""
    log, rng = sqlite, random.Random(0)
    stored: set[int] = set()
    for first in range(1, 1500, 250):
        numbers = range(first, first + 250)
        rows = [
            inserted(
                n,
                at=log.now + (n if rng.random() < 0.2 else 0),
                key=f"{rng.random()}{marker('key', n)}",
                payload=marker("payload", n).encode() * rng.choice((1, 10, 10, 400)),
                tags=(("tag", marker("tag", n)),),
            )
            for n in numbers
        ]
        await log.write(*rows, *log.retried(rng.sample(numbers, 100)))
        for part in (numbers[::2], numbers[1::2]):
            await log.write(*log.ended(part))
        stored.update(numbers)
        deleted = rng.sample(sorted(stored), 150)
        await log.write(*map(TaskDeleted, deleted))
        stored.difference_update(deleted)
        assert marked(without_gaps(await files(log))) == stored
    assert len(marked(await files(log)) - stored) < 900 // 20
    with closing(sqlite3.connect(log.place.settings.path)) as db:
        db.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE)")
    assert marked(await files(log)) == stored
    assert set(ids(await log.store.load_tasks(range(1, 1501)))) == stored


async def test_a_reader_only_postpones_the_erasure(sqlite):
    """Commits go on while it keeps the old pages in the log."""
    log = sqlite
    await log.write(*mixed(1, 4), *log.ended(range(1, 5)))
    with closing(sqlite3.connect(log.place.settings.path)) as reader:
        reader.executescript("BEGIN; SELECT * FROM cronoq_leader")
        await log.write(TaskDeleted(2))
        assert 2 in marked(await files(log))
        await log.write(TaskDeleted(3))
    assert marked(await files(log)) == {1, 4}


async def test_a_backup_has_no_stale_duplicates(sqlite, tmp_path):
    """After a restore, they would outlive the deletion of their tasks."""
    await sqlite.write(*mixed(1, 600), *sqlite.ended(range(1, 601)))
    _copy_file(Path(sqlite.place.settings.path), tmp_path / "backup.db")
    content = (tmp_path / "backup.db").read_bytes()
    assert content.count(b"<output:") == 600
    assert content.count(b"<key:") == without_gaps(content).count(b"<key:")
