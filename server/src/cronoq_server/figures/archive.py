"""Intervals in rows: adding to them, reading a window, thinning and erasing.

Each minute is added to three rows: its own, that of its ten minutes, and that of its hour. Thinning
therefore only deletes rows, and a long window is read from few. For 02:47 to 05:13 these are:

    minutes      02:47 02:48 02:49                               05:10 05:11 05:12
    ten minutes                    02:50               05:00
    hours                                03:00  04:00

Rules a change must keep:

1. Nothing is added twice. All rows of one write get the same stamp, and a write that is repeated
   skips the rows that have it.
2. A row is replaced only if it is the one that was read, so two leaders overwrite nothing.
3. A read includes what is not stored yet. One operation runs at a time, so it sees all of it once.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import msgspec

from cronoq_server.config import FiguresConfig
from cronoq_server.figures.intervals import Errors, Figures, Group
from cronoq_server.figures.owners import Customer
from cronoq_server.figures.rows import Change, Key, Row, Rows

MINUTE: Final = 60
HOUR: Final = 3600
DAY: Final = 86_400
KEPT_S: Final = {MINUTE: 2 * DAY + HOUR, 10 * MINUTE: 7 * DAY + HOUR, HOUR: 1 << 40}
"""The spans of rows, each with the age up to which it is kept, unless `keep_s` is less."""

PARTS: Final[dict[str, type[Figures | Errors]]] = {"figures": Figures, "errors": Errors}
END_OF_TIME: Final = 1 << 40
ROWS_AT_ONCE: Final = 24
UNWRITTEN_MAX: Final = 120
"""Minutes of each part that are held while rows cannot be written; the oldest go first."""

WORK_AT_ONCE_S: Final = 0.005

Part = TypeVar("Part", Figures, Errors)

Missing: TypeAlias = Callable[[Collection[int]], Awaitable[set[int]]]
"""Returns those of some ids that name no task."""

_NAMES: Final = {part: name for name, part in PARTS.items()}


class Window(NamedTuple):
    """From one Unix second to just before another."""

    since: int
    before: int


class Pace:
    """Keeps long work from using more than about half of the event loop's time.

    One turn of the loop between two rows is not enough: a commit needs many turns, and each of
    them would wait for a row.
    """

    def __init__(self) -> None:
        self._since = time.thread_time()

    async def rest(self) -> None:
        """Pauses for as long as the loop has worked since the last pause, unless that is little."""
        if (spent := time.thread_time() - self._since) >= WORK_AT_ONCE_S:
            await asyncio.sleep(min(spent, 10 * WORK_AT_ONCE_S))
            self._since = time.thread_time()


async def pages(rows: Rows, first: Key, before: int) -> AsyncIterator[list[Row]]:
    """`Rows.read` without a limit."""
    while first.start < before and (page := await rows.read(first, before, ROWS_AT_ONCE)):
        yield page
        if len(page) < ROWS_AT_ONCE:
            return
        first = first._replace(start=page[-1].key.start + first.span)


class Archive:
    """The stored and the unwritten intervals. Methods raise `StoreError`.

    Attributes:
        config: The limits; a reload replaces them.
        figures: What has been added since the last write, by the start of its minute.
        errors: Likewise.
        outcomes: Redrives and recoveries, by the minute of their error. They are kept apart and
            added last, since only the errors decide which names an interval has room for.
    """

    def __init__(self, rows: Rows, config: FiguresConfig) -> None:
        self.config = config
        self.figures: defaultdict[int, Figures] = defaultdict(Figures)
        self.errors: defaultdict[int, Errors] = defaultdict(Errors)
        self.outcomes: defaultdict[int, Errors] = defaultdict(Errors)
        self._rows = rows
        self._lock = asyncio.Lock()
        self._unsent: dict[Key, list[Figures | Errors]] = {}  # the rest of the current write
        self._stamp = 0

    def shed(self) -> None:
        """Bounds what waits for a write."""
        for minutes in (self.figures, self.errors, self.outcomes):
            for start in sorted(minutes)[:-UNWRITTEN_MAX]:
                del minutes[start]

    # Writing

    async def write(self, now: int) -> None:
        """Stores all that has been added."""
        async with self._lock:
            await self._write(now)

    async def _write(self, now: int) -> None:
        await self._send()
        await self._limit_outcomes(now)
        self._stamp = _new_stamp()
        parts = (("figures", self.figures), ("errors", self.errors), ("errors", self.outcomes))
        for part, minutes in parts:
            for start, interval in minutes.items():
                for span in KEPT_S:
                    key = Key(part, span, start - start % span)
                    if key.start >= self._oldest(span, now):
                        self._unsent.setdefault(key, []).append(interval)
            minutes.clear()
        await self._send()

    async def _limit_outcomes(self, now: int) -> None:
        pace = Pace()
        for start in [one for one in self.outcomes if self.finest_span(one, now) == MINUTE]:
            found = await self._rows.read(Key("errors", MINUTE, start), start + MINUTE, 1)
            errors = _decoded(found[0], Errors) if found else Errors()
            errors.add(self.errors.get(start) or Errors())
            (self.outcomes.get(start) or Errors()).limit_to(errors)
            await pace.rest()

    async def _send(self) -> None:
        while keys := list(islice(self._unsent, ROWS_AT_ONCE)):
            changes = [change for key in keys if (change := await self._change(key))]
            if changes:
                await self._rows.save(changes)
            for key in keys:
                del self._unsent[key]

    async def _change(self, key: Key) -> Change | None:
        found = await self._rows.read(key, key.start + key.span, 1)
        old = found[0] if found else Row(key, 0, b"")
        if old.stamp == self._stamp:
            return None
        total = _decoded(old, PARTS[key.part])
        for interval in self._unsent[key]:
            if isinstance(total, Figures) and isinstance(interval, Figures):
                total.add(interval, self.config.max_series)
            elif isinstance(total, Errors) and isinstance(interval, Errors):
                total.add(interval)
        if not total:
            return None
        return Change(Row(key, self._stamp, msgspec.msgpack.encode(total)), old.stamp)

    async def prune(self, now: int) -> None:
        """Deletes the rows that are too old for their span."""
        async with self._lock:
            for span in KEPT_S:
                await self._rows.prune(span, self._oldest(span, now))

    def _oldest(self, span: int, now: int) -> int:
        """The start of the oldest row of a span that is kept; spans end together at an hour."""
        at = now - min(KEPT_S[span], int(self.config.keep_s))
        return at - at % HOUR

    async def erase(
        self, customer: Customer, ids: frozenset[int], missing: Missing, now: int
    ) -> set[Group]:
        """Applies `Errors.erase` to all intervals, for a customer's examples and these.

        Returns the groups whose signature someone else may have lost.
        """

        async def erase(errors: Errors) -> dict[Group, bool]:
            own, doubtful = await _erased_examples(errors, customer, ids, missing)
            return errors.erase(customer, own | doubtful, doubtful)

        return await self._erase_each(erase, now)

    async def erase_missing(self, missing: Missing, now: int) -> set[Group]:
        """Like `erase`, with `Errors.erase_missing`."""

        async def erase(errors: Errors) -> dict[Group, bool]:
            return errors.erase_missing(await missing(dict(errors.examples())))

        return await self._erase_each(erase, now)

    async def _erase_each(
        self, erase: Callable[[Errors], Awaitable[dict[Group, bool]]], now: int
    ) -> set[Group]:
        shared: set[Group] = set()
        async with self._lock:
            await self._write(now)
            pace = Pace()
            for span in KEPT_S:
                async for page in pages(self._rows, Key("errors", span, 0), END_OF_TIME):
                    changes = []
                    for row in page:
                        errors = _decoded(row, Errors)
                        if changed := await erase(errors):
                            shared.update(filter(changed.get, changed))
                            new = Row(row.key, _new_stamp(), msgspec.msgpack.encode(errors))
                            changes.append(Change(new, row.stamp))
                        await pace.rest()
                    if changes:
                        await self._rows.save(changes, is_durable=True)
        return shared

    async def scrub(self) -> None:
        """See `Rows.scrub`."""
        async with self._lock:
            await self._rows.scrub()

    # Reading

    def finest_span(self, at: int, now: int) -> int:
        """The span of the shortest rows that are kept of a time."""
        return next((span for span in KEPT_S if at >= self._oldest(span, now)), HOUR)

    def widened(self, window: Window, now: int) -> Window:
        """The smallest window of whole rows around one."""
        first, last = self.finest_span(window.since, now), self.finest_span(window.before - 1, now)
        return Window(window.since - window.since % first, window.before + -window.before % last)

    async def read(
        self,
        part: type[Part],
        window: Window,
        now: int,
        take: Callable[[int, Part], object],
        span_max: int = HOUR,
    ) -> None:
        """Calls `take` with the start and content of each interval in a widened window.

        The same start may come several times. `take` must neither change nor keep the content.
        """
        name, spans = _NAMES[part], [span for span in KEPT_S if span <= span_max]
        window = Window(max(window.since, self._oldest(HOUR, now)), window.before)
        async with self._lock:
            pace = Pace()
            for span, (since, before) in _cover(window, spans):
                unsent = {
                    key: intervals
                    for key, intervals in self._unsent.items()
                    if key.part == name and key.span == span and since <= key.start < before
                }
                async for page in pages(self._rows, Key(name, span, since), before):
                    for row in page:
                        take(row.key.start, _decoded(row, part))
                        if row.stamp == self._stamp:
                            unsent.pop(row.key, None)
                        await pace.rest()
                for key, intervals in unsent.items():
                    for interval in intervals:
                        assert isinstance(interval, part)
                        take(key.start, interval)
            unwritten = (*self.figures.items(), *self.errors.items(), *self.outcomes.items())
            for start, added in unwritten:
                if isinstance(added, part) and window.since <= start < window.before:
                    take(start, added)


async def _erased_examples(
    errors: Errors, customer: Customer, ids: frozenset[int], missing: Missing
) -> tuple[set[int], set[int]]:
    """The customer's examples, and those that may be and are gone, so that nobody can check."""
    erased, doubtful = set(), set()
    for task_id, marks in errors.examples():
        if task_id in ids or customer.owns(marks):
            erased.add(task_id)
        elif customer.may_own(marks):
            doubtful.add(task_id)
    return erased, await missing(doubtful) if doubtful else doubtful


def _cover(window: Window, spans: list[int]) -> Iterator[tuple[int, Window]]:
    """Divides a window into runs of the longest rows that fit."""
    if window.since >= window.before:
        return
    *shorter, span = spans
    inner = Window(window.since + -window.since % span, window.before - window.before % span)
    if not shorter:
        yield span, window
    elif inner.since >= inner.before:
        yield from _cover(window, shorter)
    else:
        yield from _cover(Window(window.since, inner.since), shorter)
        yield span, inner
        yield from _cover(Window(inner.before, window.before), shorter)


def _decoded(row: Row, part: type[Figures | Errors]) -> Any:
    """A row that is missing or damaged counts as empty."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.msgpack.decode(row.content, type=part)
    return part()


def _new_stamp() -> int:
    return 1 + secrets.randbits(62)
