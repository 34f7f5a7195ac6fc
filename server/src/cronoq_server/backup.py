"""Backs up a SQLite store, its logs and its figures while it is served.

The backup has the layout of a store. Its file appears last, so one that exists is complete.
"""

from __future__ import annotations

import os
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from cronoq_server.feeds.sqlite import directory_of, volume_files
from cronoq_server.figures.sqlite import file_of
from cronoq_server.stores import StoreSettings
from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.sqlite.file import journal_paths, schema_version
from cronoq_server.stores.sqlite.forks import mark_as_backup
from cronoq_server.stores.sqlite.offline import open_existing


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
    for path in (target, logs, figures, *journal_paths(target)):
        if os.path.lexists(path):
            raise Unusable(f"{path} exists: choose another name")
    source = Path(store.sqlite.path)
    if not source.is_file():
        raise Unusable(f"{source}: there is no such store")
    try:
        with tempfile.TemporaryDirectory(".partial", f"{target.name}.", target.parent) as name:
            staged = Path(name) / "store"
            _copy_store(source, staged)
            has_logs = _copy_logs(directory_of(source), directory_of(staged))
            has_figures = _copy_figures(file_of(source), file_of(staged))
            if has_figures:
                file_of(staged).rename(figures)
            if has_logs:
                directory_of(staged).rename(logs)
            staged.rename(target)
        _sync(target.parent)
    except (OSError, sqlite3.Error) as error:
        raise Unavailable(f"{source} to {target}: {error}") from error
    return [target, *([logs] if has_logs else []), *([figures] if has_figures else [])]


def _copy_store(source: Path, target: Path) -> None:
    _copy_file(source, target)
    with closing(open_existing(target)) as db:
        schema_version(db)
        # Otherwise a restore would have to wait for the lease of a leader that never saw this file.
        db.execute("UPDATE cronoq_leader SET holder = NULL, expires_at = 0, process = NULL")
        mark_as_backup(db)


def _copy_logs(source: Path, target: Path) -> bool:
    volumes = volume_files(source)
    if not volumes:
        return False
    target.mkdir(mode=0o700)
    for volume in volumes:
        try:
            _copy_file(volume, target / volume.name)
        except sqlite3.OperationalError:
            if volume.exists():
                raise
            (target / volume.name).unlink()  # the server has dropped it meanwhile
    _sync(target)
    return True


def _copy_figures(source: Path, target: Path) -> bool:
    if not source.exists():
        return False
    try:
        _copy_file(source, target)
    except sqlite3.Error as error:
        raise Unavailable(f"{source}: {error}; if it is damaged, you may delete it") from error
    return True


def _copy_file(source: Path, target: Path) -> None:
    """Copies one snapshot, without free pages, and checks the copy."""
    target.touch(mode=0o600, exist_ok=False)
    with closing(open_existing(source)) as db:
        # Otherwise the copy has stale duplicates of rows, which a later deletion would not erase.
        db.execute("PRAGMA secure_delete = ON")
        db.execute("VACUUM INTO ?", (str(target.absolute()),))
    with closing(open_existing(target)) as db:
        (verdict,) = db.execute("PRAGMA integrity_check(1)").fetchone()
    if verdict != "ok":
        raise Unusable(f"the copy of {source} is damaged: {verdict}")
    _sync(target)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
