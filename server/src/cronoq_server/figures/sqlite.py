"""Rows in a file beside a SQLite store, so that they never hold the store's write lock.

Each operation opens the file in a thread and closes it again. With a rollback journal, nothing but
the file remains in between.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, TypeVar

from cronoq_server.figures.rows import Change, Key, Row, conflict
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.stores.sqlite.vacuum import SPARE_BYTES, vacuum
from cronoq_server.stores.threads import in_thread

T = TypeVar("T")

_SET_UP: Final = """
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS figures (
    part TEXT NOT NULL, span INTEGER NOT NULL, start INTEGER NOT NULL,
    stamp INTEGER NOT NULL, content BLOB NOT NULL, PRIMARY KEY (part, span, start)
)
"""
# SQLite stores a type with each value, which a flipped bit or a manual edit can change.
_STAMP: Final = "CAST(ifnull(stamp, 0) AS INTEGER)"
_READ: Final = f"""
SELECT CAST(start AS INTEGER), {_STAMP}, CAST(ifnull(content, '') AS BLOB) FROM figures
WHERE part = ? AND span = ? AND start >= ? AND start < ? ORDER BY start LIMIT ?
"""
_SAVE: Final = f"""
INSERT INTO figures VALUES (?, ?, ?, ?, ?) ON CONFLICT (part, span, start)
DO UPDATE SET stamp = excluded.stamp, content = excluded.content WHERE {_STAMP} = ?
"""
_PRUNE: Final = "DELETE FROM figures WHERE span = ? AND start < ?"


def file_of(store_path: str | Path) -> Path:
    """Where the figures of a store's file are."""
    return Path(f"{os.path.realpath(store_path)}-figures")


class SqliteRows:
    """See `Rows`. The file is created by the first write."""

    def __init__(self, store_path: str | Path) -> None:
        self._path = file_of(store_path)

    def discard(self) -> None:
        """Removes the file that an earlier store of the same name has left. Raises `OSError`."""
        Path(f"{self._path}-journal").unlink(missing_ok=True)
        self._path.unlink(missing_ok=True)

    async def read(self, first: Key, before: int, limit: int) -> list[Row]:
        """See `Rows.read`."""
        found = await self._run(lambda db: db.execute(_READ, (*first, before, limit)).fetchall())
        return [Row(first._replace(start=start), *rest) for start, *rest in found or ()]

    async def save(self, changes: Sequence[Change], *, is_durable: bool = False) -> None:
        """See `Rows.save`."""

        def save(db: sqlite3.Connection) -> None:
            db.execute("BEGIN IMMEDIATE")  # closing rolls it back
            for (key, stamp, content), replaces in changes:
                if not db.execute(_SAVE, (*key, stamp, content, replaces)).rowcount:
                    raise conflict()
            db.execute("COMMIT")

        await self._run(save, creates=True, needs_room=not is_durable, is_durable=is_durable)

    async def prune(self, span: int, before: int) -> None:
        """See `Rows.prune`."""
        await self._run(lambda db: db.execute(_PRUNE, (span, before)).rowcount)

    async def scrub(self) -> None:
        """See `Rows.scrub`."""
        await self._run(lambda db: vacuum(db, self._path), is_durable=True)

    async def _run(
        self,
        work: Callable[[sqlite3.Connection], T],
        *,
        creates: bool = False,
        needs_room: bool = False,
        is_durable: bool = False,
    ) -> T | None:
        def run() -> T | None:
            if needs_room and shutil.disk_usage(self._path.parent).free < SPARE_BYTES:
                raise OSError("the disk is nearly full")
            if not self._path.exists():
                if not creates:
                    return None
                self._path.touch(mode=0o600)
            with closing(open_existing(self._path)) as db:
                # Deleting the journal is the commit, and only EXTRA syncs the directory after it.
                db.execute(f"PRAGMA synchronous = {'EXTRA' if is_durable else 'NORMAL'}")
                db.executescript(_SET_UP)
                return work(db)

        running = in_thread(run)
        try:
            await asyncio.wait({running})
        except asyncio.CancelledError:
            # A thread cannot be stopped, and a server that has stopped must not change its files.
            await asyncio.gather(running, return_exceptions=True)
            raise
        try:
            return running.result()
        except (OSError, *SQLITE_ERRORS) as error:
            raise Unavailable(f"{self._path}: {error}") from error
        finally:
            del running  # It would form a cycle with its error.
