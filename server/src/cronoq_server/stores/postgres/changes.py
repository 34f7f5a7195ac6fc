"""Changes of live tasks: a row each, except for first attempts that start together.

Those share a row of `cronoq_starts` for each block of ids. They hold nothing that a user wrote, so
deleting a task leaves them alone. Of all changes of a task, that of the highest position counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TypeAlias

import msgspec

from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import StatusChanged
from cronoq_server.stores.codec import encode_change, signed
from cronoq_server.stores.groups import BLOCK_MASK, MEMBERS_MIN
from cronoq_server.stores.postgres.session import ID_RANGES, Connection, id_ranges

Row: TypeAlias = tuple[int, int, int, bytes]
"""Segment, signed id (of a task, or the last of a block), position, blob."""

_RUNNING = int(Status.RUNNING)
_encode = msgspec.msgpack.Encoder().encode
_decode_starts = msgspec.msgpack.Decoder(dict[int, bytes]).decode


def change_rows(
    changes: Iterable[StatusChanged], segment: int, position: int, *, has_starts: bool
) -> tuple[list[Row], list[Row]]:
    """Rows of `cronoq_changes` and of `cronoq_starts`."""
    singles: list[Row] = []
    blocks: defaultdict[int, dict[int, bytes]] = defaultdict(dict)
    for change in changes:
        task_id, blob = change.task_id, encode_change(change)
        if (
            change.status == _RUNNING
            and change.attempt == 1
            and not (change.message or change.history or change.progress or change.journal)
        ):
            blocks[task_id | BLOCK_MASK][task_id & BLOCK_MASK] = blob
        else:
            singles.append((segment, signed(task_id), position, blob))
    starts: list[Row] = []
    for block, by_offset in blocks.items():
        if has_starts and len(by_offset) >= MEMBERS_MIN:
            starts.append((segment, signed(block), position, _encode(by_offset)))
        else:
            first = signed(block) - BLOCK_MASK
            singles += [(segment, first + n, position, blob) for n, blob in by_offset.items()]
    return singles, starts


async def last_changes(
    db: Connection, segment: int, numbers: list[int]
) -> dict[int, tuple[int, bytes]]:
    """Position and blob of the last change of those of these (signed) ids that have one."""
    rows = await db.fetch(
        f"SELECT c.* FROM {ID_RANGES} CROSS JOIN LATERAL ("
        "SELECT DISTINCT ON (id) id, position, change FROM cronoq_changes WHERE segment = $1 "
        "AND id BETWEEN w.low AND w.high ORDER BY id DESC, position DESC) c",
        segment,
        *id_ranges(numbers),
    )
    last = {number: (position, blob) for number, position, blob in rows}
    wanted = set(numbers)
    for block, position, packed in await db.fetch(
        "SELECT block, position, changes FROM cronoq_starts WHERE segment = $1 AND block = ANY($2)",
        segment,
        list({number | BLOCK_MASK for number in numbers}),
    ):
        try:
            by_offset = _decode_starts(packed)
        except msgspec.DecodeError:  # any of them may have started: none must pass for waiting
            by_offset = dict.fromkeys(range(BLOCK_MASK + 1), b"")
        for offset, blob in by_offset.items():
            number = block - BLOCK_MASK + offset
            if number in wanted and (number not in last or last[number][0] < position):
                last[number] = (position, blob)
    return last
