"""The commands that work on a store instead of serving it. Each returns whether it succeeded."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path

from cronoq_server.assembly import store_settings
from cronoq_server.backup import back_up
from cronoq_server.config import Config, localized
from cronoq_server.store_copy import copy_store
from cronoq_server.stores.base import StoreError
from cronoq_server.stores.raise_epoch import raise_store

PROGRESS_EVERY_S = 2.0


def raise_epoch(config: Config, above: int) -> bool:
    """Prepares a restored store."""
    try:
        before, after = asyncio.run(raise_store(store_settings(localized(config)), above))
    except StoreError as error:
        return _failed(f"nothing was changed: {error}")
    print(f"epoch {before.epoch} -> {after.epoch}")
    print(f"position {before.position} -> {after.position}")
    print(f"highest id {before.high_water} -> {after.high_water}")
    return True


def backup(config: Config, target: Path) -> bool:
    """Backs up a SQLite store, and prints what it has written."""
    try:
        written = back_up(store_settings(localized(config)), target)
    except StoreError as error:
        return _failed(f"no backup was made: {error}")
    print("\n".join(map(str, written)))
    return True


def copy(source: Config, target: Config) -> bool:
    """Moves a SQLite store to PostgreSQL."""
    file = store_settings(localized(source)).sqlite
    database = store_settings(localized(target)).postgres
    assert file is not None
    assert database is not None
    progress = _Progress()
    try:
        asyncio.run(copy_store(file, database, progress.note))
    except StoreError as error:
        return _failed(f"the copy failed: {error}")
    except KeyboardInterrupt:
        return _failed("interrupted: run the same command again to move the store")
    progress.show()
    print(f"moved {file.path} to schema {database.schema}; the file can no longer be served")
    return True


class _Progress:
    """Prints each count when it is final, and now and then before."""

    def __init__(self) -> None:
        self._what = self._line = ""
        self._shown_at = time.monotonic()

    def note(self, what: str, done: int, total: int | None) -> None:
        if what != self._what:
            self.show()
        self._what, self._line = what, f"{what}: {done}" + (f" of {total}" if total else "")
        if time.monotonic() - self._shown_at >= PROGRESS_EVERY_S:
            self.show()

    def show(self) -> None:
        if self._line:
            print(self._line, flush=True)
        self._line, self._shown_at = "", time.monotonic()


def _failed(message: str) -> bool:
    print(f"cronoq-server: {message}", file=sys.stderr)
    return False
