"""The set of live tasks, as the rows of `cronoq_blocks`: a bitmap for every 1024 ids.

A new leader goes straight to the live rows however many others there are. The leader keeps a copy,
which follows once a transaction is known to have been committed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.codec import signed
from cronoq_server.stores.groups import Group
from cronoq_server.stores.recovery import QUARANTINED

log = SafeLogger(__name__)

_BITS = 10
BLOCK = 1 << _BITS
"""Ids in a block."""

_MASK = BLOCK - 1
_ONE = ord("1")
_FULL = (1 << BLOCK) - 1


class Blocks:
    """The set of live (unsigned) ids, as a bitmap per block."""

    def __init__(self, rows: Iterable[tuple[int, bytes]] = ()) -> None:
        """Takes the blocks as they are stored."""
        self._alive = {block: int.from_bytes(bits, "little") for block, bits in rows}

    def __len__(self) -> int:
        """How many ids are live."""
        return sum(bits.bit_count() for bits in self._alive.values())

    def bits(self, block: int) -> int:
        """The bitmap of a block."""
        return self._alive.get(block, 0)

    def between(self, low: int, high: int, altered: dict[int, int]) -> Blocks:
        """The ids from `low` up to below `high` that are live once these changes are applied."""
        part = Blocks()
        for block, bits in (self._alive | altered).items():
            first = block << _BITS
            if low - BLOCK < first < high:
                below, above = max(0, low - first), min(BLOCK, high - first)
                part._alive[block] = bits & ((1 << above) - (1 << below))
        return part

    def not_alive(self, ids: Sequence[int]) -> list[int]:
        """Those of these sorted ids that do not live."""
        alive = self._alive
        if all(alive.get(block, 0) & bits == bits for block, bits in _bitmaps(ids)):
            return []
        return [i for i in ids if not alive.get(i >> _BITS, 0) >> (i & _MASK) & 1]

    def altered(self, born: Iterable[int], died: Iterable[int]) -> dict[int, int]:
        """The blocks that change when the given ids are added and then the ended ones removed."""
        alive = self._alive
        found = {block: alive.get(block, 0) | bits for block, bits in _bitmaps(sorted(born))}
        for block, bits in _bitmaps(sorted(died)):
            found[block] = found.get(block, alive.get(block, 0)) & ~bits
        return {block: bits for block, bits in found.items() if bits != alive.get(block, 0)}

    def apply(self, altered: dict[int, int]) -> None:
        """Applies the committed changes."""
        alive = self._alive
        for block, bits in altered.items():
            if bits:
                alive[block] = bits
            else:
                alive.pop(block, None)

    def ids(self, low: int = 0, high: int = 1 << 64) -> Iterator[int]:
        """Those that live now, from `low` up to below `high`, in order."""
        return chain.from_iterable(self.chunks(BLOCK, low, high))

    def chunks(self, size: int, low: int = 0, high: int = 1 << 64) -> Iterator[list[int]]:
        """`ids` in lists of at most `size`, or of one block.

        No block is split, so that no group of tasks is read twice.
        """
        chunk: list[int] = []
        for block, bits in sorted(self._alive.items()):
            ids = _ids(block, bits, low, high)
            if chunk and len(chunk) + len(ids) > size:
                yield chunk
                chunk = []
            chunk += ids
        if chunk:
            yield chunk


def _ids(block: int, bits: int, low: int, high: int) -> Sequence[int]:
    first = block << _BITS
    if first >= high or first + BLOCK <= low:
        return ()
    if bits == _FULL:  # a backlog
        return range(max(low, first), min(high, first + BLOCK))
    digits = enumerate(reversed(f"{bits:b}"), first)
    return [i for i, digit in digits if digit == "1" and low <= i < high]


def _bitmaps(ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Blocks and bits of these ids, which are sorted and distinct."""
    start = 0
    while start < len(ids):
        first = ids[start]
        end = bisect_right(ids, first | _MASK, start)
        if ids[end - 1] - first == end - start - 1:
            bits = ((1 << end - start) - 1) << (first & _MASK)
        else:
            # A sum would allocate two large numbers for each id.
            digits, last = bytearray(b"0" * BLOCK), first | _MASK
            for i in ids[start:end]:
                digits[last - i] = _ONE
            bits = int(digits, 2)
        yield first >> _BITS, bits
        start = end


def block_bytes(bits: int) -> bytes:
    """A block as it is stored."""
    return bits.to_bytes(BLOCK // 8, "little")


def is_whole(bitmap: bytes) -> bool:
    """Whether a stored bitmap has the right size."""
    return len(bitmap) == BLOCK // 8


def bounds(block: int) -> tuple[int, int]:
    """The first and the last signed id of a block."""
    return signed(block << _BITS), signed(block << _BITS | _MASK)


def rebuilt(block: int, rows: Iterable[Group], ended: Iterable[int]) -> bytes:
    """A damaged bitmap, derived from the block's rows of tasks and its ended (signed) ids."""
    log.error("the bitmap of live tasks %d is damaged and was rebuilt", block, extra=QUARANTINED)
    stored: set[int] = set()
    for row in rows:
        first: int | None = row.first_id
        if first is None:  # a task with a row of its own
            stored.add(row.id)
        else:
            erased = {number for number, payload in row.payloads_by_id().items() if payload is None}
            stored.update(set(row.ids()) - erased)
    return block_bytes(sum(1 << (number & _MASK) for number in stored.difference(ended)))
