"""Opens SQLite files for commands that must neither create nor migrate them."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from cronoq_server.stores.sqlite.damage import lenient_text
from cronoq_server.stores.sqlite.file import refuse_emptied_file, refuse_orphaned_log
from cronoq_server.stores.sqlite.scratch import provide_scratch


def open_existing(path: str | Path) -> sqlite3.Connection:
    """A connection in autocommit mode; raises `sqlite3.Error` if there is no such file."""
    refuse_orphaned_log(Path(path))
    refuse_emptied_file(Path(path))
    db = sqlite3.connect(
        f"{Path(path).absolute().as_uri()}?mode=rw", isolation_level=None, uri=True
    )
    db.text_factory = lenient_text
    provide_scratch(db)
    return db
