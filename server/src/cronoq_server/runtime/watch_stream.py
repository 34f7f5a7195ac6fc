"""The events of one watch, in order. The rules are those of `watchers`.

If a stream's cursor is older than the ring, it reads terminal events from the store. It catches up
from the ring to the start of the watch, reports the other named tasks that had ended by then, and
goes live. Nothing is lost between stages, since the ring is complete from that start. What happens
after it is left to the ring, or a task's end could overtake its earlier events.
A watch that was retried before it had a cursor reads the ends since its first try from the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Container
from typing import Protocol

import msgspec

from cronoq_server.engine.effects import StatusEvent, TaskView
from cronoq_server.engine.events import Scope
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    SECOND,
    Duration,
    Instant,
    Refusal,
    Status,
    TaskRef,
)
from cronoq_server.runtime import cursors
from cronoq_server.runtime.clock import Alarm, Clock, after
from cronoq_server.runtime.cursors import Cursor
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.refusals import CURSOR_UNKNOWN, WATCH_TOO_SLOW, Refused
from cronoq_server.runtime.ring import Entry, Ring, redact
from cronoq_server.runtime.stored_ends import End, sort_key
from cronoq_server.runtime.watch_reads import STORE_EPOCH, WatchBatch, WatchReads

BOOKMARK_EVERY: Duration = 10 * SECOND
"""Interval of bookmarks on an idle watch that asked for them."""

CATCH_UP = 1000
"""Events read at once from the ring."""


class WatchFilter(msgspec.Struct, frozen=True):
    """Which events a watcher wants; an empty part allows all.

    Attributes:
        pools: Pools.
        ids: Tasks by id; with `keys`, either names a task.
        keys: Tasks by key.
        all_transitions: Every transition, or ends only.
    """

    pools: tuple[str, ...] = ()
    ids: tuple[int, ...] = ()
    keys: tuple[str, ...] = ()
    all_transitions: bool = False


class Start(msgspec.Struct, frozen=True):
    """The ring's end and position when a watch began, and an instant just before."""

    number: int
    position: int
    at: Instant


class Publisher(Protocol):
    """What a stream needs of `Watchers`, which describes each member."""

    ring: Ring
    reads: WatchReads
    epoch: int
    fingerprint: bytes
    buffer_max: int
    clock: Clock

    def present(self) -> bytes:
        """The cursor after everything that was published."""

    def listen(self, stream: WatchStream) -> None:
        """Starts offering events to a stream."""

    def quiet(self, stream: WatchStream) -> None:
        """Stops offering events to a stream."""

    def leave(self, stream: WatchStream) -> None:
        """Forgets a closed stream."""

    async def await_published(self, scope: Scope) -> None:
        """Returns once all earlier commits are published."""


class WatchStream:
    """The events of one watcher; iterate it, then close it.

    Attributes:
        refusals: Named tasks that cannot be watched.
    """

    def __init__(
        self,
        watchers: Publisher,
        wanted: WatchFilter,
        scope: Scope,
        bookmarks: bool,
        ended: list[StatusEvent],
        refusals: list[tuple[TaskRef, Refusal]],
        number: int,
        opened: Start,
        cursor: Cursor | None,
        given: bytes | None = None,
        since: Instant | None = None,
        first_try: Instant | None = None,
    ) -> None:
        self.refusals = refusals
        self._watchers = watchers
        self._ring = watchers.ring
        self._reads = watchers.reads
        self._pools = _allowed(wanted.pools, scope)
        self._names: frozenset[TaskRef] = frozenset((*wanted.ids, *wanted.keys))
        self._all = wanted.all_transitions
        self._bookmarks = bookmarks
        self._ended = [event for event in ended if self.wants(event)]
        self._scope = scope
        self._number = number
        self._resume = cursor
        self._given = given
        self._since = since
        self._first_try = first_try
        self._opened = opened
        self._begun = False
        self._live = False
        self._over = False
        self._buffer: list[Entry] = []
        self._refusal: Refusal | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._source = self._all_batches()

    @property
    def names(self) -> frozenset[TaskRef]:
        """Ids and keys that were named; empty = whole pools are watched."""
        return self._names

    def wants(self, event: StatusEvent) -> bool:
        """Whether the filter lets an event through."""
        if not self._all and event.status < FIRST_TERMINAL:
            return False
        if self._pools is not None and event.pool not in self._pools:
            return False
        names = self._names
        return not names or event.task_id in names or (event.key != "" and event.key in names)

    def offer(self, entry: Entry) -> None:
        """Takes a live event, if it is wanted."""
        if not self.wants(entry[2]):
            return
        buffer = self._buffer
        if buffer and buffer[-1] is entry:
            return
        if len(buffer) >= self._watchers.buffer_max:
            self.refuse(WATCH_TOO_SLOW)
            return
        buffer.append(entry)
        self._wake()

    def redact(self, ids: Container[int]) -> None:
        """Removes users' data from the buffered events of these tasks."""
        redact(self._buffer, ids)

    def refuse(self, refusal: Refusal) -> None:
        """Ends the stream with this refusal."""
        self._refusal = refusal
        self._buffer.clear()
        self._watchers.quiet(self)
        self._wake()

    def __aiter__(self) -> WatchStream:
        return self

    async def __anext__(self) -> WatchBatch:
        """The next events, or a bookmark; cancelled, the stream is over.

        Raises:
            Refused: The watcher was too slow, its cursor is unknown, or this leadership ended.
        """
        return await anext(self._source)

    async def aclose(self) -> None:
        """Closes the watch."""
        if not self._over:
            self._over = True
            self._watchers.leave(self)
        await self._source.aclose()  # type: ignore[attr-defined]

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _all_batches(self) -> AsyncIterator[WatchBatch]:
        start = self._start_cursor()  # now, since the ring may move on while the store is read
        if self._first_try is not None:
            async for missed in self._missed(self._first_try):
                yield missed
        if self._bookmarks:
            yield WatchBatch([], start)
        async for part in self._until_start(start):
            yield part
        while True:
            batch = self._from_ring(CATCH_UP) if not self._live else self._from_buffer()
            if batch is not None:
                async for part in self._reads.completed(batch):
                    yield part
            elif self._live:
                bookmark = await self._pause()
                if bookmark is not None:
                    yield bookmark

    async def _until_start(self, cursor: bytes) -> AsyncIterator[WatchBatch]:
        """The events since the cursor, then the ends of named tasks that were not among them."""
        unsent = {(event.task_id, event.at): event for event in self._ended}
        self._ended.clear()
        refusal = None
        try:
            async for batch in self._since_cursor():
                cursor = batch.cursor
                for event, _ in batch.events if unsent else ():
                    if event.status >= FIRST_TERMINAL:
                        unsent.pop((event.task_id, event.at), None)
                yield batch
        except Refused as refused:
            if refused.refusal is not CURSOR_UNKNOWN:
                raise
            refusal = refused.refusal  # no later try would get further
        upcoming = _Upcoming(self._ring, self._opened.number, self.wants)
        if unsent:  # they were read after the start, so one may have ended again since
            if self._all:  # the store may be ahead of the ring
                await self._watchers.await_published(self._scope)
            upcoming.read()
        if ends := [(event, cursor) for event in unsent.values() if not upcoming.has_end(event)]:
            async for part in self._reads.completed(WatchBatch(ends, cursor)):
                yield part
        if refusal is not None:
            raise Refused(refusal)

    async def _since_cursor(self) -> AsyncIterator[WatchBatch]:
        if self._since is not None:
            self._resume = await self._reads.cursor_before(self._since)
        if self._resume is not None:
            async for events in self._from_store(self._resume):
                yield WatchBatch(events, events[-1][1])
        while (behind := self._opened.number - self._number) > 0:
            if batch := self._from_ring(min(behind, CATCH_UP)):
                async for part in self._reads.completed(batch):
                    yield part

    async def _missed(self, since: Instant) -> AsyncIterator[WatchBatch]:
        """The ends between the first try and this one, if any, after a bookmark before them.

        That bookmark names a position, as an instant would be refused where ends were pruned.
        Only ends from before a restore get the instant, since their positions would be refused.
        """
        fingerprint, resumes = self._watchers.fingerprint, self._reads.resumes
        instant = cursors.encode_since(max(0, since))
        needs_bookmark = self._bookmarks
        sent_later = {(event.task_id, event.at) for event in self._ended}
        async for page in self._reads.missed_ends(since, self._opened.position, self._pools):
            self._check()
            ends = [
                (place, event)
                for place, event in page
                if self.wants(event) and (event.task_id, event.at) not in sent_later
            ]
            if not ends:
                continue
            if needs_bookmark:
                needs_bookmark = False
                (position, _), _ = ends[0]
                start = cursors.encode(STORE_EPOCH, position, 0, fingerprint=fingerprint)
                yield WatchBatch([], start if resumes(position) else instant)
            events = [
                (event, _cursor_after(ends, at, fingerprint) if resumes(place[0]) else instant)
                for at, (place, event) in enumerate(ends)
            ]
            yield WatchBatch(events, events[-1][1])

    def _start_cursor(self) -> bytes:
        """The initial cursor, which precedes every event still to be sent."""
        watchers, ring = self._watchers, self._ring
        if self._resume is None and self._since is None and self._number >= ring.end:
            return watchers.present()
        if self._given is not None:
            return self._given
        entries = ring.read(self._number, 1)
        if not entries:
            raise Refused(WATCH_TOO_SLOW)
        position, index, _ = entries[0]
        return cursors.encode(watchers.epoch, position, index - 1, fingerprint=watchers.fingerprint)

    async def _from_store(self, cursor: Cursor) -> AsyncIterator[list[tuple[StatusEvent, bytes]]]:
        """Ends from the cursor on, then how live tasks stand, except for what the ring has."""
        fingerprint = self._watchers.fingerprint
        # Where nothing is found this is no further than the cursor was: it names no position that
        # has not been yet.
        here = cursors.encode(
            STORE_EPOCH, cursor.position, 0, cursor.whole, cursor.last_id, fingerprint
        )
        if self._since is not None:  # its position may be one that no watch resumes from
            here = cursors.encode_since(self._since)
        self._check()
        position = cursor.position + cursor.whole
        seen = sort_key((cursor.position, cursor.last_id))
        upcoming, has_skipped = _Upcoming(self._ring, self._number, self.wants), False
        async for ends in self._reads.find_ends(position, self._pools, self._since):
            if ends and (last := ends[-1][0][0]) >= self._opened.position:
                # A position does not tell: a tombstone may have that of a later deletion.
                if last > self._ring.position:
                    await self._watchers.await_published(self._scope)
                upcoming.read()
            events = []
            for index, (place, event) in enumerate(ends):
                if sort_key(place) <= seen or not self.wants(event):
                    continue
                if upcoming.has_end(event):
                    has_skipped = True  # later cursors would pass it (rule 3)
                else:
                    here = here if has_skipped else _cursor_after(ends, index, fingerprint)
                    events.append((event, here))
            if events:
                yield events
            self._check()
        if self._all:
            async for views in self._reads.live_tasks(self._pools, self._scope):
                upcoming.read()
                statuses = (_present(view, self._opened.at) for view in views)
                unchanged = (event for event in statuses if event.task_id not in upcoming.tasks)
                if present := [(event, here) for event in unchanged if self.wants(event)]:
                    yield present

    def _from_ring(self, count: int) -> WatchBatch | None:
        self._check()
        entries = self._ring.read(self._number, count)
        if entries is None:
            raise Refused(WATCH_TOO_SLOW)
        self._number += len(entries)
        if self._number == self._ring.end:
            self._live = True
            self._watchers.listen(self)
        return self._batch([entry for entry in entries if self.wants(entry[2])])

    def _from_buffer(self) -> WatchBatch | None:
        self._check()
        entries, self._buffer = self._buffer, []
        return self._batch(entries)

    def _batch(self, entries: list[Entry]) -> WatchBatch | None:
        if not entries:
            return None
        epoch, fingerprint = self._watchers.epoch, self._watchers.fingerprint
        events = [
            (event, cursors.encode(epoch, position, index, fingerprint=fingerprint))
            for position, index, event in entries
        ]
        return WatchBatch(events, events[-1][1])

    async def _pause(self) -> WatchBatch | None:
        """Waits for an event, or for the time of a bookmark."""
        self._waiter = waiter = asyncio.get_running_loop().create_future()
        alarms: list[Alarm | asyncio.TimerHandle] = []
        clock = self._watchers.clock
        if self._bookmarks:
            alarms.append(clock.call_at(after(clock.now(), BOOKMARK_EVERY), self._wake))
            if isinstance(clock, ManualClock):  # clients measure silence in real time
                alarms.append(waiter.get_loop().call_later(BOOKMARK_EVERY / SECOND, self._wake))
        try:
            await waiter
        finally:
            for alarm in alarms:
                alarm.cancel()
        if self._buffer or self._refusal is not None:
            return None
        return WatchBatch([], self._watchers.present())

    def _check(self) -> None:
        if self._refusal is not None:
            raise Refused(self._refusal)


class _Upcoming:
    """What a stream is going to get from the ring, as of the last `read`."""

    def __init__(self, ring: Ring, number: int, wants: Callable[[StatusEvent], bool]) -> None:
        self._wants = wants
        self.tasks: set[int] = set()
        self._ends: set[tuple[int, Instant]] = set()
        self._ring = ring
        self._number = number

    def read(self) -> None:
        entries = self._ring.read(self._number, self._ring.end - self._number)
        if entries is None:
            raise Refused(WATCH_TOO_SLOW)
        self._number += len(entries)
        for _, _, event in entries:
            self.tasks.add(event.task_id)
            if event.status >= FIRST_TERMINAL and self._wants(event):  # erasure removes its key
                self._ends.add((event.task_id, event.at))

    def has_end(self, event: StatusEvent) -> bool:
        return (event.task_id, event.at) in self._ends


def _cursor_after(ends: list[End], index: int, fingerprint: bytes) -> bytes:
    """The cursor of a stored end; it passes a task only with its last end of that position."""
    position, last_id = place = ends[index][0]
    if index + 1 < len(ends) and ends[index + 1][0] == place:
        last_id -= 1
    return cursors.encode(STORE_EPOCH, position, 0, last_id=last_id, fingerprint=fingerprint)


def _allowed(pools: tuple[str, ...], scope: Scope) -> frozenset[str] | None:
    if scope is None:
        return frozenset(pools) if pools else None
    return scope.intersection(pools) if pools else scope


def _present(view: TaskView, opened_at: Instant) -> StatusEvent:
    """Only a running task's time of change is known; an earlier time might precede its last end."""
    return StatusEvent(
        task_id=view.task_id,
        pool=view.spec.pool,
        key=view.spec.key,
        status=view.status,
        attempt=view.attempt,
        at=(view.started_at or opened_at) if view.status == Status.RUNNING else opened_at,
        message=view.message,
        progress=view.progress,
    )
