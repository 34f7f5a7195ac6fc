"""Opens SQLite files for commands that must neither create nor migrate them."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path

from cronoq_server.stores.base import Unusable
from cronoq_server.stores.sqlite.damage import lenient_text
from cronoq_server.stores.sqlite.file import journal_paths, refuse_orphaned_log
from cronoq_server.stores.sqlite.scratch import provide_scratch


def open_existing(path: str | Path) -> sqlite3.Connection:
    """A connection in autocommit mode; raises `sqlite3.Error` if there is no such file."""
    refuse_orphaned_log(Path(path))
    wal, _ = journal_paths(Path(path))
    with suppress(OSError):
        if wal.stat().st_size and not Path(path).stat().st_size:  # SQLite would delete the log
            raise Unusable(f"{path} is empty beside {wal.name}: copy it again, or restore a backup")
    db = sqlite3.connect(
        f"{Path(path).absolute().as_uri()}?mode=rw", isolation_level=None, uri=True
    )
    db.text_factory = lenient_text
    provide_scratch(db)
    return db
