"""A manual clock, for tests and for servers started with `--test-clock`.

Rules a change must keep:

1. Time passes only when it is advanced, and the wall obeys the same rules as a real one.
2. Advancing stops at every alarm on the way, and continues once the resulting work has settled.
   On request it omits sweeps that only other sweeps follow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from cronoq_server.engine.model import SECOND, Duration, Instant, Now
from cronoq_server.runtime.clock import Clock, SteadyWall, after
from cronoq_server.safe_logger import SafeLogger

MANUAL_START: Final[Instant] = 1_700_000_000_000_000_000
"""The wall instant (Unix nanoseconds) at which a manual clock stands by default."""

SETTLE_TURNS = 30
"""Event loop turns that a driver over an in-memory store needs to settle."""

BUSY_MAX_S = 20.0
"""Real time for which one stop waits for work; some tasks never come to rest."""

log = SafeLogger(__name__)


async def settle(turns: int = SETTLE_TURNS) -> None:
    """Lets everything run that can run without time passing."""
    for _ in range(turns):
        await asyncio.sleep(0)


class _ManualAlarm:
    __slots__ = ("_clock", "at", "ring")

    def __init__(self, clock: ManualClock, at: Now, ring: Callable[[], object]) -> None:
        self._clock = clock
        self.at = at
        self.ring = ring

    def cancel(self) -> None:
        self._clock.alarms.pop(self, None)


class ManualClock(Clock):
    """Time that passes only when a test says so; a wall that obeys the same rules as a real one.

    Attributes:
        alarms: What waits for this clock.
        busy_checks: Each tells whether work went on since its last call; time stands still if so.
    """

    def __init__(self, wall: Instant = MANUAL_START, mono: Instant = SECOND) -> None:
        self.alarms: dict[_ManualAlarm, None] = {}
        self.busy_checks: list[Callable[[], Awaitable[bool]]] = []
        self._sweeps: dict[_ManualAlarm, Duration] = {}
        self._raw = wall
        self._mono = mono
        self._steady = SteadyWall()

    @property
    def set_backs(self) -> int:
        """See `Clock.set_backs`."""
        return self._steady.set_backs

    def now(self) -> Now:
        """See `Clock.now`."""
        return Now(self._steady.read(self._raw, self._mono), self._mono)

    def call_at(self, at: Now, ring: Callable[[], object]) -> _ManualAlarm:
        """See `Clock.call_at`."""
        alarm = _ManualAlarm(self, at, ring)
        self.alarms[alarm] = None
        if self._is_due(alarm):
            asyncio.get_running_loop().call_soon(self._ring_due)
        return alarm

    async def sleep_between_sweeps(self, interval: Duration) -> None:
        """See `Clock.sleep_between_sweeps`."""
        awake = asyncio.Event()
        alarm = self.call_at(after(self.now(), interval), awake.set)
        self._sweeps[alarm] = interval
        try:
            await awake.wait()
        finally:
            del self._sweeps[alarm]
            alarm.cancel()

    def set_wall(self, by: int) -> None:
        """Moves the wall clock forward, or back if negative, by this many nanoseconds."""
        self._raw += by
        self._ring_due()

    def stand_still(self, by: Duration) -> None:
        """Time passes at once, as for a process that was stopped: no alarm rings on the way."""
        self._pass(by)
        self._ring_due()

    async def advance(
        self,
        by: Duration = 0,
        *,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        pause: Callable[[], Awaitable[None]] = settle,
        omits_sweeps: bool = False,
    ) -> None:
        """Lets time pass, stopping at each alarm on the way until everything has come to rest.

        Args:
            by: Nanoseconds, to which the rest is added.
            hours: Hours.
            minutes: Minutes.
            seconds: Seconds.
            pause: Awaited at each stop; it must `settle`.
            omits_sweeps: Whether only the last sweep before another alarm or the end runs.
        """
        by += round((hours * 3600 + minutes * 60 + seconds) * SECOND)
        end = self._mono + by
        await settle()
        settles = await self._await_rest()
        while True:
            if omits_sweeps:
                self._postpone_sweeps(end)
            step = min(max(0, end - self._mono), self._time_to_first(self.alarms))
            self._pass(step)
            self._ring_due()
            await pause()
            settles = settles and await self._await_rest()
            if self._mono >= end:
                return

    async def _await_rest(self) -> bool:
        """Waits until no check reports work; returns False if it gave up."""
        if not self.busy_checks:
            return True
        loop = asyncio.get_running_loop()
        until = loop.time() + BUSY_MAX_S
        while any([await is_busy() for is_busy in tuple(self.busy_checks)]):
            if loop.time() >= until:
                log.warning("the scheduler is still busy after %g s; time moves on", BUSY_MAX_S)
                return False
            await settle()
        return True

    def _postpone_sweeps(self, end: Instant) -> None:
        """Moves each by whole intervals, so that it keeps its phase."""
        until = min(end, self._mono + self._time_to_first(self.alarms.keys() - self._sweeps))
        for alarm, interval in self._sweeps.items():
            omitted = max(0, (until - 1 - alarm.at.mono) // interval)
            alarm.at = after(alarm.at, omitted * interval)

    def _time_to_first(self, alarms: Iterable[_ManualAlarm]) -> Duration:
        """Time until the next alarm; not less than 1 ns. Half speed may make it an early look."""
        now = self.now()
        left = [min(a.at.mono - now.mono, a.at.wall - now.wall) for a in alarms]
        return max(1, min(left, default=1 << 62))

    def _pass(self, by: Duration) -> None:
        self._mono += by
        self._raw += by

    def _is_due(self, alarm: _ManualAlarm) -> bool:
        now = self.now()
        return alarm.at.mono <= now.mono or alarm.at.wall <= now.wall

    def _ring_due(self) -> None:
        for alarm in [alarm for alarm in self.alarms if self._is_due(alarm)]:
            if alarm in self.alarms:
                del self.alarms[alarm]
                alarm.ring()
