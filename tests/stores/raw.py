"""Searches everything that a store's tables hold, as a dump would show it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.stores.codec import signed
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


VIEW = "SELECT id, pool, kind, tenant, key, status FROM cronoq_all_tasks ORDER BY id"


async def in_view(place: Any) -> list[tuple[Any, ...]]:
    """The rows of the SQL view, without their instants."""
    return list(await place.select(VIEW))


def as_in_view(tasks: Iterable[StoredTask]) -> list[tuple[Any, ...]]:
    """What `in_view` returns if exactly these tasks are stored."""
    return sorted(
        (
            *(
                signed(t.task_id),
                t.spec.pool,
                t.spec.kind,
                t.spec.tenant or None,
                t.spec.key or None,
            ),
            Status(t.change.status).name.lower() if t.change and t.position else "live",
        )
        for t in tasks
    )
