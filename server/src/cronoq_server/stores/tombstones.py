"""Tombstones as rows of `cronoq_tombstones`, for both SQL dialects.

What users wrote has a column of its own, so that one statement removes it when a task is deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.model import FIRST_TERMINAL, FailureInfo, Instant, Progress, Status
from cronoq_server.engine.mutations import TaskDeleted, Tombstone
from cronoq_server.stores.base import Batch, Forgotten
from cronoq_server.stores.codec import signed, unsigned

COLUMNS = "position, id, at, outcome, texts"

Row: TypeAlias = tuple[int, int, Instant, bytes, bytes | None]

_encode = msgspec.msgpack.Encoder().encode
_decode_outcome = msgspec.msgpack.Decoder(tuple[str, Status, int, int]).decode
_decode_texts = msgspec.msgpack.Decoder(tuple[str, str, Progress | None, FailureInfo | None]).decode


def tombstone_rows(batch: Batch) -> list[Row]:
    """The rows of a batch's tombstones; the texts of deleted tasks are never written."""
    deleted = {one.task_id for one in batch.others if type(one) is TaskDeleted}
    return [
        (
            one.position or batch.position,
            signed(one.task_id),
            one.at,
            _encode((one.pool, one.status, one.attempt, one.superseded_by)),
            None
            if one.task_id in deleted
            else _encode((one.key, one.message, one.progress, one.failure)),
        )
        for one in batch.others
        if type(one) is Tombstone
    ]


def lower_bound(position: int, after: int) -> tuple[int, int]:
    """The primary key after which `find_tombstones` reads."""
    return (position, signed(after)) if after else (position - 1, (1 << 63) - 1)


def read_tombstones(rows: Iterable[Sequence[Any]]) -> list[Tombstone]:
    """Raises `Forgotten` at a damaged row, since its reader would miss an end."""
    found = []
    for position, number, at, outcome, texts in rows:
        try:
            pool, status, attempt, newcomer = _decode_outcome(outcome)
            one = Tombstone(unsigned(number), position, pool, status, attempt, at, newcomer)
            if texts is not None:
                key, message, progress, failure = _decode_texts(texts)
                one = replace(one, key=key, message=message, progress=progress, failure=failure)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Forgotten from error
        if status < FIRST_TERMINAL:
            raise Forgotten
        found.append(one)
    return found
