"""Recovery: what a new leader loads before it serves, and what it loads in the background.

Live tasks, their parents and runtime settings are loaded first. If the store answers lookups, only
the newest finished tasks are loaded up front; the rest follow while the leader serves, each chunk
as an event. Until then, or if that fails, lookups find them.

Rules a change must keep:

1. Chunks go into the engine as they arrive and are not kept here.
2. Loading stops when the leadership ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from cronoq_server.engine import SECOND
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.events import EndsRead
from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import RecoveredChunk
from cronoq_server.engine.schedules.recurring import CLOCK_SKEW_MAX
from cronoq_server.runtime.memory_watch import Gauge
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Leadership, PayloadStore, Store, Unavailable, Unusable

log = SafeLogger(__name__)

ENDED_FIRST = 2000
"""Ended tasks that are waited for before serving, from a store that answers look-ups."""

GIVE_UP_PERCENT = 94
"""Share of its cap at which a process stops loading, so that it can say why before it is killed."""

ADVISE_PERCENT = 65
"""Share at which it warns, since it cannot give up while it builds the queues after the last chunk.
For tenants of one task each, those take half as much as the tasks."""

_ADVICE = "see what is there with `cronoq-server cancel --all --dry-run` and cancel some of it"

ORPHANS_LOGGED = 20
"""A resource with a counter per value leaves one orphan per value."""


class Recovering:
    """The pieces of one recovery.

    Attributes:
        live: Live tasks taken over.
        ended: Ended ones, those included that were read later.
        schedules: Schedules taken over.
    """

    def __init__(
        self, engine: Engine, store: Store, leadership: Leadership, gauge: Gauge | None = None
    ) -> None:
        self._gauge = gauge
        self._has_advised = False
        self.live = 0
        self.ended = 0
        self.schedules = 0
        self._processed_at = 0
        self._engine = engine
        self._store = store
        self._leadership = leadership
        self._rest: AsyncIterator[RecoveredChunk] | None = None
        self._reading: asyncio.Task[RecoveredChunk | None] | None = None
        self._ring: Callable[[], None] = lambda: None

    async def load(self, horizon: Instant) -> None:
        """Loads into the engine what it needs before it can serve.

        Args:
            horizon: Wall instant; ended tasks from then on are of interest.

        Raises:
            Unavailable: The store can't be read.
            Fenced: Another leadership has begun.
            Unusable: The backlog does not fit this process's memory.
        """
        store, term = self._store, self._leadership
        if self._gauge is not None and (reading := self._gauge()) is not None:
            self._engine.pressure.expect(*reading[:2])
        if isinstance(store, PayloadStore):
            self._rest = store.recover_within(term, horizon, self._engine.payload_room)
        else:
            self._rest = store.recover(term, horizon)
        may_wait = self._store.capabilities.remembers
        async for chunk in self._rest:
            self._engine.load(chunk)
            self.live += len(chunk.live)
            self._check_room()
            self.schedules += len(chunk.schedules)
            for schedule in chunk.schedules:
                self._processed_at = max(self._processed_at, schedule.processed_at)
            self.ended += len(chunk.parents) + len(chunk.finished)
            if may_wait and chunk.finished and self.ended >= ENDED_FIRST:
                return
        self._rest = None

    def _check_room(self) -> None:
        if self._gauge is None or (reading := self._gauge()) is None:
            return
        taken, cap, others = reading
        # An embedded scheduler's host may be large by itself.
        if 100 * taken >= GIVE_UP_PERCENT * cap and 4 * self._engine.memory().used >= cap:
            beside = f", beside {others} of other processes and tmpfs files" if others else ""
            raise Unusable(
                f"its backlog does not fit in memory: after {self.live} unfinished tasks the "
                f"process takes {taken} of the {cap} bytes that it may{beside}. Give it more, or "
                f"{_ADVICE}"
            )
        is_near = 100 * taken >= ADVISE_PERCENT * cap
        if is_near and not self._has_advised and 10 * self._engine.memory().used >= cap:
            self._has_advised = True
            log.warning(
                "after %d unfinished tasks the process takes %d of the %d bytes that it may. If "
                "it dies now, the backlog does not fit: give it more memory, or %s",
                self.live,
                taken,
                cap,
                _ADVICE,
                extra={"action": "backlog_large", "tasks": self.live},
            )

    def warn_of_clock(self, wall: Instant) -> None:
        """Logs that schedules go back to this leader's clock."""
        if (behind := self._processed_at - wall) > CLOCK_SKEW_MAX:
            log.warning(
                "the clock is %d s behind the stored schedules, which go on from it; if it is "
                "wrong, pause them until it is corrected, or earlier occurrences may run again",
                behind // SECOND,
                extra={"action": "clock_set_back"},
            )

    def warn_of_orphans(self) -> None:
        """Logs the pools and resources that recovered work needs and the configuration lacks."""
        for orphan in self._engine.orphans()[:ORPHANS_LOGGED]:
            log.warning(
                "%s is not in the configuration, but %d tasks and %d schedules use it: configure "
                "it again, or cancel the tasks and remove the schedules",
                orphan.name,
                orphan.tasks,
                orphan.schedules,
                extra={"action": "config_orphans", "tasks": orphan.tasks},
            )

    def _warn_of_memory(self) -> None:
        """Logs that what was recovered leaves no room for submits."""
        memory = self._engine.memory()
        if memory.used >= memory.limit:
            log.warning(
                "the stored backlog takes %d bytes, and limits.max_memory_bytes is %d: submits are "
                "refused until enough tasks have ended",
                memory.used,
                memory.limit,
                extra={"action": "memory_full", "tasks": self.live},
            )

    def go_on(self, ring: Callable[[], None]) -> None:
        """Begins to read what was left for later; `ring` is called when there is something."""
        self._warn_of_memory()
        self._ring = ring
        self._read()

    def _read(self) -> None:
        if self._rest is not None:
            self._reading = asyncio.create_task(_next(self._rest), name="reading ends")
            self._reading.add_done_callback(lambda _: self._ring())

    def take(self) -> EndsRead | None:
        """Takes the piece that has come, if one has, and reads on.

        Raises:
            Fenced: Another leadership has begun.
        """
        if self._reading is None or not self._reading.done():
            return None
        reading, self._reading = self._reading, None
        try:
            chunk = reading.result()
        except Unavailable as error:
            log.warning(
                "older ended tasks could not be read, look-ups find them: %s",
                str(error),
                extra={"action": "ends_read", "tasks": self.ended},
            )
            self._rest = None
            return None
        if chunk is None or not self._engine.remembers_more:
            self._rest = None
            log.info(
                "loaded %d recently ended tasks",
                self.ended,
                extra={"action": "ends_read", "tasks": self.ended},
            )
            return None
        self.ended += len(chunk.finished)
        self._read()
        return EndsRead(chunk.finished)

    async def abandon(self) -> None:
        """Stops reading."""
        reading, self._reading = self._reading, None
        rest, self._rest = self._rest, None
        if reading is not None:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
        if isinstance(rest, AsyncGenerator):
            await rest.aclose()


async def _next(pieces: AsyncIterator[RecoveredChunk]) -> RecoveredChunk | None:
    return await anext(pieces, None)
