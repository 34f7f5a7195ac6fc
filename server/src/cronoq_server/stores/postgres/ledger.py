"""The leader's in-memory index of its PostgreSQL tables: row locations and live tasks.

Tasks are stored in segments, tables that are filled one after the other and dropped as a whole.
Segments and live bitmaps are written in the transaction that changes them; this copy follows when
the transaction is known to have been committed.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

from cronoq_server.engine.model import Duration, Instant, TaskRef
from cronoq_server.stores.blocks import Blocks
from cronoq_server.stores.postgres.keys import KeyFilter, that_may_hold

STRAGGLERS = 0
"""The segment of stragglers: tasks moved out of old segments so that those can be dropped."""

_STRAGGLERS_EXPECTED = 500_000
"""Keys that may move in one term before their filter has many false positives."""


class PartialFilter:
    """A filter that is being rebuilt, and does not answer lookups yet.

    Attributes:
        position: The table that is being read, and the last key that was read from it.
    """

    def __init__(self, rows: int) -> None:
        self.keys = KeyFilter.for_rows(rows)
        self.position = (0, "")


class Segments:
    """Which segment each (unsigned) id is in.

    Attributes:
        stragglers: Ids whose rows were moved to the segment of stragglers.
        filters: Which keys segments may hold, as far as that is known.
        unread: Segments whose filters are stored and were not read yet.
        with_starts: Segments that have a partition of `cronoq_starts`.
        takes_keys: Whether the newest segment has a partition of `cronoq_keys`.
        paused_until: When to try again to drop a segment, as a value of `TasksPruned.before`.
    """

    def __init__(
        self,
        rows: Iterable[tuple[int, int]] = (),
        stragglers: Iterable[tuple[int, str | None]] = (),
        unread: Iterable[int] = (),
        with_starts: Iterable[int] = (),
        *,
        takes_keys: bool = True,
    ) -> None:
        """Takes (first id, segment) pairs, and each straggler's id and key."""
        self._firsts = sorted(rows)
        keys = dict(stragglers)
        self.stragglers = set(keys)
        self.filters: dict[int, KeyFilter] = {}
        self._partial: dict[int, PartialFilter] = {}
        self._watches: dict[int, set[TaskRef]] = {}
        self.add_straggler_keys([key for key in keys.values() if key])
        self.unread = dict.fromkeys(unread)
        self.with_starts = set(with_starts)
        self.takes_keys = takes_keys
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
        known = [STRAGGLERS] if STRAGGLERS in self.filters else []
        known += [segment for _, segment in self._firsts]
        return that_may_hold(keys, [(segment, self.filters.get(segment)) for segment in known])

    def filter_for_writes(self, segment: int, rows: int) -> KeyFilter:
        """The filter that takes a segment's new keys; a missing one is made for this many rows."""
        return self.filters.get(segment) or self.partial(segment, rows).keys

    def newest_unfiltered(self) -> int | None:
        """The newest segment whose filter is neither known nor stored."""
        segments = (segment for _, segment in reversed(self._firsts))
        return next((s for s in segments if s not in self.filters and s not in self.unread), None)

    def partial(self, segment: int, rows: int) -> PartialFilter:
        """The filter of a segment that has no complete one."""
        if segment not in self._partial:
            self._partial[segment] = PartialFilter(rows)
        return self._partial[segment]

    def complete(self, segment: int) -> None:
        """Begins to use a filter that has been rebuilt, unless its segment was dropped."""
        if (partial := self._partial.pop(segment, None)) is not None:
            self.filters[segment] = partial.keys

    def add_straggler_keys(self, keys: list[str]) -> None:
        """Notes the keys of tasks that move to the stragglers, before that is committed."""
        if keys:
            if STRAGGLERS not in self.filters:
                self.filters[STRAGGLERS] = KeyFilter.for_rows(len(keys) + _STRAGGLERS_EXPECTED)
            self.filters[STRAGGLERS].add(keys)
            self._report_moves(keys)

    def add_stragglers(self, ids: Collection[int]) -> None:
        """Notes tasks whose move to the stragglers is committed."""
        self.stragglers.update(ids)
        self._report_moves(ids)

    def _report_moves(self, names: Collection[TaskRef]) -> None:
        for moved in self._watches.values():
            moved.update(names)

    @contextmanager
    def watching_moves(self) -> Iterator[set[TaskRef]]:
        """Collects the ids and keys of the tasks that become stragglers meanwhile."""
        moved: set[TaskRef] = set()
        self._watches[id(moved)] = moved
        try:
            yield moved
        finally:
            del self._watches[id(moved)]

    def begin(self, segment: int, first_id: int, keys: KeyFilter) -> None:
        """A new segment takes ids from this one on."""
        insort(self._firsts, (first_id, segment))
        self.filters[segment] = keys
        self.with_starts.add(segment)
        self.takes_keys = True

    def drop(self, segment: int) -> None:
        """Removes a dropped segment."""
        self.filters.pop(segment, None)
        self._partial.pop(segment, None)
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
