"""Acquires leadership and keeps confirming it.

Rules a change must keep:

1. A confirmation is trusted from the moment its check *began*, by the monotonic clock, and expires
   before another process could have taken over.
2. An expired confirmation only withdraws readiness: the driver reveals and starts nothing without a
   commit or a check of its own. Only the store ends a term.
3. A term is kept alive from the moment it is acquired, including during recovery.
"""

from __future__ import annotations

import asyncio
import uuid
from typing import NoReturn

import msgspec

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.model import SECOND, Duration, Instant, Now
from cronoq_server.runtime.clock import Clock, after, within
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Leadership, Store, TimeBase, Unavailable

log = SafeLogger(__name__)

WARNING_INTERVAL: Duration = 60 * SECOND
"""How often a standby repeats that it cannot take over."""


class TermSettings(msgspec.Struct, frozen=True):
    """Leader election timing; durations in nanoseconds.

    Attributes:
        poll: How often a standby tries to acquire leadership.
        keepalive: How often a leader confirms it; None = never, for a store of one process.
        trust: For how long a confirmation counts.
    """

    poll: Duration = SECOND // 2
    keepalive: Duration | None = SECOND
    trust: Duration = 9 * SECOND


class Candidate:
    """A standby that tries to acquire leadership.

    Attributes:
        blocker: Why the last poll of the store failed; None if it succeeded.
        has_reached_store: Whether any poll has succeeded.
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._warned_at: Instant | None = None
        self.blocker: str | None = "the store has not answered yet"
        self.has_reached_store = False

    @property
    def has_polled(self) -> bool:
        """Whether a poll of the store has ended, so that any blocker is in the log."""
        return self.blocker is None or self._warned_at is not None

    async def ask(self) -> Leadership | None:
        """Asks the store once for the leadership; None while it can't be had.

        Raises:
            Unusable: The store cannot be used as configured.
        """
        holder = uuid.uuid4().hex  # new for every acquisition
        wall = self._clock.now().wall
        try:
            leadership = await self._store.acquire_leadership(holder, wall, TimeBase())
        except Unavailable as error:
            self._note_blocker(str(error))
            return None
        if self._warned_at is not None:
            log.info("the store is available again", extra={"action": "store_recovered"})
        self.blocker = self._warned_at = None
        self.has_reached_store = True
        return leadership

    def _note_blocker(self, cause: str) -> None:
        """Logs a new cause at once and a lasting one periodically, not with every poll."""
        now, last = self._clock.now().mono, self._warned_at
        if last is None or cause != self.blocker or now - last >= WARNING_INTERVAL:
            log.warning("no leadership yet: %s", cause, extra={"action": "store_late"})
            self._warned_at = now
        self.blocker = cause


class Keeper:
    """Keeps one term by confirming it again and again."""

    def __init__(self, leadership: Leadership, clock: Clock, settings: TermSettings) -> None:
        """Begins to keep a term that was taken just now."""
        self._leadership = leadership
        self._clock = clock
        self._settings = settings
        self._confirmed = clock.now().mono
        self._is_late = False

    def is_trusted(self) -> bool:
        """Whether nobody else can have begun to lead."""
        if self._settings.keepalive is None:
            return True
        return self._clock.now().mono - self._confirmed < self._settings.trust

    async def run(self) -> NoReturn:
        """Confirms the term until it is cancelled.

        Raises:
            Fenced: The term is over.
        """
        pause = self._settings.keepalive
        while True:
            await self._clock.sleep_until(
                Now(NEVER, NEVER) if pause is None else after(self._clock.now(), pause)
            )
            await self._confirm()

    async def _confirm(self) -> None:
        began = self._clock.now().mono
        try:
            await self._leadership.check()
        except Unavailable as error:
            if not self._is_late:
                log.warning(
                    "the leadership is not confirmed: %s", error, extra={"action": "store_late"}
                )
            self._is_late = True
        else:
            if self._is_late:
                log.info("the leadership is confirmed again", extra={"action": "store_recovered"})
            self._confirmed = began
            self._is_late = False


async def pause(clock: Clock, stopping: asyncio.Event, length: Duration) -> None:
    """Waits for so many nanoseconds, or until `stopping` is set."""
    await within(clock, after(clock.now(), length), stopping.wait())
