"""Pieces of SQL that reading and writing share."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache
from itertools import chain
from operator import length_hint
from typing import Any

import msgspec

from cronoq_server.stores.groups import BLOCK_MASK, Group, spans

ROWS_MAX = 1024
"""Rows written by one statement."""

BOUND_BYTES_MAX = 8 << 20
"""Bytes of parameters that writes before the last one may keep."""

IDS = "(SELECT value FROM json_each(?))"
"""A list of numbers, given as one JSON text."""


def id_list(ids: Iterable[int]) -> str:
    """The parameter for `IDS`."""
    return msgspec.json.encode(list(ids)).decode()


def by_ids(db: sqlite3.Connection, statement: str, numbers: list[int]) -> sqlite3.Cursor:
    """Runs a statement whose `{}` stands for these distinct (signed) ids.

    Consecutive ones need no search each.
    """
    low, high = min(numbers), max(numbers)
    if high - low + 1 == len(numbers):
        return db.execute(statement.format("BETWEEN ? AND ?"), (low, high))
    return db.execute(statement.format(f"IN {IDS}"), (id_list(numbers),))


def task_of(number: str) -> str:
    """Joins `t`, the row that holds the spec of the task with this id."""
    return (
        "CROSS JOIN cronoq_tasks t "
        f"ON t.id = (SELECT min(n.id) FROM cronoq_tasks n WHERE n.id >= {number}) "
        f"AND coalesce(t.first_id, t.id) <= {number}"
    )


SALVAGED = "application/x.cronoq.quarantined-change"
"""Content type of an end whose `output` holds the last change of a quarantined task."""

IN_SPANS = (
    "json_each(?) s CROSS JOIN cronoq_tasks t ON t.id BETWEEN json_extract(s.value, '$[0]') "
    f"AND (json_extract(s.value, '$[1]') | {BLOCK_MASK}) "
    "AND t.first_id IS NOT NULL AND t.first_id <= json_extract(s.value, '$[1]')"
)
"""The groups `t` of some tasks, and those between them in the same blocks."""


def span_list(numbers: Iterable[int]) -> str:
    """The parameter for `IN_SPANS`."""
    return msgspec.json.encode(spans(numbers)).decode()


GROUP = (
    "t.id, t.first_id, t.created_at, CAST(t.spec AS BLOB), t.priorities, t.payloads, "
    "CAST(t.specs AS BLOB), t.offsets"
)


def groups(db: sqlite3.Connection, numbers: Iterable[int]) -> list[Group]:
    """At least the groups of these (signed) ids."""
    rows = db.execute(f"SELECT {GROUP} FROM {IN_SPANS}", (span_list(numbers),))
    return [Group(*row) for row in rows]


class InsertingConnection(sqlite3.Connection):
    """A connection that bounds the memory of its prepared writes.

    `sqlite3` leaves a copy of its last parameters in each cached statement.
    """

    @cached_property
    def _bound_bytes(self) -> dict[str, int]:
        return {}

    def make_room(self, statement: str, parameters: Sequence[Any]) -> None:
        """Notes a write, and frees the parameters of others by running them with only padding."""
        bound = self._bound_bytes
        bound.pop(statement, None)
        while sum(bound.values()) > BOUND_BYTES_MAX:
            largest = max(bound, key=bound.__getitem__)
            self.execute(largest, [""] * largest.count("?"))
            del bound[largest]
        bound[statement] = sum(map(length_hint, parameters))


def insert(db: sqlite3.Connection, into: str, rows: Sequence[tuple[Any, ...]]) -> None:
    """Inserts rows with `into`, which selects from them as `column1` and so on."""
    if rows:
        insert_values(db, into, list(chain.from_iterable(rows)), len(rows[0]))


def insert_values(
    db: sqlite3.Connection, into: str, values: list[Any], width: int, shared: tuple[Any, ...] = ()
) -> None:
    """Inserts rows of `width` values each; `shared` are the parameters of `into` itself.

    Statements come in few sizes, so that they stay prepared. Rows of empty strings pad a statement
    to its size, and are skipped.
    """
    for start in range(0, len(values), ROWS_MAX * width):
        part = values[start : start + ROWS_MAX * width]
        size = _size(len(part) // width)
        part += [""] * (size * width - len(part))
        write_rows(db, _statement(into, width, size), (*shared, *part))


def write_rows(db: sqlite3.Connection, statement: str, parameters: Sequence[Any]) -> None:
    """Runs a statement that comes in many sizes; given only empty strings, it must do nothing."""
    if isinstance(db, InsertingConnection):
        db.make_room(statement, parameters)
    db.execute(statement, parameters)


@lru_cache(maxsize=256)
def _statement(into: str, width: int, size: int) -> str:
    row = f"({','.join('?' * width)})"
    return f"{into} FROM (VALUES {','.join([row] * size)}) WHERE column1 <> ''"


def _size(count: int) -> int:
    """Rounds up to a statement size: four sizes per doubling, so that little padding is needed."""
    step = 1 << max(0, (count - 1).bit_length() - 3)
    return -(-count // step) * step
