"""Copies stored figures and errors, and verifies them."""

from __future__ import annotations

from itertools import product
from pathlib import Path

from cronoq_server.figures.archive import END_OF_TIME, KEPT_S, PARTS, pages
from cronoq_server.figures.rows import Change, Key, Rows
from cronoq_server.figures.sqlite import file_of
from cronoq_server.store_copy.tasks import Progress
from cronoq_server.stores.base import Unusable


def check_present(store_path: str | Path) -> None:
    """Raises `Unusable` for a broken link: figures cannot follow a store that has moved."""
    path = file_of(store_path)
    if path.is_symlink() and not path.exists():
        raise Unusable(
            f"{path} is a link to nothing; restore it, or remove it and lose the figures"
        )


async def copy(old: Rows, new: Rows, progress: Progress) -> None:
    """Raises `StoreError`, also if the copy differs."""
    for span in KEPT_S:
        await new.prune(span, END_OF_TIME)
    copied = 0
    for part, span in product(PARTS, KEPT_S):
        async for page in pages(old, Key(part, span, 0), END_OF_TIME):
            await new.save([Change(row, 0) for row in page], is_durable=True)
            if await new.read(page[0].key, END_OF_TIME, len(page)) != page:
                raise Unusable(f"the copy of the stored {part} differs from the source")
            copied += len(page)
            progress("rows of figures copied", copied, None)
