"""Notices when the files that a store has open are no longer the ones at its path.

SQLite keeps writing to a file that was deleted or moved, and reports success.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.sqlite.descriptors import DATABASE_LOCK, INDEX_LOCK, OpenFile
from cronoq_server.stores.sqlite.file import (
    SqliteSettings,
    connect,
    connect_reader,
    journal_paths,
    orphan_marker_of,
    warn_of_aliases,
)
from cronoq_server.stores.sqlite.thread import checkpoint


class FileMoved(Unavailable):
    """The path no longer names the open database; it can be moved back."""


class JournalLost(Unusable):
    """A journal file was removed, so processes no longer share locks; only a restart helps."""


class FileGuard:
    """Opens a store's connections, always to the file that the first one found."""

    def __init__(self, settings: SqliteSettings) -> None:
        self.path = Path(settings.path).absolute()  # an embedding program may change directory
        self._settings = replace(settings, path=str(self.path))
        self._database: tuple[int, int] | None = None
        self._journals: dict[Path, tuple[int, int] | None] = {}
        self._open_database: OpenFile | None = None
        self._open_index: OpenFile | None = None

    def connect_writer(self) -> sqlite3.Connection:
        """Opens the file for writing; only the first call creates it or finds it `Unusable`."""
        self._verify_database()
        try:
            db = connect(self._settings)
        except Unusable as error:
            if self._database is None:
                raise
            raise Unavailable(str(error)) from error
        if self._database is None:
            warn_of_aliases(self.path)
            self._database = inode_of(self.path)
        # SQLite removes the journals with the last connection, so these may be new ones.
        self._journals = {path: inode_of(path) for path in journal_paths(self.path)}
        _, index = self._journals.values()
        self._open_database, self._open_index = OpenFile(self._database), OpenFile(index)
        return db

    def connect_reader(self) -> sqlite3.Connection:
        """Opens the file for reading."""
        self._verify_database()
        return connect_reader(self._settings)

    def connect_loader(self) -> sqlite3.Connection:
        """Opens the file for live tasks and payloads, which are read once: little cache."""
        db = self.connect_reader()
        db.execute("PRAGMA cache_size = -2048")
        return db

    def verify(self) -> None:
        """Raises `FileMoved` or `JournalLost`; call it while the writer's connection is open."""
        self._verify_database()
        for path, inode in self._journals.items():
            if inode_of(path) != inode:
                raise JournalLost(f"{path} was removed while in use: restart the store's servers")
        # An embedding program drops the locks if it reads the files, for example into an archive.
        # The next process to open the database would then reset the index and delete the log.
        if self._open_database and self._open_index:
            self._open_database.relock(DATABASE_LOCK)
            self._open_index.relock(INDEX_LOCK)

    def verify_before_leading(self, db: sqlite3.Connection) -> None:
        """Like `verify`, but keeps the process from ending with a removed log unsaved."""
        try:
            self.verify()
        except JournalLost as error:
            if why := self.save_lost_log(db):
                raise Unavailable(
                    f"the log of {self.path} was removed, and cannot be saved yet ({why}): make "
                    "room or end other readers, but do not stop this server: it has the only copy"
                ) from error
            raise

    def save_lost_log(self, db: sqlite3.Connection) -> str:
        """Checkpoints a log that was removed, if that is safe; returns why it failed, or "".

        Raises:
            FileMoved: The log may be the marker of an orphan, which a checkpoint would empty.
        """
        self._verify_database()
        return checkpoint(db) if self.has_lost_log() and not self.has_foreign_journal() else ""

    def has_orphaned_log(self) -> bool:
        """Whether only the log is left: a move to another file system deletes after copying."""
        return self._is_unlinked() and not self.has_lost_log()

    def mark_orphaned_log(self) -> None:
        """A copy of the database needs the log, but SQLite would also replay it into a backup.

        The log keeps its name, since a move of all files may be about to take it. If another file
        is there already, the log itself becomes the marker, so that no program replays it.
        """
        marker, (wal, shm) = orphan_marker_of(self.path), journal_paths(self.path)
        with suppress(OSError):
            marker.touch()
            if inode_of(self.path) is not None:
                wal.replace(marker)
                shm.unlink()

    def _is_unlinked(self) -> bool:
        return self._open_database is not None and self._open_database.is_unlinked()

    def has_foreign_journal(self) -> bool:
        """Whether others use journal files of their own, so that a checkpoint could corrupt.

        Any reader creates an empty log. That is harmless while the index, with the locks, is ours.
        """
        wal, shm = journal_paths(self.path)
        with suppress(OSError):
            if inode_of(shm) == self._journals.get(shm) and not wal.stat().st_size:
                return False
        return any(inode_of(path) not in (None, inode) for path, inode in self._journals.items())

    def has_lost_log(self) -> bool:
        """Whether the open write-ahead log is no longer the one at its path."""
        wal, _ = journal_paths(self.path)
        return inode_of(wal) != self._journals.get(wal)

    def _verify_database(self) -> None:
        if self._database is not None and inode_of(self.path) != self._database:
            raise FileMoved(
                f"{self.path} was moved, deleted or replaced while in use: "
                + (
                    "restart the server once it is back, or to use another file"
                    if self._is_unlinked()
                    else "move it back, or restart the server to use another file"
                )
            )


def inode_of(path: Path) -> tuple[int, int] | None:
    """The device and inode of a file; None if it is missing. Raises `Unavailable`."""
    try:
        found = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise Unavailable(f"{path}: {error.strerror}") from error
    return found.st_dev, found.st_ino
