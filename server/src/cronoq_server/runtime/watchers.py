"""Publishes status events to watchers.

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
from collections.abc import Container

from cronoq_server.engine.effects import Publish, StatusEvent, Watching
from cronoq_server.engine.events import Scope, Unwatch, Watch
from cronoq_server.engine.model import (
    MILLISECOND,
    SECOND,
    Duration,
    Instant,
    Refusal,
    TaskRef,
)
from cronoq_server.runtime import cursors
from cronoq_server.runtime.clock import Alarm, Clock, after
from cronoq_server.runtime.cursors import Cursor
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.refusals import CURSOR_UNKNOWN, Refused
from cronoq_server.runtime.ring import Ring
from cronoq_server.runtime.stored_ends import deleted_ends
from cronoq_server.runtime.watch_reads import WatchReads
from cronoq_server.runtime.watch_stream import Start, WatchFilter, WatchStream
from cronoq_server.stores.forks import Lineage

LINGER: Duration = 60 * SECOND
"""How long events are still published when the last watcher has gone."""

CONNECTING_MAX: Duration = 5 * SECOND
"""The most that is added to the age of a retry: the SDKs' default connect timeout."""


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
        reads: What the ring does not hold.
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
        lineage = lineage or Lineage()
        self.ring = Ring(position)
        self.reads = WatchReads(inbox, self.ring, lineage)
        self.epoch = epoch
        self.fingerprint = lineage.fingerprint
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
        except asyncio.CancelledError, Refused:
            self._give_up(watching.call)
            raise
        number, position = self._starts.pop(watching.call)
        opened = Start(number, position, now)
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
        if cursor.epoch > self.epoch or not self.reads.resumes(cursor.position):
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
