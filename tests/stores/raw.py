"""Searches everything that a store's tables hold, as a dump would show it."""

from __future__ import annotations

import re
from typing import Any

from tests.stores.pg_place import PostgresPlace

MARKER = re.compile(rb"<(\w+):(\d+)>")


def marker(part: str, number: int) -> str:
    """A string that names one part of one task."""
    return f"<{part}:{number}>"


async def dump(place: Any) -> bytes:
    """All values of all rows."""
    if isinstance(place, PostgresPlace):
        names = "SELECT relname FROM pg_class WHERE relkind IN ('r', 'p') AND NOT relispartition "
        names += "AND relnamespace = quote_ident(current_schema())::regnamespace"
    else:
        names = "SELECT name FROM sqlite_master WHERE type = 'table'"
    return b"|".join(
        [
            value if isinstance(value, bytes) else str(value).encode()
            for (table,) in await place.select(names)
            if not table.startswith("cronoq_logs")
            for row in await place.select(f"SELECT * FROM {table}")
            for value in row
        ]
    )


def marked(content: bytes) -> set[int]:
    """The tasks of which any part is in this dump."""
    return {int(number) for _, number in MARKER.findall(content)}
