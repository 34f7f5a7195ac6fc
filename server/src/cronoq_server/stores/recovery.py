"""Recovery helpers of the SQL stores: settings, parents, retention, and read-ahead."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any

from cronoq_server.engine.model import SECOND, Instant
from cronoq_server.engine.mutations import (
    SMALL_PAYLOAD_BYTES,
    BucketLevel,
    Hold,
    RecoveredChunk,
    StoredTask,
)
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import FinishedQuery
from cronoq_server.stores.codec import PAYLOAD_BYTES_MAX, decode_resized, read_schedule, unsigned
from cronoq_server.stores.declaration_rows import read_declarations
from cronoq_server.stores.tree_rows import read_tree_rows

log = SafeLogger(__name__)

QUARANTINED = {"action": "row_quarantined"}


_task_id = attrgetter("task_id")

_NAMES = 1000
"""Parents per lookup."""

CHANGES_BYTES = 4 * 1024 * 1024
"""Bytes of stored changes after which a chunk is full. Histories and open waits make them large."""

LARGE_CHANGE_BYTES = 256
"""Smaller changes are not counted."""

OUT_OF_ORDER = 3600 * SECOND
"""How far the instants of ends may be out of the order of their positions: clocks of hosts differ,
and a leader's clock may be set back."""


def read_settings(
    schedules: Iterable[tuple[str, bytes]],
    paused: Iterable[tuple[str]],
    resized: Iterable[tuple[str, bytes]],
    holds: Iterable[tuple[int, str, str, str, Instant, int]],
    buckets: Iterable[tuple[str, int, Instant]],
    trees: Iterable[tuple[int, bytes]],
    declarations: Iterable[tuple[str, bytes]],
) -> RecoveredChunk:
    """Decodes all rows that recovery reads besides those of tasks, and logs damaged ones."""
    read = [read_schedule(name, blob) for name, blob in schedules]
    if names := [each.spec.name for each in read if each.is_quarantined]:
        log.error("schedules that cannot be read are quarantined: %s", names, extra=QUARANTINED)
    sizes = {name: decode_resized(blob) for name, blob in resized}
    if names := [name for name, size in sizes.items() if size is None]:
        message = "resources whose stored size cannot be read have the configured one: %s"
        log.error(message, names, extra=QUARANTINED)
    return RecoveredChunk(
        schedules=tuple(read),
        paused_pools=tuple(pool for (pool,) in paused),
        resized=tuple(size for size in sizes.values() if size is not None),
        holds=tuple(Hold(unsigned(row[0]), *row[1:5], unsigned(row[5])) for row in holds),
        buckets=tuple(BucketLevel(*row) for row in buckets),
        trees=read_tree_rows(trees),
        declarations=read_declarations(declarations),
    )


def largest_payload(room: int) -> int:
    """The length up to which recovery reads a payload, if it may take so many bytes."""
    return max(SMALL_PAYLOAD_BYTES, min(room, PAYLOAD_BYTES_MAX))


def pieces(numbers: list[int], sizes: Iterable[tuple[int, int]]) -> Iterator[list[int]]:
    """Cuts ids into chunks, given the ids and sizes of their large changes in the same order."""
    start = total = 0
    for number, size in sizes:
        total += size
        if total >= CHANGES_BYTES and number in numbers[start:]:
            end = numbers.index(number, start) + 1
            yield numbers[start:end]
            start, total = end, 0
    if start < len(numbers):
        yield numbers[start:]


def ends_at_once(largest: int | None, most: int) -> int:
    """How many ends fit a chunk, if the largest of their changes has this size."""
    return max(1, min(most, CHANGES_BYTES // (largest or 1)))


def others(numbers: list[int], rows: Iterable[Sequence[Any]]) -> list[int]:
    """Those of these ids with which none of the rows begins."""
    own = {row[0] for row in rows}
    return [number for number in numbers if number not in own] if own else numbers


def in_order(
    found: Iterable[StoredTask | None], ids: Sequence[int]
) -> tuple[list[StoredTask], list[int]]:
    """The tasks that could be read, by id; and the others of these (signed or unsigned) ids."""
    tasks = sorted(filter(None, found), key=_task_id)
    if len(tasks) == len(ids):
        return tasks, []
    return tasks, sorted(set(map(unsigned, ids)).difference(map(_task_id, tasks)))


class Parents:
    """The tasks that live ones depend on, gathered while the live ones pass by."""

    def __init__(self) -> None:
        self._ids: set[int] = set()
        self._keys: set[str] = set()

    def note(self, live: Iterable[StoredTask]) -> None:
        """Records the parents of these tasks."""
        for edges in [task.spec.dependencies for task in live if task.spec.dependencies]:
            for edge in edges:
                if isinstance(edge.target, int):
                    self._ids.add(edge.target)
                else:
                    self._keys.add(edge.target)

    def queries(self) -> Iterator[FinishedQuery]:
        """Returns the queries that find the finished ones."""
        ids, keys = sorted(self._ids), sorted(self._keys)
        for start in range(0, len(ids), _NAMES):
            yield FinishedQuery(ids=tuple(ids[start : start + _NAMES]))
        for start in range(0, len(keys), _NAMES):
            yield FinishedQuery(keys=tuple(keys[start : start + _NAMES]))


def ended_within(
    newest_first: Sequence[StoredTask], horizon: Instant
) -> tuple[tuple[StoredTask, ...], bool]:
    """Those that ended at or after the horizon, and whether older ends may hold more of them."""
    found = tuple(t for t in newest_first if t.change is not None and t.change.at >= horizon)
    if found or not newest_first:
        return found, True
    latest = max(t.change.at for t in newest_first if t.change is not None)
    return found, latest >= horizon - OUT_OF_ORDER


async def read_ahead[P, T](
    read: Callable[[P], Awaitable[tuple[T, P | None]]], place: P | None
) -> AsyncIterator[T]:
    """Yields chunks in order, prefetching the next while the current one is processed.

    Args:
        read: Reads the piece at a place; returns it, and the place of the next, None = the end.
        place: Of the first piece; None = there is none.
    """
    reading = None if place is None else asyncio.ensure_future(read(place))
    try:
        while reading is not None:
            found, place = await reading
            reading = None if place is None else asyncio.ensure_future(read(place))
            if reading is not None:
                await asyncio.sleep(
                    0
                )  # the consumer of this chunk may block the event loop for a while
            yield found
    finally:
        if reading is not None:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)


async def read_overlapped[P, T](
    read: Callable[[P], Awaitable[T]], places: Iterable[P], at_once: int
) -> AsyncIterator[T]:
    """`read_ahead` for places that are known beforehand, so that several reads can be under way."""
    reading: deque[asyncio.Future[T]] = deque()
    try:
        for place in places:
            reading.append(asyncio.ensure_future(read(place)))
            if len(reading) >= at_once:
                yield await reading.popleft()
        while reading:
            yield await reading.popleft()
    finally:
        for future in reading:
            future.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
