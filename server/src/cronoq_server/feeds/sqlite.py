"""Volumes as SQLite files in a directory beside the store's file, used from one thread."""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, Final, TypeVar

from cronoq_server.feeds.archive import COLUMNS, Row, stored_id
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import journal_paths
from cronoq_server.stores.sqlite.guard import inode_of
from cronoq_server.stores.sqlite.scratch import provide_scratch
from cronoq_server.stores.sqlite.vacuum import vacuum
from cronoq_server.stores.threads import in_thread

T = TypeVar("T")

FREE_BYTES_MIN: Final = 64 * 1024 * 1024
"""Disk space that logs leave to the store."""

ROWS_PER_STATEMENT: Final = 500
"""Each statement has to win the GIL back from a busy event loop, so there are few."""

_SETUP: Final = (
    "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA secure_delete = ON;"
    "PRAGMA cache_size = -512;"  # KiB, for each of many volumes
    f"CREATE TABLE IF NOT EXISTS blocks {COLUMNS.format(bytes='blob')}"
)

log = SafeLogger(__name__)


def directory_of(store_path: str | Path) -> Path:
    """Where the volumes of a store's file are."""
    return Path(f"{os.path.realpath(store_path)}-logs")


def volume_files(directory: Path) -> list[Path]:
    """The volumes in a directory, if there is one.

    Raises:
        OSError: It can't be listed, which `glob` would hide.
    """
    try:
        files = list(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []
    return [file for file in files if file.suffix == ".db" and file.stem.isdecimal()]


def _shows_damage(error: BaseException) -> bool:
    cause = error.__cause__ or error
    if isinstance(cause, UnicodeDecodeError):  # SQLite's message quotes a damaged schema
        return True
    code = getattr(cause, "sqlite_errorcode", 0)
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _is_damaged(file: Path) -> bool:
    try:
        with closing(sqlite3.connect(file)) as connection:
            return bool(connection.execute("PRAGMA integrity_check(1)").fetchone() != ("ok",))
    except SQLITE_ERRORS as error:
        if _shows_damage(error):
            return True
        raise


class SqliteVolumes:
    """See `Volumes`."""

    preferred_bytes = 128 << 20
    """Reads and writes of all logs wait while one volume is scrubbed."""

    def __init__(self, store_path: str, high_water: int) -> None:
        """Opens nothing yet; `high_water` is the highest task id that the store has given out."""
        self._directory = directory_of(store_path)
        self._stale_above: int | None = high_water
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="cronoq-logs")
        self._connections: dict[int, sqlite3.Connection] = {}
        self._inodes: dict[int, dict[Path, tuple[int, int] | None]] = {}  # when last opened
        self._scrubbed: set[int] = set()  # of the others, an earlier leader may have deleted rows
        self._suspects_damage = False
        self._is_used = False
        self._is_closed = False

    async def prepare(self) -> None:
        """Removes stale rows before the store gives out their ids again."""
        if os.path.isdir(self._directory):  # noqa: ASYNC240 (one stat saves a thread)
            await self.sizes()

    async def sizes(self) -> dict[int, int]:
        """See `Volumes.sizes`."""
        try:
            return await self._run(self._sizes)
        except Unavailable:
            if not self._suspects_damage:
                raise
        return await self._run(self._sizes)

    async def insert(self, volume: int, rows: Sequence[Row]) -> int:
        """See `Volumes.insert`."""
        return await self._run(lambda: self._insert(volume, rows))

    async def query(self, volumes: Sequence[int], sql: str, *arguments: object) -> list[Any]:
        """See `Volumes.query`."""
        sql = sql.format(table="blocks")
        named = {str(number): value for number, value in enumerate(arguments, 1)}
        return await self._run(lambda: self._query(volumes, sql, named))

    async def erase(self, volumes: Sequence[int], tasks: Sequence[int]) -> None:
        """See `Volumes.erase`."""
        await self._run(lambda: self._erase(volumes, tasks))

    async def scrub(self, volume: int) -> None:
        """See `Volumes.scrub`."""
        await self._run(lambda: self._scrub(volume))

    async def reclaim(self, volume: int) -> bool:  # noqa: ARG002 - the protocol has it
        """Has nothing to do: SQLite reuses the pages of deleted rows at once."""
        return False

    async def rename(self, volume: int, to: int) -> None:
        """See `Volumes.rename`."""
        await self._run(lambda: self._rename(volume, to))

    async def drop(self, volume: int) -> None:
        """See `Volumes.drop`."""
        await self._run(lambda: self._drop(volume))

    async def close(self) -> None:
        """See `Volumes.close`."""
        self._is_closed = True
        if self._is_used:
            closed = self._thread.submit(self._disconnect)
            self._thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closed))

    async def _run(self, work: Callable[[], T]) -> T:
        if self._is_closed:  # a read may have waited for its turn while the leadership ended
            raise Unavailable(f"{self._directory}: the logs were closed")
        running = in_thread(work, self._thread)
        self._is_used = True
        try:
            return await running
        except (OSError, *SQLITE_ERRORS) as error:
            self._suspects_damage |= _shows_damage(error)
            raise Unavailable(f"{self._directory}: {error}") from error
        finally:
            del running  # its error's traceback leads here

    # In the thread

    def _sizes(self) -> dict[int, int]:
        self._disconnect()
        if self._suspects_damage:
            self._drop_damaged()
        volumes = [int(file.stem) for file in volume_files(self._directory)]
        if self._stale_above is not None:
            # A store that was deleted or restored from a backup gives out old ids again.
            bound = stored_id(self._stale_above)
            for volume in volumes:
                self._open(volume).execute("DELETE FROM blocks WHERE task > ?", (bound,))
            self._stale_above = None
        return {volume: self._size(volume) for volume in volumes}

    def _drop_damaged(self) -> None:
        """Every read needs all volumes, and a file that was set aside would escape erasure."""
        for file in filter(_is_damaged, volume_files(self._directory)):
            self._drop(int(file.stem))
            extra = {"action": "feed_volume_damaged"}
            log.error("%s was damaged, and is deleted with its task logs", file, extra=extra)
        self._suspects_damage = False

    def _size(self, volume: int) -> int:
        sql = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        return int(self._open(volume).execute(sql).fetchone()[0])

    def _insert(self, volume: int, rows: Sequence[Row]) -> int:
        self._directory.mkdir(mode=0o700, exist_ok=True)  # it may be a link to another disk
        if shutil.disk_usage(self._directory).free < FREE_BYTES_MIN:
            raise OSError(f"less than {FREE_BYTES_MIN >> 20} MiB of the disk are free")
        if volume not in self._connections:
            self._disconnect()  # removes the write-ahead log of the full volume
        for start in range(0, len(rows), ROWS_PER_STATEMENT):
            some = rows[start : start + ROWS_PER_STATEMENT]
            sql = "INSERT OR IGNORE INTO blocks VALUES " + ",".join(["(?,?,?,?,?,?)"] * len(some))
            self._open(volume).execute(sql, [value for row in some for value in row])
        size = self._size(volume)
        self._verify_files(volume)
        return size

    def _verify_files(self, volume: int) -> None:
        """SQLite reports success for a write to a file that was deleted or replaced."""
        for path, inode in self._inodes[volume].items():
            if inode_of(path) != inode:
                self._empty_log(volume)  # without its database, nothing would ever erase it
                self._connections.pop(volume).close()
                raise OSError(f"{path.name} was moved, deleted or replaced while in use")

    def _erase(self, volumes: Sequence[int], tasks: Sequence[int]) -> None:
        self._query(volumes, f"DELETE FROM blocks WHERE task IN ({','.join(map(str, tasks))})", {})

    def _query(self, volumes: Sequence[int], sql: str, named: dict[str, object]) -> list[Any]:
        rows: list[Any] = []
        for volume in volumes:
            cursor = self._open(volume).execute(sql, named)
            rows += cursor
            if cursor.rowcount > 0:
                self._scrubbed.discard(volume)
                self._verify_files(volume)
        return rows

    def _scrub(self, volume: int) -> None:
        if volume in self._scrubbed:
            return
        vacuum(self._open(volume), self._directory / f"{volume}.db")
        self._empty_log(volume)
        self._verify_files(volume)
        self._scrubbed.add(volume)

    def _rename(self, volume: int, to: int) -> None:
        self._empty_log(volume)  # it is found by the file's name
        self._connections.pop(volume).close()
        (self._directory / f"{volume}.db").rename(self._directory / f"{to}.db")
        self._drop(volume)

    def _empty_log(self, volume: int) -> None:
        connection = self._open(volume)
        connection.execute("PRAGMA busy_timeout = 250")  # all reads and writes wait meanwhile
        try:
            is_busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        finally:
            connection.execute("PRAGMA busy_timeout = 5000")
        if is_busy:
            raise OSError(f"another process is reading volume {volume}")

    def _open(self, volume: int) -> sqlite3.Connection:
        if volume not in self._connections:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            file = self._directory / f"{volume}.db"
            if not file.exists():  # The directory may be a link to one that others can read.
                file.touch(mode=0o600)
            connection = sqlite3.connect(file, isolation_level=None, cached_statements=8)
            try:
                provide_scratch(connection)
                connection.executescript(_SETUP)
                self._inodes[volume] = {one: inode_of(one) for one in (file, *journal_paths(file))}
            except SQLITE_ERRORS as error:
                connection.close()
                raise OSError(f"{file.name}: {error}") from error
            except BaseException:
                connection.close()
                raise
            self._connections[volume] = connection
        return self._connections[volume]

    def _drop(self, volume: int) -> None:
        self._scrubbed.discard(volume)
        self._inodes.pop(volume, None)
        if volume in self._connections:
            self._connections.pop(volume).close()
        for suffix in ("db-wal", "db-shm", "db"):
            (self._directory / f"{volume}.{suffix}").unlink(missing_ok=True)

    def _disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()
