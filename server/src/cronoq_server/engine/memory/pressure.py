"""Turns readings of the process's real memory into bounds on the engine's estimate.

A process rarely returns freed memory to the system, so a high reading alone does not mean that
there is no room. What counts is the largest estimate that the present memory has held, plus the
distance to the cap.

Only a part of that is handed out. An admitted task may grow by half when it fails or is held, which
cannot be refused, and recovery needs a fifth more than the state that it rebuilds.

Example: with a cap of 500 MB, the process takes 400 MB while the estimate is 150 MB. At 80 % of the
cap there is room for 150 + 400 - 400 MB, so the limit is two thirds of that, 100 MB, and submits
are refused. Tasks end, the estimate falls to 30 MB, and the process still takes 400 MB. The limit
stays, and 70 MB of new tasks reuse what was freed. If the process grows instead, nothing was free,
and the limit is derived from the estimate of that moment.
"""

from __future__ import annotations

from typing import Final

UNBOUNDED: Final = 1 << 62

HIGH_PERCENT: Final = 80
"""Share of the cap from which the server refuses submits and evicts all that it can."""

_TRUSTED_PERCENT: Final = 90
"""Beyond this share of the cap any growth counts, even if the process has been as large before."""

_TOLERANCE_PERCENT: Final = 2
"""Below `HIGH_PERCENT`, growth by this share of the cap does not show that nothing is free: a
thread's stack or a large buffer needs new pages even then."""

_FLOOR_DIVISOR: Final = 32
"""Tasks always get about this fraction of the cap, so that a process that is large for other
reasons still works."""


class Pressure:
    """What follows from the last reading.

    Attributes:
        limit: The estimate from which submits are refused.
        is_high: Whether the process has reached `HIGH_PERCENT` of its cap.
        is_exhausted: Whether it has reached the cap itself, as when others fill its cgroup.
        taken: Bytes that the process takes; 0 = unknown.
        cap: Bytes that it may take; 0 = unknown.
        expected_limit: What `limit` will be about, for the recovery before the first reading.
    """

    def __init__(self) -> None:
        self.limit = self.expected_limit = UNBOUNDED
        self.is_high = self.is_exhausted = False
        self.taken = self.cap = 0
        self._held = 0  # the estimate at the last baseline, less the memory returned since
        self._peak = 0  # the most taken at any baseline
        self._trough = 0  # the least taken since the last one, so that a swing is deducted once

    def inherit(self, earlier: Pressure) -> None:
        """Takes over what this process has held before; bounds follow from the next reading."""
        self.taken, self._peak, self._held = earlier.taken, earlier._peak, earlier._held
        self._trough = earlier._trough

    def expect(self, taken: int, cap: int) -> None:
        """Takes a reading before a recovery. It sets no baseline, since no task is loaded yet."""
        trial = Pressure()
        trial.inherit(self)
        trial.read(taken, cap, 0)
        self.expected_limit = trial.limit

    def read(self, taken: int, cap: int, estimate: int) -> None:
        """Takes a reading, and the engine's estimate at that moment."""
        if taken < self._trough:
            self._held -= self._trough - taken
            self._trough = taken
        if estimate >= self._held or taken > max(self.taken, self._growth_threshold(cap)):
            # A new baseline: none of what the process takes counts as free.
            self._held, self._trough, self._peak = estimate, taken, max(self._peak, taken)
        self.taken, self.cap = taken, cap
        self.is_high = 100 * taken >= HIGH_PERCENT * cap
        self.is_exhausted = taken >= cap
        self.limit = self.bound(HIGH_PERCENT) * 4 // 5

    def bound(self, percent: int) -> int:
        """The largest estimate that a restart could load within this share of the cap."""
        if not self.cap:
            return UNBOUNDED
        floor = self.cap // _FLOOR_DIVISOR * (10 + percent - HIGH_PERCENT) // 10
        return max(floor, (self._held + self.cap * percent // 100 - self.taken) * 5 // 6)

    def _growth_threshold(self, cap: int) -> int:
        """The size beyond which a growing process is taken to have no free memory."""
        tolerated = min(self._peak + cap * _TOLERANCE_PERCENT // 100, cap * HIGH_PERCENT // 100)
        return min(max(self._peak, tolerated), cap * _TRUSTED_PERCENT // 100)
