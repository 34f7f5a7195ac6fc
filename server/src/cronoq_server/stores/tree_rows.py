"""Encodes the branches of trees and the fences of bulk cancels for the SQL stores."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cronoq_server.engine.mutations import StoredBranch, TreeRow
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.codec import signed, unsigned

log = SafeLogger(__name__)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TreeRow).decode


def encode_tree_rows(rows: Iterable[TreeRow]) -> list[tuple[int, bytes]]:
    """The signed id and the blob of each row."""
    return [(signed(row.id), _encode(row)) for row in rows]


def read_tree_rows(rows: Iterable[tuple[int, bytes]]) -> tuple[TreeRow, ...]:
    """A damaged row becomes a quiet branch, which the engine removes."""
    found: list[TreeRow] = []
    for number, blob in rows:
        row_id = unsigned(number)
        row = _read(row_id, blob)
        if row is None:
            message = "nothing waits for the tree of task %d, since its stored row cannot be read"
            log.error(message, row_id, extra={"action": "row_quarantined"})
        found.append(row or StoredBranch(row_id, 0, ""))
    return tuple(found)


def _read(row_id: int, blob: bytes) -> TreeRow | None:
    try:
        row: TreeRow = _decode(blob)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    if isinstance(row, StoredBranch) and not (
        0 <= row.starter < row_id
        and (row.position or 0) >= 0
        and all(amount > 0 for _, amount in row.permits)
    ):
        return None
    return row if row.id == row_id else None
