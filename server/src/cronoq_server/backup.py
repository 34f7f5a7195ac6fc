"""Backs up a SQLite store, its logs and its figures while it is served.

The backup has the layout of a store. Its file appears last, so one that exists is complete.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from cronoq_server.feeds.sqlite import directory_of, has_volume_name, volume_files
from cronoq_server.figures.sqlite import file_of
from cronoq_server.stores import StoreSettings
from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import (
    check_length,
    journal_paths,
    orphan_marker_of,
    schema_version,
    warn_of_aliases,
)
from cronoq_server.stores.sqlite.forks import mark_as_backup
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.stores.sqlite.servers import registry_of

_PROGRESS_INSTRUCTIONS = 1000


def back_up(store: StoreSettings, target: Path) -> list[Path]:
    """Writes the store to `target` and its logs and figures beside it, for the owner only.

    Returns:
        What was written.

    Raises:
        StoreError: Nothing was; the message says why.
    """
    if store.sqlite is None:
        hint = "use pg_dump" if store.postgres else "name it with --config or --store"
        raise Unusable(f"only a SQLite store can be backed up, not a {store.kind} store: {hint}")
    logs, figures = directory_of(target), file_of(target)
    _check_unused(target)
    source = Path(store.sqlite.path)
    if not source.is_file():
        raise Unusable(f"{source}: there is no such store")
    warn_of_aliases(source)
    folder = os.path.realpath(target.parent)  # `tempfile` collapses `..` without following links
    if not os.path.isdir(folder):
        raise Unusable(f"{target.parent}: there is no such directory")
    if _is_reserved(Path(folder, target.name), source):
        raise Unusable(f"{target} is reserved for the store's own files: choose another path")
    try:
        with tempfile.TemporaryDirectory(".partial", f"{target.name}.", folder) as name:
            staged = Path(name) / "store"
            _copy_store(source, staged)
            has_logs = _copy_logs(directory_of(source), directory_of(staged))
            has_figures = _copy_figures(file_of(source), file_of(staged))
            _publish(staged, target)
    except (OSError, *SQLITE_ERRORS) as error:
        raise Unavailable(f"{source} to {target}: {error}") from error
    return [target, *([logs] if has_logs else []), *([figures] if has_figures else [])]


def _is_reserved(target: Path, store: Path) -> bool:
    """Whether SQLite or a server would take a backup for a file of its own, and may delete it."""
    if target.parent == registry_of(store).resolve():
        return True
    if target.parent == directory_of(store).resolve() and has_volume_name(target):
        return True
    paths = [orphan_marker_of(store), directory_of(store), file_of(store), registry_of(store)]
    for database in (store, file_of(store)):
        paths += [*journal_paths(database), Path(f"{os.path.realpath(database)}-journal")]
    return any(target == path.resolve() for path in paths)


def _check_unused(target: Path) -> None:
    for path in (target, directory_of(target), file_of(target), *journal_paths(target)):
        if os.path.lexists(path):
            raise Unusable(f"{path} exists: choose another name")


def _publish(staged: Path, target: Path) -> None:
    """Gives all parts their final names, or none."""
    _check_unused(target)  # a rename would replace a backup that has appeared meanwhile
    with ExitStack() as undo:
        for part, final in (
            (file_of(staged), file_of(target)),
            (directory_of(staged), directory_of(target)),
            (staged, target),
        ):
            if part.exists():
                part.rename(final)
                undo.callback(final.rename, part)
        _sync_directory(target.parent)
        undo.pop_all()


def _copy_store(source: Path, target: Path) -> None:
    with closing(open_existing(source)) as db:
        check_length(db, source)
    _copy_file(source, target)
    with closing(open_existing(target)) as db:
        schema_version(db)
        # Otherwise a restore would have to wait for the lease of a leader that never saw this file.
        db.execute("UPDATE cronoq_leader SET holder = NULL, expires_at = 0, process = NULL")
        mark_as_backup(db)


def is_backup(file: Path) -> bool:
    """Whether a store of the current format is a backup that has not been restored."""
    try:
        with closing(open_existing(file)) as db:
            return db.execute("SELECT 1 FROM cronoq_leader WHERE is_backup").fetchone() is not None
    except SQLITE_ERRORS as error:
        raise Unusable(f"{file}: {error}") from error


def _copy_logs(source: Path, target: Path) -> bool:
    """Lists the volumes until all are copied: the server may drop one, or lower its number."""
    names = _volume_names(source)
    if not names:
        return False
    target.mkdir(mode=0o700)
    newest = max(int(Path(name).stem) for name in names)
    copied: set[str] = set()
    while names != copied:
        for name in copied - names:
            (target / name).unlink()
        for name in names - copied:
            try:
                _copy_file(source / name, target / name)
            except (*SQLITE_ERRORS, Unusable) as error:
                # A renamed volume can seem damaged, since its writer no longer sees this reader.
                if os.path.lexists(source / name):
                    raise _not_copied(source / name, error, "the logs") from error
        copied = names
        names = {name for name in _volume_names(source) if int(Path(name).stem) <= newest}
    _sync_directory(target)
    return True


def _volume_names(directory: Path) -> set[str]:
    """Leaves out dangling links. A file that was just renamed stays in, to cause a new listing."""
    return {file.name for file in volume_files(directory) if not _is_dangling(file)}


def _is_dangling(file: Path) -> bool:
    try:
        file.stat()  # `exists` may also hide a denied permission
    except FileNotFoundError:
        return file.is_symlink()
    return False


def _copy_figures(source: Path, target: Path) -> bool:
    if not source.exists():
        return False
    try:
        _copy_file(source, target)
    except SQLITE_ERRORS as error:
        raise _not_copied(source, error, "the figures") from error
    return True


def _not_copied(source: Path, error: Exception, content: str) -> Unavailable:
    """SQLite does not say which of the two files an I/O error concerns."""
    advice = f"if it is damaged, you may delete it, and lose {content} in it"
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL):
        advice = "check both disks, and the room for the backup"
    elif code == sqlite3.SQLITE_BUSY:
        advice = "try again when the other process has released it"
    return Unavailable(f"{source}: {error}; {advice}")


def _copy_file(source: Path, target: Path) -> None:
    """Copies one snapshot, without free pages, and checks the copy."""
    target.touch(mode=0o600, exist_ok=False)
    with _interruptible(source) as db:
        # Otherwise the copy has stale duplicates of rows, which a later deletion would not erase.
        db.execute("PRAGMA secure_delete = ON")
        db.execute("VACUUM INTO ?", (target.absolute().as_uri(),))  # a path need not be UTF-8
    with _interruptible(target) as db:
        (verdict,) = db.execute("PRAGMA integrity_check(1)").fetchone()
    if verdict != "ok":
        raise Unusable(f"the copy of {source} is damaged: {verdict}")
    _sync(target)


@contextmanager
def _interruptible(path: Path) -> Iterator[sqlite3.Connection]:
    """A connection whose statements a signal can end: its handler runs only in Python code."""
    with closing(open_existing(path)) as db:
        db.set_progress_handler(lambda: None, _PROGRESS_INSTRUCTIONS)
        try:
            yield db
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT:
                raise KeyboardInterrupt from error  # sqlite3 drops a callback's exception
            raise


def _sync_directory(path: Path) -> None:
    """Does nothing if the directory is write-only, or its file system cannot sync one."""
    try:
        _sync(path)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL):
            raise


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
