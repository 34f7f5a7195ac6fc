"""Publishes status events to watchers.

If a stream's cursor is older than the ring, it reads terminal events from the store. It catches up
from the ring to the start of the watch, reports the other named tasks that had ended by then, and
goes live. Nothing is lost between stages, since the ring is complete from that start. What happens
after it is left to the ring, or a task's end could overtake its earlier events.
A watch that was retried before it had a cursor reads the ends since its first try from the store.

Rules a change must keep:

1. Only what is durable is published; a watcher sees events in the order of their steps.
2. The end of a task is never missed: a watcher resumes exactly from the ring, or else from the
   store, where ends may come a second time.
3. Every cursor sent, including the first, precedes all events not yet sent.
4. Every buffer is bounded. A watcher that falls behind ends with `watch_too_slow`; one whose
   cursor cannot be honoured with `cursor_unknown`.
5. The engine publishes only while somebody watches, and for a while after, so that a watcher whose
   connection broke finds no gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Container

import msgspec

from cronoq_server.engine.effects import Page, Publish, StatusEvent, TaskView, Watching
from cronoq_server.engine.events import ListTasks, Scope, Unwatch, Watch
from cronoq_server.engine.insight.views import stored_event
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    MILLISECOND,
    PENDING,
    SECOND,
    Duration,
    Instant,
    Refusal,
    Status,
    TaskFilter,
    TaskRef,
)
from cronoq_server.engine.mutations import ABRIDGED
from cronoq_server.runtime import cursors
from cronoq_server.runtime.clock import Alarm, Clock, after
from cronoq_server.runtime.cursors import Cursor
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.refusals import CURSOR_UNKNOWN, WATCH_TOO_SLOW, Refused
from cronoq_server.runtime.ring import Entry, Ring, redact
from cronoq_server.runtime.stored_ends import End, deleted_ends, ends_from, kept_ends, sort_key
from cronoq_server.stores.base import LATEST, FinishedQuery, Forgotten
from cronoq_server.stores.forks import Lineage

BOOKMARK_EVERY: Duration = 10 * SECOND
"""Interval of bookmarks on an idle watch that asked for them."""

CATCH_UP = 1000
"""Events read at once from the ring."""

STORE_EPOCH = 0
"""Stands in cursors of events read from the store: no leader's ring ever fits them."""

LINGER: Duration = 60 * SECOND
"""How long events are still published when the last watcher has gone."""

PAGE = 1000
"""Events read at once from the store or from a listing."""

COMPLETED_AT_ONCE = 100
"""Events in a batch whose messages are read from the store."""

CONNECTING_MAX: Duration = 5 * SECOND
"""The most that is added to the age of a retry: the SDKs' default connect timeout."""

LIVE = (*(int(status) for status in PENDING), int(Status.RUNNING))


def first_try_at(now: Instant, age_ms: int, by_client: Instant) -> Instant:
    """When a watch was first tried, by this server's clock.

    The age leaves out the time to connect. The client's instant (0 = unknown) covers that, but its
    clock may be wrong, so it only moves the start back, and not far.
    """
    by_age = now - age_ms * MILLISECOND
    if not age_ms or not by_client:
        return by_age
    return max(by_age - CONNECTING_MAX, min(by_age, by_client))


class Watchers:
    """All watchers of one leadership.

    Attributes:
        ring: The last events.
        epoch: Epoch of this leadership, part of every cursor.
        fingerprint: That of the store, also part of every cursor.
        buffer_max: Most events that wait for one watcher.
        clock: For bookmarks.
    """

    def __init__(
        self,
        inbox: Inbox,
        clock: Clock,
        *,
        epoch: int,
        position: int,
        buffer_max: int = 10_000,
        lineage: Lineage | None = None,
    ) -> None:
        self._lineage = lineage or Lineage()
        self.ring = Ring(position)
        self.epoch = epoch
        self.fingerprint = self._lineage.fingerprint
        self.buffer_max = buffer_max
        self.clock = clock
        self._inbox = inbox
        self._loader = inbox.loader
        self._starts: dict[int, tuple[int, int]] = {}  # by call: the ring's end and position
        self._streams: dict[WatchStream, None] = {}
        self._broad: dict[WatchStream, None] = {}
        self._by_name: dict[TaskRef, list[WatchStream]] = {}
        self._publishing = False
        self._spare = False
        self._alarm: Alarm | None = None
        self._closed: Refusal | None = None

    async def open(
        self,
        wanted: WatchFilter,
        *,
        after_cursor: bytes | None = None,
        bookmarks: bool = False,
        scope: Scope = None,
        age_ms: int = 0,
        first_try_unix_ns: int = 0,
    ) -> WatchStream:
        """Begins to watch.

        Args:
            wanted: Which events.
            after_cursor: Where an earlier watch ended; None = from now on.
            bookmarks: Whether to send cursors at once and when nothing happens.
            scope: Pools that the caller may see; None = all.
            age_ms: Time since the first try of a watch without a cursor.
            first_try_unix_ns: That try by the client's clock; 0 = unknown.

        Raises:
            Refused: The cursor is unknown, or no call is taken now.
        """
        is_late = age_ms > 0 and not after_cursor
        now = self.clock.now().wall
        first_try = first_try_at(now, age_ms, first_try_unix_ns) if is_late else None
        since = cursors.decode_since(after_cursor or b"")
        cursor = await self._known(after_cursor, scope) if after_cursor and since is None else None
        watching = await self._ask(wanted.ids, wanted.keys, scope)
        try:
            ended, refusals = await self._ended(watching, scope)
            if refusals:
                # Nobody knows them; or they were redriven after the engine had left them to the
                # store.
                ids = tuple(target for target, _ in refusals if isinstance(target, int))
                keys = tuple(target for target, _ in refusals if isinstance(target, str))
                again = await self._ask(ids, keys, scope)
                try:
                    more, refusals = await self._ended(again, scope)
                finally:
                    self._give_up(again.call)
                ended += more
            if refusals and after_cursor:
                ids = tuple(target for target, _ in refusals if isinstance(target, int))
                deleted = await deleted_ends(self._loader, ids, scope)
                ended += deleted.values()
                refusals = [(name, why) for name, why in refusals if name not in deleted]
        except (asyncio.CancelledError, Refused):
            self._give_up(watching.call)
            raise
        number, position = self._starts.pop(watching.call)
        opened = _Start(number, position, now)
        if self._closed is not None:  # while the store was asked: nobody would ever end this watch
            raise Refused(self._closed)
        if cursor is not None and cursor.epoch == self.epoch:
            resumed = self.ring.number_after(cursor.position, cursor.index)
            if resumed is not None:
                number, cursor = resumed, None
        given = after_cursor or None
        stream = WatchStream(
            watchers=self,
            wanted=wanted,
            scope=scope,
            bookmarks=bookmarks,
            ended=ended,
            refusals=refusals,
            number=number,
            opened=opened,
            cursor=cursor,
            given=given,
            since=since,
            first_try=first_try,
        )
        self._streams[stream] = None
        return stream

    async def _ask(self, ids: tuple[int, ...], keys: tuple[str, ...], scope: Scope) -> Watching:
        """Has the engine publish; where the watch starts is kept under its call."""
        call = 0

        def build(number: int) -> Watch:
            nonlocal call
            call = number
            return Watch(number, ids, keys, scope)

        try:
            watching = await self._inbox.ask_raw(build)
        except asyncio.CancelledError:
            if call in self._starts:
                self._give_up(call)
            raise
        assert isinstance(watching, Watching), watching
        return watching

    async def _ended(
        self, watching: Watching, scope: Scope
    ) -> tuple[list[StatusEvent], list[tuple[TaskRef, Refusal]]]:
        """Named tasks that have ended, and those that nobody knows."""
        more, refusals = await self._loader.events_of(watching.unknown, scope)
        try:
            ended = await self._loader.with_progress(watching.ended)
        except Refused:  # the store can't be read, but the ends are known without it
            ended = list(watching.ended)
        return [*ended, *more], refusals

    def _give_up(self, call: int) -> None:
        """Cleans up a requested watch that did not become a stream."""
        del self._starts[call]
        self._left()

    async def _known(self, given: bytes, scope: Scope) -> Cursor:
        cursor = cursors.decode(given)
        if cursor is not None and self._is_known(cursor):
            return cursor
        if cursor is not None:
            # Its successor may have sent events that a former leader does not know of: only
            # one that leads may say that nobody knows it, and what it is asked is answered then.
            await self.await_published(scope)
            if self._is_known(cursor):
                return cursor
        raise Refused(CURSOR_UNKNOWN)

    async def await_published(self, scope: Scope) -> None:
        """Returns once this leader has published all earlier commits, and has proven to lead."""
        self._give_up((await self._ask((), (), scope)).call)

    def _is_known(self, cursor: Cursor) -> bool:
        ring = self.ring
        if cursor.fingerprint not in (b"", self.fingerprint):
            return False
        if cursor.epoch > self.epoch or not self.resumes(cursor.position):
            return False
        ahead = cursor.position == ring.position and cursor.index > ring.index
        return not (cursor.epoch == self.epoch and ahead)

    def begin(self, watching: Watching) -> None:
        """A watch is durable in the engine: from here on, its caller misses nothing."""
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        if self._spare:
            self._spare = False
            self._inbox.tell(Unwatch())
        elif not self._publishing:
            self.ring.restart()
        self._publishing = True
        self._starts[watching.call] = self.ring.end, self.ring.position
        if not self._inbox.resolve(watching.call, watching):
            del self._starts[watching.call]
            self._left()

    def publish(self, publish: Publish) -> None:
        """Publishes events that have become durable."""
        entries = self.ring.add(publish.events)
        for stream in list(self._broad):
            for entry in entries:
                stream.offer(entry)
        if self._by_name:
            by_name = self._by_name
            for entry in entries:
                event = entry[2]
                for stream in (*by_name.get(event.task_id, ()), *by_name.get(event.key, ())):
                    stream.offer(entry)

    def redact(self, ids: Container[int]) -> None:
        """Removes users' data from the events of these tasks that a watcher can still get."""
        self.ring.redact(ids)
        for stream in self._streams:
            stream.redact(ids)

    def advance(self, position: int) -> None:
        """Notes the position that has become durable."""
        self.ring.advance(position)

    def present(self) -> bytes:
        """The cursor after everything that was published."""
        return cursors.encode(
            self.epoch,
            self.ring.position,
            self.ring.index,
            whole=True,
            fingerprint=self.fingerprint,
        )

    def listen(self, stream: WatchStream) -> None:
        """From now on a stream is offered events as they are published."""
        if not stream.names:
            self._broad[stream] = None
        for name in stream.names:
            self._by_name.setdefault(name, []).append(stream)

    def quiet(self, stream: WatchStream) -> None:
        """A stream is offered nothing any more."""
        self._broad.pop(stream, None)
        for name in stream.names:
            listeners = self._by_name.get(name)
            if listeners is not None and stream in listeners:
                listeners.remove(stream)
                if not listeners:
                    del self._by_name[name]

    def leave(self, stream: WatchStream) -> None:
        """A stream is closed."""
        self.quiet(stream)
        if self._streams.pop(stream, stream) is None:
            self._left()

    def _left(self) -> None:
        """One watch less; the last one is kept in the engine for a while."""
        if self._closed is not None:
            return
        if self._streams or self._starts:
            self._inbox.tell(Unwatch())
            return
        self._spare = True
        self._alarm = self.clock.call_at(after(self.clock.now(), LINGER), self._stop)

    def _stop(self) -> None:
        self._alarm = None
        self._spare = False
        self._publishing = False
        self._inbox.tell(Unwatch())

    def close(self, refusal: Refusal) -> None:
        """Ends every watch."""
        self._closed = refusal
        if self._alarm is not None:
            self._alarm.cancel()
        for stream in list(self._streams):
            stream.refuse(refusal)

    async def find_ends(
        self, position: int, pools: frozenset[str] | None, since: Instant | None
    ) -> AsyncIterator[list[End]]:
        """Pages of the ends from a position on; those of other pools may be among them.

        Raises:
            Refused: The store can't be reached, or does not go back that far.
        """
        wanted = TaskFilter(pools=() if pools is None else tuple(sorted(pools)))
        try:
            async for ends in ends_from(self._loader, position, wanted, PAGE, since):
                yield ends
        except Forgotten as error:
            raise Refused(CURSOR_UNKNOWN) from error

    async def missed_ends(
        self, since: Instant, last: int, pools: frozenset[str] | None
    ) -> AsyncIterator[list[End]]:
        """Like `find_ends`, from an instant to a position, but only as far as the store has them.

        Raises:
            Refused: The store can't be reached.
        """
        if not self._loader.searches:
            return
        cursor = await self.cursor_before(since)
        first = cursor.position + cursor.whole
        wanted = TaskFilter(pools=tuple(sorted(pools or ())))
        async for ends in kept_ends(self._loader, first, last, wanted, PAGE):
            yield [(place, event) for place, event in ends if event.at >= since]

    def resumes(self, position: int) -> bool:
        """Whether a cursor may name a position; one from before a restore is refused."""
        return self._lineage.resumes(position, self.ring.position)

    async def cursor_before(self, since: Instant) -> Cursor:
        """The place after the latest end in the store that is older than an instant.

        Without such an end it is the store's beginning, which `find_ends` refuses once any end
        was pruned.

        Raises:
            Refused: The store can't be reached, or can't list ends from the latest back.
        """
        if not self._loader.searches:
            raise Refused(CURSOR_UNKNOWN)
        query = FinishedQuery(filter=TaskFilter(), ended_until=LATEST, limit=PAGE)
        newer = LATEST
        while True:
            page = await self._loader.find(query)
            for task in page.tasks:
                if stored_event(task).at < since:
                    return Cursor(STORE_EPOCH, task.position, 0, whole=task.position < newer)
                newer = task.position
            if not page.next_after:
                return Cursor(STORE_EPOCH, 0, 0, whole=True)
            query = query.behind(page)

    async def completed(self, batch: WatchBatch) -> AsyncIterator[WatchBatch]:
        """A batch with whole messages; in several parts if the store has to be asked for them."""
        if not any(event.message.endswith(ABRIDGED) for event, _ in batch.events):
            yield batch
            return
        for start in range(0, len(batch.events), COMPLETED_AT_ONCE):
            events, after_each = zip(*batch.events[start : start + COMPLETED_AT_ONCE], strict=True)
            whole = await self._loader.whole_events(events)
            yield WatchBatch(list(zip(whole, after_each, strict=True)), after_each[-1])

    async def live_tasks(
        self, pools: frozenset[str] | None, scope: Scope
    ) -> AsyncIterator[tuple[TaskView, ...]]:
        """Pages of tasks that have not ended."""
        wanted = TaskFilter(pools=() if pools is None else tuple(sorted(pools)), statuses=LIVE)
        last = 0
        while True:
            at = last
            page = await self._inbox.ask(
                lambda call, at=at: ListTasks(call, wanted, at, PAGE, scope=scope)  # type: ignore[misc]
            )
            assert isinstance(page, Page), page
            yield page.tasks
            last = page.next_after
            if last == 0:
                return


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


class WatchBatch(msgspec.Struct, frozen=True):
    """One batch for a watcher.

    Attributes:
        events: Events, each with the cursor after it; none = a bookmark.
        cursor: Where the watcher stands after them.
    """

    events: list[tuple[StatusEvent, bytes]]
    cursor: bytes


class _Start(msgspec.Struct, frozen=True):
    """The ring's end and position when a watch began, and an instant just before."""

    number: int
    position: int
    at: Instant


class WatchStream:
    """The events of one watcher; iterate it, then close it.

    Attributes:
        refusals: Named tasks that cannot be watched.
    """

    def __init__(
        self,
        watchers: Watchers,
        wanted: WatchFilter,
        scope: Scope,
        bookmarks: bool,
        ended: list[StatusEvent],
        refusals: list[tuple[TaskRef, Refusal]],
        number: int,
        opened: _Start,
        cursor: Cursor | None,
        given: bytes | None = None,
        since: Instant | None = None,
        first_try: Instant | None = None,
    ) -> None:
        self.refusals = refusals
        self._watchers = watchers
        self._ring = watchers.ring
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
                async for part in self._watchers.completed(batch):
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
        upcoming = _Upcoming(self._ring, self._opened.number)
        if unsent:
            upcoming.read()  # they were read after the start, so one may have ended again since
        if ends := [(event, cursor) for event in unsent.values() if not upcoming.has_end(event)]:
            async for part in self._watchers.completed(WatchBatch(ends, cursor)):
                yield part
        if refusal is not None:
            raise Refused(refusal)

    async def _since_cursor(self) -> AsyncIterator[WatchBatch]:
        if self._since is not None:
            self._resume = await self._watchers.cursor_before(self._since)
        if self._resume is not None:
            async for events in self._from_store(self._resume):
                yield WatchBatch(events, events[-1][1])
        while (behind := self._opened.number - self._number) > 0:
            if batch := self._from_ring(min(behind, CATCH_UP)):
                async for part in self._watchers.completed(batch):
                    yield part

    async def _missed(self, since: Instant) -> AsyncIterator[WatchBatch]:
        """The ends between the first try and this one, if any, after a bookmark before them.

        That bookmark names a position, as an instant would be refused where ends were pruned.
        Only ends from before a restore get the instant, since their positions would be refused.
        """
        fingerprint, resumes = self._watchers.fingerprint, self._watchers.resumes
        instant = cursors.encode_since(max(0, since))
        needs_bookmark = self._bookmarks
        sent_later = {(event.task_id, event.at) for event in self._ended}
        async for page in self._watchers.missed_ends(since, self._opened.position, self._pools):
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
        upcoming, has_skipped = _Upcoming(self._ring, self._number), False
        async for ends in self._watchers.find_ends(position, self._pools, self._since):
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
            async for views in self._watchers.live_tasks(self._pools, self._scope):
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

    def __init__(self, ring: Ring, number: int) -> None:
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
            if event.status >= FIRST_TERMINAL:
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
