"""Counts tasks and slot time by tenant. Tasks without a tenant are not counted."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

import msgspec

from cronoq_server.engine.model import FIRST_TERMINAL, SECOND, Duration, Instant, Status

WINDOW: Duration = 300 * SECOND
IDLE_MAX = 1000
"""Tenants without live tasks that a pool remembers."""

_READY = int(Status.READY)
_RUNNING = int(Status.RUNNING)
_SUCCEEDED = int(Status.SUCCEEDED)
_FAILED = (Status.FAILED, Status.DEAD_LETTERED)
_MISSED_OR_SHED = (Status.MISSED, Status.SHED)


class TenantUsage(msgspec.Struct, gc=False, eq=False):
    """One tenant in one pool: its tasks, and the slot time of ended attempts.

    Attributes:
        failed: Tasks that failed or were dead-lettered.
        used: All slot time.
        window: The number of the last window in which an attempt ended.
        current: Slot time charged in that window.
        previous: Slot time charged in the one before.
    """

    live: int = 0
    ready: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    missed_or_shed: int = 0
    used: Duration = 0
    window: int = 0
    current: Duration = 0
    previous: Duration = 0

    def recent(self, mono: Instant) -> Duration:
        """Slot time charged in this window and the one before."""
        age = mono // WINDOW - self.window
        if age == 0:
            return self.current + self.previous
        return self.current if age == 1 else 0


class Tenants:
    """The tenants of one pool."""

    __slots__ = ("_idle", "usage")

    def __init__(self) -> None:
        self.usage: dict[str, TenantUsage] = {}
        self._idle: OrderedDict[str, None] = OrderedDict()  # a dict is slow to drop its first

    def moved(self, tenants: list[str], before: int, after: int) -> None:
        """Counts one transition of a task of each tenant; `before` is 0 if it was not live."""
        if not before:
            self._arrived(tenants)
        usages = list(map(self.usage.__getitem__, tenants))
        ready = (after == _READY) - (before == _READY)
        running = (after == _RUNNING) - (before == _RUNNING)
        for usage in usages:
            usage.ready += ready
            usage.running += running
        if after >= FIRST_TERMINAL:
            succeeded, failed = after == _SUCCEEDED, after in _FAILED
            missed_or_shed = after in _MISSED_OR_SHED
            for tenant, usage in zip(tenants, usages, strict=True):
                usage.succeeded += succeeded
                usage.failed += failed
                usage.missed_or_shed += missed_or_shed
                usage.live -= 1
                if not usage.live:
                    self._idle[tenant] = None
            while len(self._idle) > IDLE_MAX:
                del self.usage[self._idle.popitem(last=False)[0]]

    def charge(self, ended: Iterable[tuple[str, Duration]], mono: Instant) -> None:
        """Adds attempts that ended now, each as its tenant and its slot time."""
        window = mono // WINDOW
        for tenant, used in ended:
            usage = self.usage[tenant]
            if usage.window != window:
                usage.previous = usage.current if window == usage.window + 1 else 0
                usage.window, usage.current = window, 0
            usage.current += used
            usage.used += used

    def forget(self, tenants: Iterable[str]) -> None:
        """Forgets those of these tenants that have no live task."""
        for tenant in tenants:
            if tenant in self._idle:
                del self._idle[tenant], self.usage[tenant]

    def _arrived(self, tenants: list[str]) -> None:
        for tenant in tenants:
            usage = self.usage.get(tenant)
            if usage is None:
                usage = self.usage[tenant] = TenantUsage()
            elif not usage.live:
                del self._idle[tenant]
            usage.live += 1
