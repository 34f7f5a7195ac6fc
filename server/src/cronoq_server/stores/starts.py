"""Changes of live tasks: a row each, except for first attempts that start together.

Those share a row of `cronoq_starts` for each block of ids. They hold nothing that a user wrote, so
deleting a task need not touch them. Of all changes of a task, that of the highest position counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import TypeAlias

import msgspec

from cronoq_server.engine.model import Status
from cronoq_server.engine.mutations import StatusChanged
from cronoq_server.stores.codec import encode_change, signed
from cronoq_server.stores.groups import BLOCK_MASK, MEMBERS_MIN

Row: TypeAlias = tuple[int, int, bytes]
"""Signed id (of a task, or the last of a block), position, blob."""

_RUNNING = int(Status.RUNNING)
_encode = msgspec.msgpack.Encoder().encode
_decode_starts = msgspec.msgpack.Decoder(dict[int, bytes]).decode


def change_rows(
    changes: Iterable[StatusChanged], position: int, *, has_starts: bool = True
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
            singles.append((signed(task_id), position, blob))
    starts: list[Row] = []
    for block, by_offset in blocks.items():
        if has_starts and len(by_offset) >= MEMBERS_MIN:
            starts.append((signed(block), position, _encode(by_offset)))
        else:
            first = signed(block) - BLOCK_MASK
            singles += [(first + n, position, blob) for n, blob in by_offset.items()]
    return singles, starts


def latest(
    numbers: Iterable[int], changes: Iterable[Row], starts: Collection[Row]
) -> dict[int, tuple[int, bytes]]:
    """Position and blob of the last change of these (signed) ids, from the last row of each."""
    last = {number: (position, blob) for number, position, blob in changes}
    wanted = set(numbers if starts else ())
    for block, position, packed in starts:
        try:
            by_offset = _decode_starts(packed)
        except msgspec.DecodeError:  # any of them may have started: none must pass for waiting
            by_offset = dict.fromkeys(range(BLOCK_MASK + 1), b"")
        for offset, blob in by_offset.items():
            number = block - BLOCK_MASK + offset
            if number in wanted and (number not in last or last[number][0] < position):
                last[number] = (position, blob)
    return last


def starts_of(block: int, packed: bytes, live: Collection[int]) -> bytes | None:
    """A row's blob with only the starts of these (signed) ids; None if it has none of them."""
    try:
        by_offset = _decode_starts(packed)
    except msgspec.DecodeError:
        return packed
    left = {n: blob for n, blob in by_offset.items() if block - BLOCK_MASK + n in live}
    return _encode(left) if left else None
