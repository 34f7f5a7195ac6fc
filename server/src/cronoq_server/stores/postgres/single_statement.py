"""Commits a batch that only appends in one statement: one round trip instead of four or more.

That matters for large batches too, since on a busy leader each answer waits for an engine step.

Every write selects from `claim`, the update of the leader row. So it runs after that row is locked,
and does nothing if the term is over or the batch is already there.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import count
from operator import itemgetter
from typing import Any, TypeAlias

import msgspec

from cronoq_server.stores.blocks import block_bytes
from cronoq_server.stores.codec import signed
from cronoq_server.stores.postgres.rows import Plan
from cronoq_server.stores.postgres.session import Connection, commit

ROWS_MAX = 20_000
BYTES_MAX = 16 << 20
"""Larger batches go by COPY. A statement is encoded as a whole, and cannot reach 1 GiB."""

_CLAIM = (
    "WITH claim AS (UPDATE cronoq_leader SET position = $1, high_water = $2, segment_rows = $3 "
    "WHERE one = 1 AND epoch = $4 AND holder = $5 AND position = $1::bigint - 1 RETURNING 1)"
)
_BLOCKS = "cronoq_blocks"
_TYPES = {
    column: kind
    for kind, columns in (
        ("integer", "segment status"),
        ("bigint", "id first_id block position created_at at"),
        ("text", "key pool kind tenant schedule priorities names content_type"),
        ("bytea", "spec payload payloads specs offsets change changes output alive"),
    )
    for column in columns.split()
}
_INTEGERS = {column for column, kind in _TYPES.items() if kind in ("integer", "bigint")}

_Insert: TypeAlias = tuple[str, tuple[str, ...]]


def fits(plan: Plan) -> bool:
    """Whether `write` can commit this plan."""
    if not plan.only_appends:
        return False
    row_count = size = 0
    for _, columns, rows in plan.inserts():
        row_count += len(rows)
        for index, column in enumerate(columns):
            if _TYPES[column] == "bytea":
                size += sum(map(len, filter(None, map(itemgetter(index), rows))))
    return row_count <= ROWS_MAX and size <= BYTES_MAX


async def write(db: Connection, epoch: int, holder: str, position: int, plan: Plan) -> bool:
    """Commits a plan; False if the leader row did not match, and nothing was written."""
    top = signed(plan.top) if plan.top else None
    values: list[Any] = [position, top, plan.rows, epoch, holder]
    inserts = plan.inserts()
    if alive := [(block, block_bytes(bits)) for block, bits in plan.altered.items() if bits]:
        inserts.append((_BLOCKS, ("block", "alive"), alive))
    empty = [block for block, bits in plan.altered.items() if not bits]
    # Arrays cost both sides more than plain values.
    arrays = len(empty) > 1 or any(len(rows) > 1 for _, _, rows in inserts)
    for _, columns, rows in inserts:
        values += map(_array, columns, zip(*rows, strict=True), strict=False) if arrays else rows[0]
    if empty:
        values.append(empty if arrays else empty[0])
    shape = tuple((table, columns) for table, columns, _ in inserts)
    statement = _statement(shape, deletes=bool(empty), arrays=arrays)
    return await commit(db, statement, *values) == "SELECT 1"


def _array(column: str, values: tuple[Any, ...]) -> str | tuple[Any, ...]:
    """A column as a parameter. asyncpg inspects each element of an array, which is slow."""
    if column in _INTEGERS:
        return f"{{{msgspec.json.encode(values)[1:-1].decode()}}}"
    is_null = values[0] is None and values.count(None) == len(values)
    return () if is_null else values  # `unnest` pads a shorter array with nulls


@lru_cache(maxsize=256)
def _statement(inserts: tuple[_Insert, ...], *, deletes: bool, arrays: bool) -> str:
    numbers = count(6)
    writes = [_insert(table, columns, numbers, arrays=arrays) for table, columns in inserts]
    if deletes:
        blocks = f"ANY(${next(numbers)})" if arrays else f"${next(numbers)}"
        writes.append(f"DELETE FROM {_BLOCKS} USING claim WHERE block = {blocks}")
    parts = "".join(f", write_{index} AS ({write})" for index, write in enumerate(writes))
    return f"{_CLAIM}{parts} SELECT FROM claim"


def _insert(table: str, columns: tuple[str, ...], numbers: Iterator[int], *, arrays: bool) -> str:
    marks = [_mark(column, next(numbers), arrays=arrays) for column in columns]
    text = f"INSERT INTO {table} ({', '.join(columns)}) SELECT {', '.join(marks)} FROM claim"
    if table == _BLOCKS:
        text += " ON CONFLICT (block) DO UPDATE SET alive = EXCLUDED.alive"
    return text


def _mark(column: str, number: int, *, arrays: bool) -> str:
    if not arrays:
        return f"${number}::{_TYPES[column]}"
    sent_as = "::text" if column in _INTEGERS else ""
    return f"unnest(${number}{sent_as}::{_TYPES[column]}[])"
