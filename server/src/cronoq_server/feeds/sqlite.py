"""Volumes as SQLite files in a directory beside the store's file.

They are used from one thread. A second one rewrites them, with a connection of its own.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from cronoq_server.feeds.archive import COLUMNS, Row, stored_id
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import is_emptied, journal_paths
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

_TYPES: Final = {"pool": str, "entries": bytes}
"""All other columns of all queries are integers."""

_COLUMN_NAMES: Final = ["task", "pool", "attempt", "first_number", "last_number", "entries"]
_MISTYPED: Final = (
    "SELECT 1 FROM blocks WHERE typeof(pool) != 'text' OR typeof(entries) != 'blob' OR "
    + " OR ".join(f"typeof({name}) != 'integer'" for name in _COLUMN_NAMES if name not in _TYPES)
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
    except FileNotFoundError, NotADirectoryError:
        return []
    return [file for file in files if has_volume_name(file)]


def has_volume_name(file: Path) -> bool:
    """Whether a file in the logs' directory is taken for a volume."""
    return file.suffix == ".db" and file.stem.isdecimal()


class _Damaged(sqlite3.DatabaseError):
    """Damage that SQLite itself accepts: a value of the wrong type, or an emptied file."""


def _code_of(error: BaseException) -> int:
    return getattr(error.__cause__ or error, "sqlite_errorcode", 0) & 0xFF


def _shows_damage(error: BaseException) -> bool:
    # The first is raised where SQLite's message quotes a damaged schema.
    if isinstance(error.__cause__ or error, (UnicodeDecodeError, _Damaged)):
        return True
    return _code_of(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _is_damaged(file: Path, *, checks_rows: bool) -> bool:
    """SQLite's own check misses a changed format version, column name or type of a value.

    This process must have no connection to the file, since closing it drops their locks.
    """
    if is_emptied(file):
        return True
    with file.open("rb") as opened:
        header = opened.read(48)
    # SQLite takes higher ones, of the file for writing and of the schema, for a future format.
    if int.from_bytes(header[18:19]) > 2 or int.from_bytes(header[44:48]) > 4:
        return True
    try:
        with closing(sqlite3.connect(file)) as connection:
            connection.text_factory = _lenient_text
            names = [row[1] for row in connection.execute("PRAGMA table_info(blocks)")]
            if names and names != _COLUMN_NAMES:
                return True
            return checks_rows and (
                connection.execute("PRAGMA integrity_check(1)").fetchone() != ("ok",)
                or bool(names and connection.execute(_MISTYPED).fetchone())
            )
    except SQLITE_ERRORS as error:
        if _shows_damage(error):
            return True
        raise


def _lenient_text(raw: bytes) -> str:
    """Only damage makes text that is no UTF-8, and the driver's error for that has no code."""
    return raw.decode(errors="replace")


def _checked_rows(cursor: sqlite3.Cursor) -> list[Any]:
    types = [_TYPES.get(column[0], int) for column in cursor.description or ()]
    rows = cursor.fetchall()
    if any(list(map(type, row)) != types for row in rows):
        raise _Damaged("a stored value has the wrong type")
    return rows


def _connect(file: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(file, isolation_level=None, cached_statements=8)
    try:
        connection.text_factory = _lenient_text
        provide_scratch(connection)
        connection.executescript(_SETUP)
    except SQLITE_ERRORS as error:
        connection.close()
        raise OSError(f"{file.name}: {error}") from error
    except BaseException:
        connection.close()
        raise
    return connection


def _empty_log(connection: sqlite3.Connection, volume: int) -> None:
    connection.execute("PRAGMA busy_timeout = 250")  # other operations wait meanwhile
    try:
        is_busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    finally:
        connection.execute("PRAGMA busy_timeout = 5000")
    if is_busy:
        raise OSError(f"another process is reading volume {volume}")


class SqliteVolumes:
    """See `Volumes`."""

    preferred_bytes = 128 << 20
    """Writes of all logs wait while one volume is scrubbed."""

    def __init__(self, store_path: str, high_water: int) -> None:
        """Opens nothing yet; `high_water` is the highest task id that the store has given out."""
        self._directory = directory_of(store_path)
        self._stale_above: int | None = high_water
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="cronoq-logs")
        self._rewriter = ThreadPoolExecutor(1, thread_name_prefix="cronoq-logs-rewrite")
        self._may_be_rewriting = False
        self._connections: dict[int, sqlite3.Connection] = {}
        self._inodes: dict[int, dict[Path, tuple[int, int] | None]] = {}  # when last opened
        self._scrubbed: set[int] = set()  # of the others, an earlier leader may have deleted rows
        self._suspects_damage = False
        self._suspects_format = False  # after an error that has other causes too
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
            if not (self._suspects_damage or self._suspects_format):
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
        if volume in self._scrubbed:
            return
        self._may_be_rewriting = True
        try:
            await self._run(lambda: self._open_verified(volume))
            await self._run(lambda: self._scrub(volume), self._rewriter)
        except Unavailable:
            self._may_be_rewriting = False
            raise
        self._may_be_rewriting = False

    async def await_scrub(self) -> None:
        """See `Volumes.await_scrub`."""
        if self._may_be_rewriting:
            await self._run(lambda: None, self._rewriter)
            self._may_be_rewriting = False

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
            self._rewriter.shutdown(wait=False)
            closed = self._thread.submit(self._close)
            self._thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closed))

    async def _run(self, work: Callable[[], T], thread: ThreadPoolExecutor | None = None) -> T:
        if self._is_closed:  # a read may have waited for its turn while the leadership ended
            raise Unavailable(f"{self._directory}: the logs were closed")
        running = in_thread(work, thread or self._thread)
        self._is_used = True
        try:
            return await running
        except (OSError, *SQLITE_ERRORS) as error:
            self._suspects_damage |= _shows_damage(error)
            self._suspects_format |= _code_of(error) in (
                sqlite3.SQLITE_ERROR,
                sqlite3.SQLITE_READONLY,
            )
            raise Unavailable(f"{self._directory}: {error}") from error
        finally:
            del running  # its error's traceback leads here

    # In the thread

    def _sizes(self) -> dict[int, int]:
        self._disconnect()
        if (self._suspects_damage or self._suspects_format) and not self._may_be_rewriting:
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
        is_damaged = partial(_is_damaged, checks_rows=self._suspects_damage)
        for file in filter(is_damaged, volume_files(self._directory)):
            self._drop(int(file.stem))
            extra = {"action": "feed_volume_damaged"}
            log.error("%s was damaged, and is deleted with its task logs", file, extra=extra)
        self._suspects_damage = self._suspects_format = False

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
                # Without its database, nothing would ever erase it.
                _empty_log(self._open(volume), volume)
                self._connections.pop(volume).close()
                raise OSError(f"{path.name} was moved, deleted or replaced while in use")

    def _erase(self, volumes: Sequence[int], tasks: Sequence[int]) -> None:
        self._query(volumes, f"DELETE FROM blocks WHERE task IN ({','.join(map(str, tasks))})", {})

    def _query(self, volumes: Sequence[int], sql: str, named: dict[str, object]) -> list[Any]:
        rows: list[Any] = []
        for volume in volumes:
            cursor = self._open(volume).execute(sql, named)
            rows += _checked_rows(cursor)
            if cursor.rowcount > 0:
                self._scrubbed.discard(volume)
                self._verify_files(volume)
        return rows

    def _open_verified(self, volume: int) -> None:
        self._open(volume)
        self._verify_files(volume)

    def _scrub(self, volume: int) -> None:
        """Runs in the second thread."""
        file = self._directory / f"{volume}.db"
        inode = inode_of(file)
        with closing(_connect(file)) as connection:
            vacuum(connection, file)
            _empty_log(connection, volume)
            if inode_of(file) != inode:
                raise OSError(f"{file.name} was moved, deleted or replaced while in use")
        self._scrubbed.add(volume)

    def _rename(self, volume: int, to: int) -> None:
        _empty_log(self._open(volume), volume)  # it is found by the file's name
        self._connections.pop(volume).close()
        (self._directory / f"{volume}.db").rename(self._directory / f"{to}.db")
        self._drop(volume)

    def _open(self, volume: int) -> sqlite3.Connection:
        if volume not in self._connections:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            file = self._directory / f"{volume}.db"
            if is_emptied(file):
                raise _Damaged(f"{file.name} is empty beside its write-ahead log")
            if not file.exists():  # The directory may be a link to one that others can read.
                file.touch(mode=0o600)
            connection = _connect(file)
            try:
                self._inodes[volume] = {one: inode_of(one) for one in (file, *journal_paths(file))}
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

    def _close(self) -> None:
        self._rewriter.shutdown()  # waits for a rewrite
        self._disconnect()

    def _disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()
