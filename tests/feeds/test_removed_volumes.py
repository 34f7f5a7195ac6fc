"""SQLite reports success for writes to a deleted file, so the volumes have to notice."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from cronoq_server.feeds.archive import stored_id
from cronoq_server.feeds.sqlite import SqliteVolumes
from cronoq_server.stores.base import Unavailable

OLD, NEW = ((stored_id(task), "default", 1, 1, 1, b"line") for task in (1, 2))


@pytest.fixture
async def volumes(tmp_path: Path) -> AsyncIterator[SqliteVolumes]:
    """With one open volume."""
    opened = SqliteVolumes(str(tmp_path / "q.db"), 2)
    await opened.insert(1, [OLD])
    yield opened
    await opened.close()


@pytest.mark.parametrize(("pattern", "kept"), [("*", []), ("*.db", []), ("*-wal", [OLD])])
async def test_rows_in_a_deleted_file_do_not_count_as_stored(
    volumes: SqliteVolumes, tmp_path: Path, pattern: str, kept: list[object]
) -> None:
    """An operator may delete logs to make room; the next try stores the rows."""
    for file in (tmp_path / "q.db-logs").glob(pattern):
        file.unlink()
    with pytest.raises(Unavailable, match="while in use"):
        await volumes.insert(1, [NEW])
    await volumes.sizes()
    await volumes.insert(1, [NEW])
    assert await volumes.query([1], "SELECT * FROM {table}") == [*kept, NEW]


async def test_rows_of_a_replaced_file_do_not_count_as_erased(
    volumes: SqliteVolumes, tmp_path: Path
) -> None:
    """As after the directory was moved to another disk, and linked."""
    logs = tmp_path / "q.db-logs"
    shutil.copytree(logs, tmp_path / "other")
    shutil.rmtree(logs)
    logs.symlink_to("other")
    with pytest.raises(Unavailable, match="while in use"):
        await volumes.erase([1], [OLD[0]])
    await volumes.sizes()
    await volumes.erase([1], [OLD[0]])
    assert await volumes.query([1], "SELECT * FROM {table}") == []


@pytest.mark.parametrize("offset", [0, 4096], ids=["header", "rows"])
async def test_a_damaged_volume_is_dropped_and_named(volumes, tmp_path, caplog, offset):
    """Damaged rows show only when they are read."""
    await volumes.insert(7, [NEW])
    await volumes.insert(1, [])  # closes the other
    with (tmp_path / "q.db-logs/7.db").open("r+b") as file:
        file.seek(offset)
        file.write(b"x" * 4096)
    if offset:
        with pytest.raises(Unavailable):
            await volumes.query([1, 7], "SELECT * FROM {table}")
    assert list(await volumes.sizes()) == [1]
    assert await volumes.query([1], "SELECT * FROM {table}") == [OLD]
    assert "7.db" in caplog.text


async def test_an_emptied_volume_is_dropped_and_named(volumes, tmp_path, caplog):
    """A failed copy leaves one, which SQLite would take for a new volume without a word."""
    logs = tmp_path / "q.db-logs"
    shutil.copy(logs / "1.db-wal", logs / "7.db-wal")
    (logs / "7.db").touch()
    assert list(await volumes.sizes()) == [1]
    assert await volumes.query([1], "SELECT * FROM {table}") == [OLD]
    assert [vars(record)["action"] for record in caplog.records] == ["feed_volume_damaged"]
    assert not list(logs.glob("7.*"))


async def test_a_volume_whose_schema_is_no_text_is_dropped(volumes, tmp_path):
    """The driver fails to decode SQLite's message."""
    await volumes.insert(7, [NEW])
    file = tmp_path / "q.db-logs/1.db"
    file.write_bytes(file.read_bytes().replace(b"CREATE TABLE", b"CREATE T\xffBLE"))
    assert list(await volumes.sizes()) == [7]


@pytest.mark.parametrize(
    ("intact", "damaged"),
    [
        (b"format 3\0\x10\0\x02", b"format 3\0\x10\0\x06"),
        (b"\0\0\0\x01\0\0\0\x04", b"\0\0\0\x01\0\0\0\x05"),
        (b"entries blob", b"entrier blob"),
        (b"\x14\x80\0", b"\x15\x80\0"),
        (b"\x06\x06\x1b\x09", b"\x06\x1c\x1b\x09"),
    ],
    ids=["write version", "schema format", "column name", "type of entries", "type of id"],
)
async def test_damage_that_sqlite_does_not_report_stops_no_other_volume(
    volumes, tmp_path, intact, damaged
):
    """The server would fail at every read, or at a value of the wrong type."""
    await volumes.insert(7, [NEW])
    await volumes.insert(1, [])  # closes the other
    file = tmp_path / "q.db-logs/7.db"
    assert intact in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(intact, damaged, 1))

    async def use():
        await volumes.query([1, 7], "SELECT task FROM {table} ORDER BY task")
        await volumes.query([1, 7], "SELECT entries FROM {table}")
        await volumes.insert(7, [OLD])

    with pytest.raises(Unavailable):
        await use()
    assert list(await volumes.sizes()) == [1]


async def test_an_error_drops_no_intact_volume(volumes, tmp_path):
    """Nor one that was just created, and is still empty."""
    (tmp_path / "q.db-logs/7.db").touch()
    with pytest.raises(Unavailable):
        await volumes.query([1], "SELECT nothing FROM {table}")
    assert sorted(await volumes.sizes()) == [1, 7]
    assert await volumes.query([1], "SELECT * FROM {table}") == [OLD]


async def test_a_scrub_that_a_reader_blocks_fails_and_can_be_repeated(
    volumes: SqliteVolumes, tmp_path: Path
) -> None:
    """As during a backup."""
    logs = tmp_path / "q.db-logs"
    with closing(sqlite3.connect(logs / "1.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM blocks")
        await volumes.erase([1], [OLD[0]])
        with pytest.raises(Unavailable):
            await volumes.scrub(1)
    await volumes.scrub(1)
    for file in logs.iterdir():
        assert b"line" not in file.read_bytes()
        assert file.stat().st_mode & 0o077 == 0
