"""Counts tasks and slot time by tenant. Tasks without a tenant are not counted."""

from __future__ import annotations

from collections import OrderedDict

from cronoq_server.engine.model import FIRST_TERMINAL, SECOND, Duration, Instant, Status

WINDOW: Duration = 300 * SECOND
IDLE_MAX = 1000
"""Tenants without live tasks that a pool remembers."""

_COUNTS = len(Status) + 1


class TenantUsage:
    """One tenant in one pool: tasks by status, and the slot time of ended attempts."""

    __slots__ = ("_current", "_previous", "_window", "counts", "live", "used")

    def __init__(self) -> None:
        self.counts = [0] * _COUNTS
        self.live = 0
        self.used: Duration = 0
        self._window = self._current = self._previous = 0

    def charge(self, used: Duration, mono: Instant) -> None:
        """Adds an attempt that ended now."""
        window = mono // WINDOW
        if window != self._window:
            self._previous = self._current if window == self._window + 1 else 0
            self._window, self._current = window, 0
        self._current += used
        self.used += used

    def recent(self, mono: Instant) -> Duration:
        """Slot time charged in this window and the one before."""
        age = mono // WINDOW - self._window
        if age == 0:
            return self._current + self._previous
        return self._current if age == 1 else 0


class Tenants:
    """The tenants of one pool."""

    __slots__ = ("_idle", "usage")

    def __init__(self) -> None:
        self.usage: dict[str, TenantUsage] = {}
        self._idle: OrderedDict[str, None] = OrderedDict()  # a dict is slow to drop its first

    def moved(self, tenant: str, before: int, after: int) -> None:
        """Counts a transition; `before` is 0 for a task that was not live."""
        usage = self.usage.get(tenant)
        if usage is None:
            usage = self.usage[tenant] = TenantUsage()
        usage.counts[before] -= 1
        usage.counts[after] += 1
        if not before:
            if not usage.live:
                self._idle.pop(tenant, None)
            usage.live += 1
        if after >= FIRST_TERMINAL:
            usage.live -= 1
            if not usage.live:
                self._retire(tenant)

    def _retire(self, tenant: str) -> None:
        self._idle[tenant] = None
        if len(self._idle) > IDLE_MAX:
            del self.usage[self._idle.popitem(last=False)[0]]
