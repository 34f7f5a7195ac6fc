"""Copies stored logs, volume by volume, and verifies them."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import msgspec

from cronoq_server.feeds.archive import Row, Volumes, stored_id
from cronoq_server.feeds.sqlite import directory_of, volume_files
from cronoq_server.store_copy.tasks import Progress
from cronoq_server.stores.base import Unusable

_KEY: Final = "task, pool, attempt, last_number"
_PAGE: Final = (
    "SELECT task, pool, attempt, first_number, last_number, entries FROM {table} "
    f"WHERE ({_KEY}) > ($1, $2, $3, $4) ORDER BY {_KEY} LIMIT 200"
)


def check_present(store_path: str | Path) -> None:
    """Raises `Unusable` for a broken link: logs cannot follow a store that has moved."""
    directory = directory_of(store_path)
    with contextlib.suppress(OSError):  # The copy reports that.
        for path in directory, *volume_files(directory):
            if path.is_symlink() and not path.exists():
                raise Unusable(
                    f"{path} is a link to nothing; restore it, or remove it and lose the logs"
                )


async def copy(old: Volumes, new: Volumes, progress: Progress) -> None:
    """Raises `StoreError`, also if the copy differs."""
    copied = 0
    for volume in sorted(await old.sizes()):
        difference, is_empty = 0, True
        async for rows in _pages(old, volume):
            await new.insert(volume, rows)
            difference, is_empty = difference + _checksum(rows), False
            copied += len(rows)
            progress("log blocks copied", copied, None)
        if not is_empty:
            async for rows in _pages(new, volume):
                difference -= _checksum(rows)
        if difference:
            raise Unusable(f"the copy of log volume {volume} differs from the source")


async def _pages(volumes: Volumes, volume: int) -> AsyncIterator[list[Row]]:
    after: tuple[int, str, int, int] = (stored_id(0), "", 0, 0)
    while found := await volumes.query([volume], _PAGE, *after):
        rows: list[Row] = [tuple(row) for row in found]
        yield rows
        task, pool, attempt, _, last, _ = rows[-1]
        after = (task, pool, attempt, last)


def _checksum(rows: list[Row]) -> int:
    """A sum, because the two databases may order pools differently."""
    return sum(1 + zlib.crc32(msgspec.msgpack.encode(row)) for row in rows)
