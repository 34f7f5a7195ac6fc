"""Watchers: publishing, resuming, and slow readers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from cronoq_server.engine.effects import Page, Publish, StatusEvent, TaskView, Watching
from cronoq_server.engine.events import Event, ListTasks, Unwatch, Watch
from cronoq_server.engine.model import MILLISECOND, SECOND, ErrorReason, Progress, Status, TaskRef
from cronoq_server.engine.mutations import TasksPruned, Tombstone
from cronoq_server.runtime import (
    NOT_LEADER,
    Inbox,
    Refused,
    WatchBatch,
    Watchers,
    WatchFilter,
    WatchStream,
    cursors,
)
from cronoq_server.runtime import ring as ring_module
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.ring import TEXT_BYTES_MAX, Ring
from cronoq_server.runtime.watch_stream import BOOKMARK_EVERY
from cronoq_server.runtime.watchers import LINGER
from cronoq_server.stores.base import (
    HISTORY_BITS,
    Capabilities,
    FinishedPage,
    FinishedQuery,
    Leadership,
)
from cronoq_server.stores.forks import Fork, Lineage
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing.builders import batch, changed, inserted, task
from cronoq_server.testing.faults import FaultyStore, ManualClock, settle
from cronoq_server.testing.store_suite import lead
from tests.runtime.rig import done

ALL = WatchFilter(all_transitions=True)
ENDS = WatchFilter()


def event(task_id: int, status: Status = Status.SUCCEEDED, **given: Any) -> StatusEvent:
    """A transition of a task in pool `default`."""
    values = {"pool": "default", "key": "", "attempt": 1, "at": task_id}
    return StatusEvent(**{"task_id": task_id, "status": status, **values, **given})


def ids(*batches: WatchBatch) -> list[int]:
    """The tasks that these batches are about."""
    return [event.task_id for batch in batches for event, _ in batch.events]


class Post:
    """Watchers of a leader, with an engine that answers as scripted."""

    def __init__(self, *, buffer_max: int = 100, disk: MemoryDisk | None = None) -> None:
        self.clock = ManualClock()
        self.disk = disk or MemoryDisk()
        self.store = MemoryStore(self.disk)
        self.reads = FaultyStore(self.store)
        self.inbox = Inbox(self.clock, Loader(self.reads))
        self.buffer_max = buffer_max
        self.watchers: Watchers
        self.term: Leadership
        self.seen: list[Event] = []
        self.ended: dict[int, StatusEvent] = {}
        self.live: tuple[TaskView, ...] = ()
        self.answering: asyncio.Task[None]

    async def begin(self, *forks: Fork) -> None:
        """Leads, and answers what is asked."""
        self.term = await lead(self.store)
        self.watchers = Watchers(
            self.inbox,
            self.clock,
            epoch=self.term.epoch,
            position=self.term.position,
            buffer_max=self.buffer_max,
            lineage=Lineage(forks=forks, fingerprint=b"blue"),
        )
        self.answering = asyncio.create_task(self._answer())

    async def _answer(self) -> None:
        while True:
            await self.inbox.wakeup.wait()
            self.inbox.wakeup.clear()
            for event in self.inbox.drain(1000):
                self.seen.append(event)
                if isinstance(event, Watch):
                    ended = tuple(self.ended[i] for i in event.ids if i in self.ended)
                    names: tuple[TaskRef, ...] = (*event.ids, *event.keys)
                    rest = tuple(name for name in names if name not in self.ended)
                    self.watchers.begin(Watching(event.call, ended, rest))
                elif isinstance(event, ListTasks):
                    self.inbox.resolve(event.call, Page(self.live, 0))

    async def commit(self, *events: StatusEvent, stored: bool = True) -> None:
        """A batch becomes durable and its transitions are published."""
        position = self.watchers.ring.position + 1
        if stored:
            rows: list[Any] = []
            for e in events:
                if not await self.store.load_tasks([e.task_id]):
                    rows.append(inserted(e.task_id, pool=e.pool, key=e.key))
                if e.status >= Status.SUCCEEDED:
                    rows.append(changed(e.task_id, Status(e.status), at=e.at))
            await self.store.commit(self.term, batch(position, *rows))
        self.watchers.advance(position)
        if events:
            self.watchers.publish(Publish(list(events)))

    def unwatched(self) -> int:
        """How many closed watches were reported to the engine."""
        return sum(isinstance(event, Unwatch) for event in self.seen)


@asynccontextmanager
async def leader(**given: Any) -> AsyncIterator[Post]:
    """A leader's watchers."""
    post = Post(**given)
    await post.begin()
    yield post
    post.answering.cancel()
    await asyncio.gather(post.answering, return_exceptions=True)


async def read(stream: WatchStream) -> WatchBatch:
    """What a watcher receives next, which must be there."""
    return await done(anext(stream))


async def nothing(stream: WatchStream) -> asyncio.Task[WatchBatch]:
    """A watcher that has to wait; returns the waiting."""
    waiting = asyncio.create_task(_next(stream))
    await settle()
    assert not waiting.done()
    return waiting


async def _next(stream: WatchStream) -> WatchBatch:
    return await anext(stream)


async def refused(stream: WatchStream) -> ErrorReason:
    """Why a watch ended."""
    with pytest.raises(Refused) as caught:
        await read(stream)
    return caught.value.refusal.reason


class TestFilter:
    """Which events a watcher receives."""

    @pytest.mark.parametrize(
        ("wanted", "expected"),
        [
            (WatchFilter(), [2, 3]),
            (WatchFilter(all_transitions=True), [1, 2, 3]),
            (WatchFilter(pools=("p",)), [3]),
            (WatchFilter(ids=(2,)), [2]),
            (WatchFilter(keys=("a",)), [2]),
            (WatchFilter(ids=(3,), keys=("a",)), [2, 3]),
            (WatchFilter(ids=(2,), keys=("a",)), [2]),
            (WatchFilter(pools=("p",), ids=(2,)), []),
            (WatchFilter(ids=(1,)), []),
            (WatchFilter(ids=(1,), all_transitions=True), [1]),
        ],
    )
    @pytest.mark.parametrize("live", [True, False])
    async def test_by_pool_id_key_and_end(
        self, wanted: WatchFilter, expected: list[int], live: bool
    ) -> None:
        """The same whether it listens live or catches up from the ring."""
        async with leader() as post:
            stream = await done(post.watchers.open(wanted))
            waiting = await nothing(stream) if live else None
            await post.commit(event(1, Status.RUNNING), event(2, key="a"), event(3, pool="p"))
            if waiting is None:
                waiting = asyncio.create_task(_next(stream))
            await settle()
            if expected:
                assert ids(await done(waiting)) == expected
            else:
                assert not waiting.done()
                waiting.cancel()

    async def test_only_pools_of_the_caller(self) -> None:
        """Whatever was asked for."""
        async with leader() as post:
            scope = frozenset({"p"})
            broad = await done(post.watchers.open(ENDS, scope=scope))
            named = await done(post.watchers.open(WatchFilter(pools=("default", "p")), scope=scope))
            await post.commit(event(1), event(2, pool="p"))
            assert ids(await read(broad), await read(named)) == [2, 2]

    async def test_named_tasks_that_have_ended_are_reported_at_once(self) -> None:
        """Whether the engine or only the store still knows them; the rest is said to be unknown."""
        async with leader() as post:
            await post.commit(event(1), event(2, key="a"), event(3, pool="secret"))
            post.ended[1] = event(1)
            wanted = WatchFilter(ids=(1, 3, 4), keys=("a",))
            stream = await done(post.watchers.open(wanted, scope=frozenset({"default"})))
            assert ids(await read(stream)) == [1, 2]
            assert [(target, why.reason) for target, why in stream.refusals] == [
                (3, ErrorReason.TASK_UNKNOWN),
                (4, ErrorReason.TASK_UNKNOWN),
            ]

    async def test_an_end_that_the_engine_holds_has_its_progress(self) -> None:
        """Only the store has it. That of a later end, after a redrive, is not taken."""
        async with leader() as post:
            progress = Progress(b"row 40", 0.4)
            ends = [changed(n, Status.SUCCEEDED, at=1, progress=progress) for n in (1, 2)]
            position = post.term.position + 1
            await post.store.commit(post.term, batch(position, inserted(1), inserted(2), *ends))
            post.ended = {1: event(1), 2: event(2, at=0), 3: event(3)}
            stream = await done(post.watchers.open(WatchFilter(ids=(1, 2, 3))))
            assert [one.progress for one, _ in (await read(stream)).events] == [
                progress,
                None,
                None,
            ]

    async def test_an_end_that_the_engine_holds_needs_no_store(self) -> None:
        """A failed read costs the watcher only the progress."""
        async with leader() as post:
            post.ended[1] = event(1)
            post.reads.fail_searches(1)
            stream = await done(post.watchers.open(WatchFilter(ids=(1,))))
            assert ids(await read(stream)) == [1]


class TestOrder:
    """Events come in order, with cursors between them."""

    async def test_events_that_arrive_together_are_sent_together(self) -> None:
        """Several batches that a watcher has not read yet are one."""
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS))
            (await nothing(stream)).cancel()
            stream = await done(post.watchers.open(ENDS))
            await post.commit(event(1), event(2))
            await post.commit(event(3))
            assert ids(await read(stream)) == [1, 2, 3]

    async def test_every_event_has_its_cursor_and_they_rise(self) -> None:
        """A watcher may stop after any of them."""
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS))
            await post.commit(event(1), event(2))
            await post.commit(event(3))
            received = await read(stream)
            places = [cursors.decode(cursor) for _, cursor in received.events]
            assert [(c.position, c.index) for c in places if c is not None] == [
                (1, 1),
                (1, 2),
                (2, 1),
            ]
            assert received.cursor == received.events[-1][1]

    async def test_a_step_that_wrote_nothing_goes_on_counting(self) -> None:
        """Its events belong to the position before."""
        async with leader() as post:
            stream = await done(post.watchers.open(ALL))
            await post.commit(event(1))
            post.watchers.publish(Publish([event(2, Status.READY)]))
            received = await read(stream)
            places = [cursors.decode(cursor) for _, cursor in received.events]
            assert [(c.position, c.index) for c in places if c is not None] == [(1, 1), (1, 2)]


class TestResume:
    """A watcher goes on where it was."""

    @pytest.mark.parametrize("after", [0, 1, 2, 3, 4])
    async def test_exactly_from_the_ring(self, after: int) -> None:
        """After any event: everything behind it, nothing twice, then live."""
        async with leader() as post:
            first = await done(post.watchers.open(ENDS, bookmarks=True))
            cursor = (await read(first)).cursor
            await post.commit(event(1), event(2))
            await post.commit(event(3), event(4))
            received = await read(first)
            if after:
                cursor = received.events[after - 1][1]
            await first.aclose()
            await post.commit(event(5))
            second = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(second)) == list(range(after + 1, 6))
            waiting = await nothing(second)
            await post.commit(event(6))
            assert ids(await done(waiting)) == [6]

    @pytest.mark.parametrize("resumes", [False, True])
    async def test_the_first_cursor_lies_before_all_that_comes(self, resumes: bool) -> None:
        """Whoever is cut off right behind it, and resumes there, misses nothing."""
        async with leader() as post:
            begun = await done(post.watchers.open(ENDS, bookmarks=True))
            cursor = (await read(begun)).cursor
            after = cursor if resumes else None
            if resumes:
                await post.commit(event(1), event(2))
            stream = await done(post.watchers.open(ENDS, after_cursor=after, bookmarks=True))
            if not resumes:
                await post.commit(event(1), event(2))
            first = await read(stream)
            assert first.events == []
            await stream.aclose()
            again = await done(post.watchers.open(ENDS, after_cursor=first.cursor))
            assert ids(await read(again)) == [1, 2]

    async def test_from_the_store_when_the_ring_no_longer_reaches_back(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Every end, in order of positions; those of the cursor's own may come twice."""
        monkeypatch.setattr(ring_module, "RING_MAX", 2)
        async with leader() as post:
            first = await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            cursor = (await read(first)).cursor
            for task_id in range(2, 10):
                await post.commit(event(task_id))
            second = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(second)) == list(range(1, 10))
            waiting = await nothing(second)
            await post.commit(event(10))
            assert ids(await done(waiting)) == [10]

    async def test_from_the_store_across_a_failover(self) -> None:
        """No end between two leaders is missed."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            cursor = (await read(stream)).cursor
            await post.commit(event(2))
            await post.store.release_leadership(post.term)
        async with leader(disk=disk) as post:
            await post.commit(event(3))
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(stream)) == [1, 2, 3]
            await post.commit(event(4))
            assert ids(await read(stream)) == [4]

    async def test_a_cursor_of_an_event_from_the_store_works_again(self) -> None:
        """However often the watcher is cut off."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ENDS, bookmarks=True))
            cursor = (await read(stream)).cursor
            for task_id in (1, 2, 3):
                await post.commit(event(task_id))
            await post.store.release_leadership(post.term)
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor))
            received = await read(stream)
            assert ids(received) == [1, 2, 3]
            again = await done(post.watchers.open(ENDS, after_cursor=received.events[1][1]))
            assert ids(await read(again)) == [3]

    async def test_live_tasks_are_reported_if_all_transitions_are_wanted(self) -> None:
        """One event each, after the ends."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ALL, bookmarks=True))
            cursor = (await read(stream)).cursor
            await post.commit(event(1))
            await post.store.release_leadership(post.term)
        async with leader(disk=disk) as post:
            view = TaskView(7, task(), Status.RUNNING, 1, 3, 5, 6, None, "", False)
            post.live = (view,)
            stream = await done(post.watchers.open(ALL, after_cursor=cursor))
            first, second = await read(stream), await read(stream)
            assert ids(first, second) == [1, 7]
            assert second.events[0][0].status == Status.RUNNING
            ends = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(ends)) == [1]
            (await nothing(ends)).cancel()

    async def test_the_store_does_not_overtake_the_ring(self) -> None:
        """Tasks that change while the store is read are reported once, and in order."""
        async with leader() as post:
            cursor = post.watchers.present()
            await post.commit(event(1))
            await post.store.release_leadership(post.term)
        async with leader(disk=post.disk) as post:
            stream = await done(post.watchers.open(ALL, after_cursor=cursor))
            later = [event(i, status) for status in (Status.READY, Status.RUNNING) for i in (2, 3)]
            later.append(event(2))
            for one in later:
                await post.commit(one)
            post.live = tuple(
                TaskView(i, task(), Status.RUNNING, 1, 3, 5, 6, None, "", False) for i in (3, 7)
            )
            ends, live, rest = [await read(stream) for _ in range(3)]
            assert (ids(ends), ids(live)) == ([1], [7])
            assert [one for one, _ in rest.events] == later

    @pytest.mark.parametrize("is_from_store", [False, True])
    async def test_named_tasks_that_have_ended_follow_the_missed_events(
        self, is_from_store
    ) -> None:
        """Otherwise an end would overtake them, and short connections would never advance."""
        async with leader() as post:
            await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            cursor = post.watchers.present()
            if is_from_store:
                cursor = cursors.encode(0, 1, 0, whole=True)
            await post.commit(event(2, Status.READY))
            await post.commit(event(2))
            post.ended = {1: event(1), 2: event(2)}
            wanted = WatchFilter(ids=(1, 2), all_transitions=True)
            stream = await done(post.watchers.open(wanted, after_cursor=cursor))
            missed, ended = await read(stream), await read(stream)
            assert (ids(missed), ids(ended)) == ([2] if is_from_store else [2, 2], [1])
            assert ended.cursor == missed.cursor
            (await nothing(stream)).cancel()

    async def test_a_named_task_that_has_ended_again_is_left_to_the_ring(self) -> None:
        """The store is asked for its end after the watch has begun."""
        async with leader() as post:
            post.ended = {1: event(1)}
            stream = await done(post.watchers.open(WatchFilter(ids=(1,), all_transitions=True)))
            await post.commit(event(1, Status.READY), event(1))
            assert (await read(stream)).events[0][0] == event(1, Status.READY)

    async def test_a_named_end_that_is_not_published_yet_is_left_to_the_ring(self) -> None:
        """The store has a commit before the leader hears that it is durable."""
        async with leader() as post:
            post.ended = {1: event(1)}
            stream = await done(post.watchers.open(WatchFilter(ids=(1,), all_transitions=True)))
            post.answering.cancel()
            reading = await nothing(stream)
            await post.commit(event(1, Status.READY), event(1))
            post.answering = asyncio.create_task(post._answer())
            post.inbox.wakeup.set()
            assert (await done(reading)).events[0][0] == event(1, Status.READY)

    async def test_a_named_end_is_not_left_to_an_erased_entry_of_the_ring(self) -> None:
        """That entry has no key any more, so a watch by key would pass it over."""
        async with leader() as post:
            await post.commit(event(1, key="k"))
            stream = await done(post.watchers.open(WatchFilter(keys=("k",))))
            await post.commit(event(1, key="k"), stored=False)
            post.watchers.redact({1})
            assert ids(await read(stream)) == [1]

    async def test_a_repeated_status_is_not_dated_before_an_earlier_end(self) -> None:
        """A task that was redriven keeps its times of creation and of its last start."""
        async with leader() as post:
            post.live = (TaskView(7, task(), Status.READY, 1, 3, 5, 6, None, "", False),)
            await post.clock.advance(SECOND)
            stream = await done(post.watchers.open(ALL, after_cursor=cursors.encode(0, 0, 0)))
            [(present, _)] = (await read(stream)).events
            assert present.at == post.clock.now().wall

    async def test_an_end_is_left_to_the_ring_only_if_that_has_it(self) -> None:
        """One is in the commit that begins the watch; an older one gets a later tombstone."""
        async with leader() as post:
            cursor = post.watchers.present()
            await post.store.release_leadership(post.term)
        async with leader(disk=post.disk) as post:
            rows = inserted(1), changed(1, Status.SUCCEEDED, at=1)
            await post.store.commit(post.term, batch(1, *rows))
            post.watchers.advance(1)
            stream = await done(post.watchers.open(ALL, after_cursor=cursor))
            post.watchers.publish(Publish([event(1, Status.READY), event(1)]))
            removed = Tombstone(2, 0, "default", Status.SUCCEEDED, 1, 2)
            await post.store.commit(post.term, batch(2, removed))
            stored, rest = await read(stream), await read(stream)
            assert (ids(stored), ids(rest)) == ([2], [1, 1])
            again = await done(post.watchers.open(ENDS, after_cursor=stored.cursor))
            assert ids(await read(again))[0] == 1

    async def test_events_that_went_by_unpublished_are_no_hole(self) -> None:
        """With nobody watching for long the ring begins anew, and the store is asked."""
        async with leader() as post:
            first = await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            cursor = (await read(first)).cursor
            await first.aclose()
            await post.clock.advance(LINGER + 1)
            position = post.watchers.ring.position + 1
            await post.store.commit(post.term, batch(position, inserted(2), changed(2)))
            post.watchers.advance(position)
            second = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(second)) == [1, 2]

    async def test_a_cursor_of_how_tasks_stand_works_before_anything_else_happens(self) -> None:
        """Again and again: a stream that breaks at once has moved nothing."""
        async with leader() as post:
            post.live = (TaskView(7, task(), Status.RUNNING, 1, 3, 5, 6, None, "", False),)
            await post.commit(event(1))
            cursor = post.watchers.present()
            await post.store.release_leadership(post.term)
        async with leader(disk=post.disk) as post:
            post.live = (TaskView(7, task(), Status.RUNNING, 1, 3, 5, 6, None, "", False),)
            for _ in range(3):
                stream = await done(post.watchers.open(ALL, after_cursor=cursor))
                batch = await read(stream)
                assert ids(batch) == [7]
                cursor = batch.cursor
                await stream.aclose()

    async def test_a_cursor_from_elsewhere_is_unknown(self) -> None:
        """Garbage, one ahead of the store, one of a later leader, one ahead within the position."""
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            await read(stream)
            epoch = post.term.epoch
            for cursor in (
                b"garbage",
                bytes(len(cursors.encode(1, 1, 1))),
                cursors.encode(epoch, 2, 0),
                cursors.encode(epoch + 1, 1, 0),
                cursors.encode(epoch, 1, 2),
            ):
                with pytest.raises(Refused) as caught:
                    await done(post.watchers.open(ENDS, after_cursor=cursor))
                assert caught.value.refusal.reason is ErrorReason.CURSOR_UNKNOWN

    async def test_a_cursor_of_another_store_is_unknown(self) -> None:
        """Even at a position that this store has. One without a fingerprint still resumes."""
        async with leader() as post:
            live = await done(post.watchers.open(ENDS))
            await post.commit(event(1))
            stored = await done(post.watchers.open(ENDS, after_cursor=cursors.encode(0, 0, 0)))
            given = [(await read(stream)).cursor for stream in (live, stored)]
            for cursor in (*given, post.watchers.present()):
                with pytest.raises(Refused) as caught:
                    await done(
                        post.watchers.open(ENDS, after_cursor=cursor.replace(b"blue", b"pink"))
                    )
                assert caught.value.refusal.reason is ErrorReason.CURSOR_UNKNOWN

    async def test_a_cursor_of_the_time_before_a_restore_is_unknown(self) -> None:
        """Also when the log has grown past it: what it has seen may have been undone."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            await post.commit(event(1))
            old = post.watchers.present()
            await post.store.release_leadership(post.term)
        disk.position = 1 << HISTORY_BITS
        async with leader(disk=disk) as post:
            await post.commit(event(2))
            with pytest.raises(Refused) as caught:
                await done(post.watchers.open(ENDS, after_cursor=old))
            assert caught.value.refusal.reason is ErrorReason.CURSOR_UNKNOWN
            stream = await done(post.watchers.open(ENDS, after_cursor=post.watchers.present()))
            assert not stream.refusals

    async def test_a_cursor_from_before_the_retained_ends_is_unknown(self) -> None:
        """Ends after it are gone: the watcher must know that it missed some."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ENDS, bookmarks=True))
            cursor = (await read(stream)).cursor
            await post.commit(event(1))
            await post.store.commit(post.term, batch(2, TasksPruned(1000, 10)))
            await post.store.release_leadership(post.term)
        async with leader(disk=disk) as post:
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert await refused(stream) is ErrorReason.CURSOR_UNKNOWN

    @pytest.mark.parametrize("since", range(1, 8))
    async def test_from_an_instant(self, since: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """Every end from then on; a batch that spans the instant comes whole."""
        monkeypatch.setattr("cronoq_server.runtime.watch_reads.PAGE", 2)
        async with leader() as post:
            for ends in ([1], [2], [3, 4], [5], [6]):
                await post.commit(*map(event, ends))
            cursor = cursors.encode_since(since)
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor, bookmarks=True))
            assert (await read(stream)).cursor == cursor
            await post.commit(event(7))
            seen: list[int] = []
            while 7 not in seen:
                seen += ids(await read(stream))
            assert seen == list(range(3 if since == 4 else since, 8))

    @pytest.mark.parametrize("page", [1, 2, 10])
    async def test_a_replay_resumes_inside_a_commit(
        self, page: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Short connections get through a large commit; two ends of one task repeat together."""
        monkeypatch.setattr("cronoq_server.runtime.watch_reads.PAGE", page)

        async def replay(cursor: bytes) -> list[tuple[int, bytes]]:
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor))
            seen: list[tuple[int, bytes]] = []
            while not seen or seen[-1][0] != 1:
                seen += [(end.task_id, after) for end, after in (await read(stream)).events]
            await stream.aclose()
            return seen

        async with leader() as post:
            await post.commit(event(2), event(4), event(5))
            await post.commit(event(1))
            removed = [
                Tombstone(
                    position=1, task_id=n, pool="default", status=Status.FAILED, attempt=1, at=n
                )
                for n in (3, 4)
            ]
            await post.store.commit(post.term, batch(3, *removed))
            whole = await replay(cursors.encode_since(1))
            rests = [[n for n, _ in await replay(cursor)] for _, cursor in whole[:-1]]
            assert rests == [[3, 4, 4, 5, 1], [4, 4, 5, 1], [4, 4, 5, 1], [5, 1], [1]]

    @pytest.mark.parametrize(("pruned", "expected"), [(0, [3, 4, 5]), (4, [4, 5]), (9, [])])
    async def test_a_retry_gets_the_kept_ends_of_its_age(
        self, pruned: int, expected: list[int]
    ) -> None:
        """Pruning is no error, neither for the retry nor for a resume from its first cursor."""
        async with leader() as post:
            zero = post.clock.now().wall - 10 * MILLISECOND
            for n in range(1, 6):
                await post.commit(event(n, at=zero + n * MILLISECOND))
            pruning = TasksPruned(zero + pruned * MILLISECOND, 10)
            await post.store.commit(post.term, batch(6, pruning))
            post.watchers.advance(6)
            retry = await done(post.watchers.open(ENDS, age_ms=7, bookmarks=True))
            cursor = (await read(retry)).cursor
            resumed = await done(post.watchers.open(ENDS, age_ms=99, after_cursor=cursor))
            await post.commit(event(7, at=post.clock.now().wall))
            for stream in retry, resumed:
                seen: list[int] = []
                while 7 not in seen:
                    seen += ids(await read(stream))
                assert seen == [*expected, 7]

    @pytest.mark.parametrize(
        ("age_ms", "client_age_s", "oldest_s"),
        [(2000, 4, 4), (2000, 3600, 7), (2000, -3600, 2), (0, 4, 0)],
        ids=["slow connect", "clock behind", "clock ahead", "first try"],
    )
    async def test_the_clients_clock_lengthens_an_age_within_bounds(
        self, age_ms: int, client_age_s: int, oldest_s: int
    ) -> None:
        """The age was computed before the client connected."""
        async with leader() as post:
            now = post.clock.now().wall
            for ago_s in range(9, 0, -1):
                await post.commit(event(10 - ago_s, at=now - ago_s * SECOND))
            first_try = now - client_age_s * SECOND
            retry = await done(post.watchers.open(ENDS, age_ms=age_ms, first_try_unix_ns=first_try))
            await post.commit(event(10, at=now))
            assert ids(await read(retry))[0] == 10 - oldest_s

    async def test_a_retry_has_a_cursor_before_it_is_too_slow(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The ring may move on during a search that finds nothing; SDKs give up without one."""
        monkeypatch.setattr(ring_module, "RING_MAX", 2)
        async with leader() as post:
            find, may_answer = post.store.find_finished, asyncio.Event()

            async def slow_find(query: FinishedQuery) -> FinishedPage:
                await may_answer.wait()
                return await find(query)

            monkeypatch.setattr(post.store, "find_finished", slow_find)
            retry = await done(post.watchers.open(ENDS, age_ms=1, bookmarks=True))
            first = await nothing(retry)
            for task_id in range(1, 10):
                await post.commit(event(task_id))
            may_answer.set()
            cursor = (await done(first)).cursor
            assert await refused(retry) is ErrorReason.WATCH_TOO_SLOW
            resumed = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(resumed)) == list(range(1, 10))

    async def test_a_retry_begins_now_on_a_store_that_cannot_search(self) -> None:
        """It has no way to find an instant."""

        class Plain(MemoryStore):
            capabilities = Capabilities(survives_restart=True, spans_hosts=False, remembers=False)

        post = Post()
        post.inbox = Inbox(post.clock, Loader(Plain(post.disk)))
        await post.begin()
        stream = await done(post.watchers.open(ENDS, age_ms=1))
        await post.commit(event(1))
        assert ids(await read(stream)) == [1]
        await cancel_and_wait(post.answering)

    async def test_a_retry_gets_the_ends_that_a_restore_kept(self) -> None:
        """Their cursors resume, although those issued before the restore do not."""
        post = Post()
        await post.begin(Fork(2, 0, "restored", 1, 1, 1, 2, keeps_cursors=False))
        for task_id in 1, 2:
            await post.commit(event(task_id, at=post.clock.now().wall))
        retry = await done(post.watchers.open(ENDS, age_ms=2**64 - 1, bookmarks=True))
        bookmark, missed = await read(retry), await read(retry)
        assert ids(missed) == [1, 2]
        for cursor in bookmark.cursor, missed.events[0][1]:
            resumed = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(resumed)) == [1, 2]
        await cancel_and_wait(post.answering)

    async def test_an_instant_before_the_retained_ends_is_unknown(self) -> None:
        """A pruned end may have been after it."""
        async with leader() as post:
            await post.commit(event(5))
            await post.store.commit(post.term, batch(2, TasksPruned(1000, 10)))
            stream = await done(post.watchers.open(ENDS, after_cursor=cursors.encode_since(4)))
            assert await refused(stream) is ErrorReason.CURSOR_UNKNOWN

    async def test_an_instant_after_the_pruned_tombstones_is_known(self) -> None:
        """Where every task is deleted, only a tombstone shows that the pruned ones were older."""
        async with leader() as post:
            for at in range(1, 6):
                removed = Tombstone(at, at, "default", Status.SUCCEEDED, 1, at)
                await post.store.commit(post.term, batch(at, removed, TasksPruned(3, 10)))
                post.watchers.advance(at)
            stream = await done(post.watchers.open(ENDS, after_cursor=cursors.encode_since(4)))
            assert ids(await read(stream)) == [4, 5]
            stream = await done(post.watchers.open(ENDS, after_cursor=cursors.encode_since(2)))
            assert await refused(stream) is ErrorReason.CURSOR_UNKNOWN

    @pytest.mark.parametrize("position", [0, 2])
    async def test_a_resumed_watch_may_name_a_deleted_task(self, position: int) -> None:
        """Its last end is reported, like that of any named task, wherever the cursor is."""
        async with leader() as post:
            for at, status in (1, Status.FAILED), (2, Status.SUCCEEDED):
                removed = Tombstone(7, at, "default", status, 1, at)
                await post.store.commit(post.term, batch(at, removed))
                post.watchers.advance(at)
            named, cursor = WatchFilter(ids=(7, 8)), cursors.encode(0, position, 0, whole=True)
            stream = await done(post.watchers.open(named, after_cursor=cursor))
            assert [name for name, _ in stream.refusals] == [8]
            ends = [one for one, _ in (await read(stream)).events]
            assert ends == [event(7, Status.FAILED, at=1)] * (position == 0) + [event(7, at=2)]
            for given, scope in (None, None), (cursor, frozenset({"other"})):
                stream = await done(post.watchers.open(named, after_cursor=given, scope=scope))
                assert [name for name, _ in stream.refusals] == [7, 8]

    async def test_a_redriven_end_does_not_stand_in_for_a_pruned_one(self) -> None:
        """The task has succeeded since, so its tombstone would report a false failure."""
        async with leader() as post:
            redriven = Tombstone(7, 1, "default", Status.FAILED, 1, 99)
            await post.store.commit(post.term, batch(1, inserted(7), redriven))
            await post.store.commit(post.term, batch(2, changed(7, at=5)))
            await post.store.commit(post.term, batch(3, TasksPruned(6, 10)))
            post.watchers.advance(3)
            opening = post.watchers.open(
                WatchFilter(ids=(7,)), after_cursor=post.watchers.present()
            )
            assert [name for name, _ in (await done(opening)).refusals] == [7]

    async def test_a_bookmark_is_good_when_all_before_it_is_pruned(self) -> None:
        """It had seen everything of its position: nothing was missed."""
        disk = MemoryDisk()
        async with leader(disk=disk) as post:
            await post.commit(event(1))
            stream = await done(post.watchers.open(ENDS, bookmarks=True))
            cursor = (await read(stream)).cursor
            await post.store.commit(post.term, batch(2, TasksPruned(1000, 10)))
            await post.store.release_leadership(post.term)
        async with leader(disk=disk) as post:
            await post.commit(event(2))
            stream = await done(post.watchers.open(ENDS, after_cursor=cursor))
            assert ids(await read(stream)) == [2]


async def test_bookmarks_go_on_while_the_clock_is_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client would otherwise reopen the watch, and get the ends of named tasks again."""
    monkeypatch.setattr("cronoq_server.runtime.watch_stream.BOOKMARK_EVERY", MILLISECOND)
    async with leader() as post:
        stream = await done(post.watchers.open(ENDS, bookmarks=True))
        first = await read(stream)
        assert await asyncio.wait_for(anext(stream), 10) == first


class TestBounds:
    """A watcher that does not keep up costs nobody anything."""

    async def test_one_that_does_not_read_is_ended(self) -> None:
        """Its buffer is bounded; others are not touched."""
        async with leader(buffer_max=3) as post:
            slow = await done(post.watchers.open(ENDS))
            quick = await done(post.watchers.open(ENDS))
            for stream in (slow, quick):
                (await nothing(stream)).cancel()
            slow, quick = [await done(post.watchers.open(ENDS)) for _ in range(2)]
            await post.commit(event(1))
            for stream in (slow, quick):
                await read(stream)
            for task_id in (2, 3, 4, 5):
                await post.commit(event(task_id))
                assert ids(await read(quick)) == [task_id]
            assert await refused(slow) is ErrorReason.WATCH_TOO_SLOW

    @pytest.mark.regression("R28")
    async def test_one_that_catches_up_too_slowly_is_ended(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The ring has moved on past it."""
        monkeypatch.setattr(ring_module, "RING_MAX", 2)
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS))
            for task_id in range(1, 10):
                await post.commit(event(task_id))
            assert await refused(stream) is ErrorReason.WATCH_TOO_SLOW

    async def test_the_ring_keeps_so_many_events_and_no_more_than_twice(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Memory stays flat, however much is published."""
        monkeypatch.setattr(ring_module, "RING_MAX", 10)
        ring = ring_module.Ring(0)
        for position in range(1, 100):
            ring.advance(position)
            ring.add([event(position), event(position)])
            assert 2 * min(position, 5) <= ring.end - ring._first <= 20


class TestBookmarks:
    """Cursors without events."""

    async def test_the_first_message_is_one(self) -> None:
        """So that a watcher can resume before anything has happened."""
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS, bookmarks=True))
            first = await read(stream)
            assert first.events == []
            await post.commit(event(1))
            await stream.aclose()
            again = await done(post.watchers.open(ENDS, after_cursor=first.cursor))
            assert ids(await read(again)) == [1]

    async def test_when_nothing_happens_one_comes_every_ten_seconds(self) -> None:
        """With the present position, though its own tasks are quiet."""
        async with leader() as post:
            stream = await done(post.watchers.open(WatchFilter(pools=("quiet",)), bookmarks=True))
            await read(stream)
            for position in (1, 2):
                waiting = await nothing(stream)
                await post.commit(event(position))
                await post.clock.advance(BOOKMARK_EVERY - 1)
                assert not waiting.done()
                await post.clock.advance(1)
                bookmark = await done(waiting)
                place = cursors.decode(bookmark.cursor)
                assert bookmark.events == []
                assert place is not None
                assert place.position == position

    async def test_nobody_gets_one_who_did_not_ask(self) -> None:
        """An older client would not know what to make of it."""
        async with leader() as post:
            stream = await done(post.watchers.open(ENDS))
            waiting = await nothing(stream)
            await post.clock.advance(10 * BOOKMARK_EVERY)
            assert not waiting.done()
            waiting.cancel()


class TestEngineIsTold:
    """The engine publishes only while somebody watches."""

    async def test_every_watch_ends_with_one_unwatch(self) -> None:
        """The last one a while later, so that a broken connection leaves no hole."""
        async with leader() as post:
            first = await done(post.watchers.open(ENDS))
            second = await done(post.watchers.open(ENDS))
            await first.aclose()
            await settle()
            assert post.unwatched() == 1
            await second.aclose()
            await second.aclose()
            await post.clock.advance(LINGER - 1)
            assert post.unwatched() == 1
            await post.clock.advance(1)
            assert post.unwatched() == 2

    async def test_a_new_watch_takes_the_place_of_the_one_that_lingers(self) -> None:
        """The engine counts right at any time."""
        async with leader() as post:
            first = await done(post.watchers.open(ENDS))
            await first.aclose()
            second = await done(post.watchers.open(ENDS))
            await settle()
            assert post.unwatched() == 1
            await post.clock.advance(2 * LINGER)
            assert post.unwatched() == 1
            await second.aclose()
            await post.clock.advance(LINGER)
            assert post.unwatched() == 2

    async def test_a_watcher_that_leaves_before_its_answer_is_counted_out(self) -> None:
        """Its watch began in the engine, and ends there."""
        async with leader() as post:
            opening = asyncio.create_task(post.watchers.open(ENDS))
            await asyncio.sleep(0)
            event_seen = post.inbox.drain(10)
            opening.cancel()
            await settle()
            for e in event_seen:
                assert isinstance(e, Watch)
                post.watchers.begin(Watching(e.call))
            await post.clock.advance(LINGER)
            assert post.unwatched() == 1

    async def test_a_refused_watch_is_not_counted(self) -> None:
        """The refusal is raised."""
        async with leader() as post:
            post.inbox.refuse_new(NOT_LEADER)
            with pytest.raises(Refused) as caught:
                await done(post.watchers.open(ENDS))
            assert caught.value.refusal == NOT_LEADER
            await post.clock.advance(LINGER)
            assert post.unwatched() == 0


async def test_at_the_end_every_watch_ends() -> None:
    """Waiting or not, with the reason."""
    async with leader() as post:
        reading = await done(post.watchers.open(ENDS))
        idle = await done(post.watchers.open(ENDS))
        waiting = await nothing(reading)
        post.watchers.close(NOT_LEADER)
        await settle()
        assert isinstance(waiting.exception(), Refused)
        assert await refused(idle) is ErrorReason.NOT_LEADER


async def test_a_watch_that_is_opened_while_the_leadership_ends_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The store still looked for a task that it names; nothing would ever come to such a watch."""
    found, find = asyncio.Event(), MemoryStore.find_finished

    async def slow(store: MemoryStore, query: FinishedQuery) -> FinishedPage:
        await found.wait()
        return await find(store, query)

    async with leader() as post:
        await post.commit(event(1))
        monkeypatch.setattr(MemoryStore, "find_finished", slow)
        opening = asyncio.create_task(post.watchers.open(WatchFilter(ids=(1,))))
        await settle()
        post.watchers.close(NOT_LEADER)
        found.set()
        with pytest.raises(Refused) as caught:
            await done(opening)
        assert caught.value.refusal == NOT_LEADER


@pytest.mark.parametrize("field", ["message", "progress"])
def test_the_ring_is_bounded_by_the_bytes_of_its_messages(field) -> None:
    """A cursor of the dropped events no longer resumes from it."""
    ring, message = Ring(0), "x" * 8000
    given = {field: message if field == "message" else Progress(message.encode())}
    for position in range(1, 101):
        ring.advance(position)
        ring.add([event(n, **given) for n in range(100)])
    first = ring.number_after(100, 0)
    assert ring.number_after(1, 0) is None
    assert first == ring.end - 100
    kept = sum(ring.read(number, 1) is not None for number in range(ring.end))
    assert TEXT_BYTES_MAX / 2 <= kept * len(message) <= 1.05 * TEXT_BYTES_MAX
