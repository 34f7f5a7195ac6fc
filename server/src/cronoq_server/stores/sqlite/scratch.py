"""Keeps SQLite working where it cannot create temporary files, as under a read-only root.

Ordinary statements need them too: a statement journal spills once it outgrows its buffer.
"""

from __future__ import annotations

import os
import sqlite3
from typing import Final

_VARIABLES: Final = ("SQLITE_TMPDIR", "TMPDIR")
_DIRECTORIES: Final = ("/var/tmp", "/usr/tmp", "/tmp", ".")
"""What SQLite tries on Unix, after the variables."""


def scratch_directory() -> str | None:
    """Where SQLite puts temporary files; None = no directory takes them."""
    places = (*(os.environ.get(name, "") for name in _VARIABLES), *_DIRECTORIES)
    usable = (one for one in places if os.path.isdir(one) and os.access(one, os.W_OK | os.X_OK))
    return next(usable, None)


def provide_scratch(db: sqlite3.Connection) -> None:
    """Makes a connection keep its temporary data in memory if no directory takes it."""
    if scratch_directory() is None:
        db.execute("PRAGMA temp_store = MEMORY")
