"""The SQLite store keeps the contract of the stores, on a real file."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import JournalAppended, Tombstone
from cronoq_server.stores.base import FinishedQuery, Leadership, Store
from cronoq_server.stores.sqlite import SqliteStore, reads, tombstones
from cronoq_server.stores.sqlite.file import SqliteSettings, connect
from cronoq_server.testing.builders import batch, changed, inserted
from cronoq_server.testing.store_suite import *  # noqa: F403 (a store's tests are the suite)
from cronoq_server.testing.store_suite import Place, finished, ids, recovered, written
from cronoq_server.testing.store_suite.optional import STEP
from tests.stores.durable_suite import *  # noqa: F403
from tests.stores.durable_suite import GARBAGE
from tests.stores.group_suite import *  # noqa: F403


class HandClock:
    """Clocks of a replica that can be stopped and moved."""

    def __init__(self) -> None:
        self.wall_offset = 0
        self.mono_offset = 0

    def wall(self) -> int:
        """See `LeaseClock.wall`."""
        return time.time_ns() + self.wall_offset

    def mono(self) -> int:
        """See `LeaseClock.mono`."""
        return time.monotonic_ns() + self.mono_offset


class SqlitePlace:
    """A file in a directory of its own."""

    def __init__(self, path: Path) -> None:
        self.settings = SqliteSettings(str(path))
        self.clocks: dict[Store, HandClock] = {}

    async def open(self) -> Store:
        """See `Place.open`."""
        clock = HandClock()
        store = SqliteStore(self.settings, clock=clock)
        self.clocks[store] = clock
        return store

    async def lapse(self, store: Store, _leadership: Leadership, /) -> None:
        """See `Place.lapse`: its lease has run out, and what it renews has run out too."""
        self.clocks[store].wall_offset = -3600 * 1_000_000_000
        self.execute("UPDATE cronoq_leader SET expires_at = 0, process = ?", '{"lease_ttl": 0}')

    async def open_as(self, shard: int) -> Store:
        """See `SqlPlace.open_as`."""
        settings = msgspec.structs.replace(self.settings, shard=shard)
        clock = HandClock()
        store = SqliteStore(settings, clock=clock)
        self.clocks[store] = clock
        return store

    async def spoil(self, table: str, column: str, key: str, value: object) -> None:
        """See `SqlPlace.spoil`."""
        self.execute(f"UPDATE {table} SET {column} = ? WHERE {key} = ?", GARBAGE, value)

    async def remove(self, table: str, key: str, value: object) -> None:
        """See `SqlPlace.remove`."""
        self.execute(f"DELETE FROM {table} WHERE {key} = ?", value)

    def execute(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """What somebody does by hand; returns the rows."""
        db = sqlite3.connect(self.settings.path)
        try:
            with db:
                return db.execute(statement, values).fetchall()
        finally:
            db.close()

    async def select(self, statement: str) -> list[tuple[Any, ...]]:
        """Rows as tuples, in the same way for both dialects."""
        return self.execute(statement)

    async def restart(self) -> None:
        """See `Place.restart`."""
        await self.close()

    async def close(self) -> None:
        """Closes all handles."""
        for store in self.clocks:
            await store.close()
        self.clocks.clear()


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[Place]:
    """A fresh file for each test."""
    made = SqlitePlace(tmp_path / "cronoq.db")
    yield made
    await made.close()


@pytest.mark.parametrize("count", [5, 9, 33, 129, 300, 513, 1025])
async def test_a_batch_of_any_size_is_written_whole(place: Place, count: int) -> None:
    """Statements take rows by the dozen; none is lost between two of them, and none made up."""
    store, leadership = await written(place, *(inserted(n) for n in range(1, count + 1)))
    await store.commit(leadership, batch(2, *(changed(n) for n in range(1, count + 1, 2))))
    found = await recovered(store, leadership)
    assert ids(found.live) == list(range(2, count + 1, 2))
    assert sorted(ids(found.finished)) == list(range(1, count + 1, 2))


async def test_a_string_in_a_numeric_column_hides_no_other_task(place: Any) -> None:
    """What somebody did by hand costs the quick way of reading, and nothing else."""
    store, _ = await written(place, *finished(1), *finished(2, key="a"))
    place.execute("UPDATE cronoq_ends SET at = 'yesterday' WHERE id = 1")
    page = await store.find_finished(FinishedQuery(ids=(1, 2)))
    assert sorted(ids(page.tasks)) == [1, 2]


async def test_a_filter_may_have_more_tags_than_an_expression_has_levels(place: Any) -> None:
    """All of them count."""
    tags = tuple((f"tag-{n}", "x") for n in range(10_001))
    store, _ = await written(place, *finished(1, tags=tags), *finished(2, tags=tags[:-1]))
    page = await store.find_finished(FinishedQuery(filter=TaskFilter(tags=tags)))
    assert ids(page.tasks) == [1]


async def test_text_is_found_in_a_utf16_file(place: Any) -> None:
    """Such a file was created by another program."""
    db = sqlite3.connect(place.settings.path)
    db.executescript("PRAGMA encoding = 'UTF-16le'; CREATE TABLE theirs (x)")
    db.close()
    failed = [inserted(2), changed(2, Status.FAILED, message="a Needle")]
    store, _ = await written(place, *finished(1, tags=(("t", "needle"),)), *failed, *finished(3))
    page = await store.find_finished(FinishedQuery(filter=TaskFilter(text="needle")))
    assert ids(page.tasks) == [1, 2]


async def test_text_is_found_if_sqlite_was_built_with_icu(place: Any) -> None:
    """Its `lower` decodes blobs, folds all of Unicode, and follows the locale, here Turkish."""

    def lower(value: str | bytes | None) -> str | None:
        text = value.decode(errors="replace") if isinstance(value, bytes) else value
        return text and text.replace("I", "\N{LATIN SMALL LETTER DOTLESS I}").lower()

    text = "Émile Иван INVOICE"
    failed = [inserted(3), changed(3, Status.FAILED, message=text)]
    await written(place, *finished(1, key=text), *finished(2, tags=(("t", text),)), *failed)
    with closing(connect(place.settings)) as db:
        db.create_function("lower", 1, lower)
        for part in ("ÉMILE", "Иван", "invoice", "i", "Пётр", "absent"):
            page = reads.page(db, FinishedQuery(filter=TaskFilter(text=part)))
            assert ids(page.tasks) == ([1, 2, 3] if part.lower() in text.lower() else []), part


async def test_the_tombstones_of_a_task_are_found_without_a_scan(place: Any) -> None:
    """Also in a file that lacked the index, and with statistics of a nearly empty table."""
    removed = [Tombstone(n, 1, "default", Status.FAILED, 1, 0) for n in range(1, 1001)]
    await written(place, removed[0])
    place.execute("DROP INDEX IF EXISTS cronoq_tombstones_by_id")
    with closing(connect(place.settings)) as db:
        db.execute("ANALYZE")
        tombstones.write(db, batch(2, *removed))
        instructions: list[None] = []
        db.set_progress_handler(lambda: instructions.append(None), 1)
        assert tombstones.load(db, [7]) == [removed[6]]
        tombstones.redact(db, [7])
    assert len(instructions) < len(removed)


async def test_a_journal_may_be_longer_than_the_longest_string(place: Any) -> None:
    """Its small and large entries come back in order."""
    sizes = (1, 60_000, 2, 30_000, 30_001, 3)
    entries = [msgspec.structs.replace(STEP, content=bytes(size)) for size in sizes]
    await written(place, inserted(1), *(JournalAppended(1, *row) for row in enumerate(entries, 1)))
    with closing(connect(place.settings)) as db:
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 100_000)
        assert reads.journal(db, 1) == entries


async def test_the_specs_of_ended_tasks_may_be_longer_than_the_longest_string(place: Any) -> None:
    """Small and large ones come back whole, in order."""
    tags = [(("note", "é" * size),) for size in (1, 8_000, 8_200, 40_000, 2, 40_001)]
    tasks = [inserted(number, tags=own) for number, own in enumerate(tags, 1)]
    await written(place, *tasks, *map(changed, range(1, len(tags) + 1)))
    with closing(connect(place.settings)) as db:
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 250_000)
        found, _ = reads.ends_before(db, (1 << 62, 0))
    assert [task.spec.tags for task in reversed(found)] == tags
