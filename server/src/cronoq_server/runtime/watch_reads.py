"""Reads from the store and the engine what a watch needs and the ring does not hold."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from cronoq_server.engine.effects import Page, StatusEvent, TaskView
from cronoq_server.engine.events import ListTasks, Scope
from cronoq_server.engine.insight.views import stored_event
from cronoq_server.engine.model import (
    PENDING,
    Instant,
    Status,
    TaskFilter,
)
from cronoq_server.engine.mutations import ABRIDGED
from cronoq_server.runtime.cursors import Cursor
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.refusals import CURSOR_UNKNOWN, Refused
from cronoq_server.runtime.ring import Ring
from cronoq_server.runtime.stored_ends import End, ends_from, kept_ends
from cronoq_server.stores.base import LATEST, FinishedQuery, Forgotten
from cronoq_server.stores.forks import Lineage

STORE_EPOCH = 0
"""Stands in cursors of events read from the store: no leader's ring ever fits them."""

PAGE = 1000
"""Events read at once from the store or from a listing."""

COMPLETED_AT_ONCE = 100
"""Events in a batch whose messages are read from the store."""

LIVE = (*(int(status) for status in PENDING), int(Status.RUNNING))


class WatchBatch(msgspec.Struct, frozen=True):
    """One batch for a watcher.

    Attributes:
        events: Events, each with the cursor after it; none = a bookmark.
        cursor: Where the watcher stands after them.
    """

    events: list[tuple[StatusEvent, bytes]]
    cursor: bytes


class WatchReads:
    """The reads for all watches of one leadership."""

    def __init__(self, inbox: Inbox, ring: Ring, lineage: Lineage) -> None:
        self._inbox = inbox
        self._loader = inbox.loader
        self._ring = ring
        self._lineage = lineage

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
        return self._lineage.resumes(position, self._ring.position)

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
