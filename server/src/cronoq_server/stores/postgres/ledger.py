"""The leader's in-memory index of its PostgreSQL tables: row locations and live tasks.

Tasks are stored in segments, tables that are filled one after the other and dropped as a whole. The
set of live tasks is kept as bitmaps over blocks of ids, so that a new leader goes straight to the
live rows however many others there are. Both are written in the transaction that changes them; this
copy follows when the transaction is known to have been committed.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence

from cronoq_server.engine.model import Duration, Instant
from cronoq_server.stores.postgres.keys import KeyFilter, that_may_hold

_BITS = 10
BLOCK = 1 << _BITS
"""Ids in a block."""

_MASK = BLOCK - 1

STRAGGLERS = 0
"""The segment of stragglers: tasks moved out of old segments so that those can be dropped."""


class Blocks:
    """The set of live (unsigned) ids, as a bitmap per block."""

    def __init__(self, rows: Iterable[tuple[int, bytes]] = ()) -> None:
        """Takes the blocks as they are stored."""
        self._alive = {block: int.from_bytes(bits, "little") for block, bits in rows}

    def __len__(self) -> int:
        """How many ids are live."""
        return sum(bits.bit_count() for bits in self._alive.values())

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
        """The living ones from `low` up to below `high`, in order."""
        for block in sorted(self._alive):
            first = block << _BITS
            if first >= high or first + BLOCK <= low:
                continue
            digits = enumerate(reversed(f"{self._alive[block]:b}"), first)
            yield from [i for i, digit in digits if digit == "1" and low <= i < high]


def _bitmaps(ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Blocks and bits of these ids, which are sorted and distinct."""
    start = 0
    while start < len(ids):
        first = ids[start]
        end = bisect_right(ids, first | _MASK, start)
        if ids[end - 1] - first == end - start - 1:
            bits = ((1 << end - start) - 1) << (first & _MASK)
        else:
            bits = sum([1 << (i & _MASK) for i in ids[start:end]])
        yield first >> _BITS, bits
        start = end


def block_bytes(bits: int) -> bytes:
    """A block as it is stored."""
    return bits.to_bytes(BLOCK // 8, "little")


class Segments:
    """Which segment each (unsigned) id is in.

    Attributes:
        stragglers: Ids whose rows were moved to the segment of stragglers.
        filters: Which keys segments may hold, as far as that is known.
        unread: Segments whose filters are stored and were not read yet.
        with_starts: Segments that have a partition of `cronoq_starts`.
        paused_until: When to try again to drop a segment, as a value of `TasksPruned.before`.
    """

    def __init__(
        self,
        rows: Iterable[tuple[int, int]] = (),
        stragglers: Iterable[int] = (),
        unread: Iterable[int] = (),
        with_starts: Iterable[int] = (),
    ) -> None:
        """Takes (first id, segment) pairs, stragglers, and segments whose filters are stored."""
        self._firsts = sorted(rows)
        self.stragglers = set(stragglers)
        self.filters: dict[int, KeyFilter] = {}
        self.unread = dict.fromkeys(unread)
        self.with_starts = set(with_starts)
        self.paused_until: dict[int, Instant] = {}

    def __len__(self) -> int:
        """The number of segments, excluding the stragglers' segment."""
        return len(self._firsts)

    @property
    def newest(self) -> int:
        """The segment that is being filled; 0 = there is none yet."""
        return self._firsts[-1][1] if self._firsts else STRAGGLERS

    def of(self, task_id: int) -> int:
        """The segment that holds the rows of a task, if it is anywhere."""
        return STRAGGLERS if task_id in self.stragglers else self._origin(task_id)

    def _origin(self, task_id: int) -> int:
        index = bisect_right(self._firsts, (task_id, 1 << 62))
        return self._firsts[index - 1][1] if index else STRAGGLERS

    def by_segment(self, ids: Sequence[int]) -> dict[int, list[int]]:
        """The same ids by the segment that holds their rows."""
        if ids and self.stragglers.isdisjoint(ids) and self.of(min(ids)) == self.of(max(ids)):
            return {self.of(ids[0]): list(ids)}
        found: dict[int, list[int]] = {}
        for task_id in ids:
            found.setdefault(self.of(task_id), []).append(task_id)
        return found

    def by_origin(self, ids: Iterable[int]) -> dict[int, list[int]]:
        """Stragglers by the segment that may still hold their original rows."""
        found: dict[int, list[int]] = {}
        for task_id in ids:
            found.setdefault(self._origin(task_id), []).append(task_id)
        found.pop(STRAGGLERS, None)
        return found

    def that_may_hold(self, keys: Iterable[str]) -> tuple[list[int], list[str]]:
        """Pairs of a segment and a key that it may hold, as parallel lists."""
        known = [STRAGGLERS, *(segment for _, segment in self._firsts)]
        return that_may_hold(keys, [(segment, self.filters.get(segment)) for segment in known])

    def begin(self, segment: int, first_id: int, keys: KeyFilter) -> None:
        """A new segment takes ids from this one on."""
        insort(self._firsts, (first_id, segment))
        self.filters[segment] = keys
        self.with_starts.add(segment)

    def drop(self, segment: int) -> None:
        """Removes a dropped segment."""
        self.filters.pop(segment, None)
        self.unread.pop(segment, None)
        self.with_starts.discard(segment)
        self.paused_until.pop(segment, None)
        self._firsts = [pair for pair in self._firsts if pair[1] != segment]

    def full_ones(self) -> list[tuple[int, int, int]]:
        """All but the newest, oldest first: (segment, its first id, first id after it)."""
        firsts = self._firsts
        return [
            (segment, first, firsts[index + 1][0])
            for index, (first, segment) in enumerate(firsts[:-1])
        ]


class Ledger:
    """A leader's in-memory view of the tables.

    Attributes:
        position: The batch that it reflects.
        top: The highest id so far.
        rows: Tasks in the newest segment.
        pruned: (position, signed id) up to which ends are hidden.
        swept: The same, up to which this leader has deleted their rows.
        idle_at: The instant that the mark had reached when no hidden rows were last due to go.
        segment_since: When the newest segment got its first task, in stored time.
        segment_span: How long a segment should be filled, known from the first pruning; 0 = any.
    """

    def __init__(
        self,
        position: int,
        top: int,
        rows: int,
        pruned: tuple[int, int],
        segments: Segments,
        blocks: Blocks,
        segment_since: Instant,
    ) -> None:
        self.position = position
        self.top = top
        self.rows = rows
        self.pruned = pruned
        self.segments = segments
        self.blocks = blocks
        self.swept = (0, -(1 << 63))
        self.idle_at: Instant = 0
        self.segment_since = segment_since
        self.segment_span: Duration = 0
