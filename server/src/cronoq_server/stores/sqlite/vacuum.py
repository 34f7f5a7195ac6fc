"""Rewrites a file, which is the only way to remove every byte of its deleted rows.

`secure_delete` zeroes a row where it is deleted. But when SQLite balances a b-tree, `rebuildPage`
packs a page's cells at its end without clearing the space that they leave, so a row may have older
copies there that no later deletion knows of.

Everything here blocks.
"""

from __future__ import annotations

import math
import shutil
import sqlite3
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite.scratch import scratch_directory

MB: Final = 1_000_000

SPARE_BYTES: Final = 64 * MB
"""Disk space that a rewrite leaves to commits."""

BYTES_PER_S: Final = 15 * MB
"""The rate that a busy machine reaches; a rewrite writes everything three times."""

BUILD_SHARE: Final = 1 / 6
"""Of the time allowed, for the first of those writes: only that one can be abandoned."""

_PROGRESS_INSTRUCTIONS: Final = 200
_CACHE_KIB: Final = 2048
_USED_BYTES: Final = """
SELECT (page_count - freelist_count) * page_size
FROM pragma_page_count, pragma_freelist_count, pragma_page_size
"""
_REMEDY: Final = "raise store.commit_timeout_s, or rewrite the file while the servers are stopped"


def vacuum(db: sqlite3.Connection, path: Path, within_s: float = math.inf) -> None:
    """Rewrites a file; old pages remain until a checkpoint has emptied its write-ahead log.

    Raises:
        Unavailable: The disk is too full, or it would take longer than `within_s`.
        sqlite3.Error: It failed. In either case the file is unchanged.
    """
    (size,) = db.execute(_USED_BYTES).fetchone()
    if size > within_s * BYTES_PER_S:
        most = within_s * BYTES_PER_S / MB
        raise Unavailable(
            f"{path} holds {size / MB:.0f} MB, and commits can wait for a rewrite of only "
            f"{most:.0f} MB: {_REMEDY}"
        )
    _check_space(path, path, 2 * size + SPARE_BYTES)
    if (scratch := scratch_directory()) is not None:  # it may be on another disk
        _check_space(path, Path(scratch), size + _spare_bytes(Path(scratch), path))
    ends_at = time.monotonic() + within_s * BUILD_SHARE
    (cache_size,) = db.execute("PRAGMA cache_size").fetchone()
    db.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")  # the copy gets a cache of the same size
    db.set_progress_handler(lambda: time.monotonic() > ends_at, _PROGRESS_INSTRUCTIONS)
    try:
        db.execute("VACUUM")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_INTERRUPT and time.monotonic() > ends_at:
            raise Unavailable(f"rewriting {path} takes too long: {_REMEDY}") from error
        raise
    finally:
        db.set_progress_handler(None, 0)
        db.execute(f"PRAGMA cache_size = {cache_size}")


def _spare_bytes(scratch: Path, path: Path) -> int:
    """Only the store's disk takes commits. A volume of logs lies one directory below the store."""
    with suppress(OSError):
        if all(one.stat().st_dev != scratch.stat().st_dev for one in path.parents[:2]):
            return 0
    return SPARE_BYTES


def _check_space(path: Path, place: Path, needed: int) -> None:
    try:
        free = shutil.disk_usage(place).free
    except OSError as error:
        raise Unavailable(f"{place}: {error.strerror}") from error
    if free < needed:
        where = "" if place == path else f" in {place} (SQLITE_TMPDIR)"
        raise Unavailable(
            f"rewriting {path} needs {needed / MB:.0f} MB of free disk space{where}, and there "
            f"are {free / MB:.0f} MB: make room and try again"
        )
