"""How `sqlite3` meets the invalid UTF-8 of a damaged file."""

from __future__ import annotations

import sqlite3
from typing import Final

SQLITE_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)
"""The second is raised where SQLite's message quotes a damaged schema."""


def lenient_text(stored: bytes) -> str:
    """A `text_factory`. With the default, one flipped bit fails every query that meets its row."""
    return stored.decode("utf-8", "replace")
