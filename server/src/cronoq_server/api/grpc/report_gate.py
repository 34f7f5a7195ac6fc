"""Delays the reading of workers' large reports while memory is short.

A worker's stream always has a read pending, for heartbeats, and gRPC fills a read with a message of
any size. So a worker announces a large one first, and flow control holds it back until it is read.

Rules a change must keep:

1. Reports are admitted in the order of their announcements, and never refused.
2. They wait only for admitted reports. Those wait for the store, and for their senders for at most
   `ARRIVAL_S`.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cronoq_server.api.budget import BODY_COPIES, Budget

ARRIVAL_S: Final = 10.0
"""How long a report counts while it arrives: well below the default lease TTL, since the heartbeats
of waiting workers are behind their reports."""


class ReportGate:
    """Admits reports up to `share_bytes`, and beyond that while there is memory for all of them.

    Attributes:
        announce_above_bytes: The size above which workers announce a message.
        used_bytes: Admitted, and not yet passed on to the engine.
    """

    def __init__(self, budget: Budget, share_bytes: int, announce_above_bytes: int) -> None:
        self.announce_above_bytes = announce_above_bytes
        self.used_bytes = 0
        self._budget = budget
        self._share_bytes = share_bytes
        self._line = asyncio.Lock()
        self._released = asyncio.Event()

    async def admit(self, size: int) -> Admission:
        """Waits until a report of this size may be read."""
        async with self._line:
            while not self._fits(size):
                self._released.clear()
                await self._released.wait()
            return Admission(self, size)

    def adjust(self, growth: int) -> None:
        """Changes the admitted bytes."""
        self.used_bytes += growth
        if growth < 0:
            self._released.set()

    def _fits(self, size: int) -> bool:
        used = self.used_bytes
        return used <= self._share_bytes or self._budget.has_room((used + size) * BODY_COPIES)


class Admission:
    """One report's part of a gate, until `release`."""

    def __init__(self, gate: ReportGate, size: int) -> None:
        self._gate = gate
        self._size = size
        self._counted = 0
        self._count(size)
        self._expiry = asyncio.get_running_loop().call_later(ARRIVAL_S, self.release)

    def arrived(self) -> None:
        """Counts the report for however long the store keeps it waiting."""
        self._expiry.cancel()
        self._count(self._size)

    def release(self) -> None:
        """Stops counting the report."""
        self._expiry.cancel()
        self._count(0)

    def _count(self, size: int) -> None:
        self._gate.adjust(size - self._counted)
        self._counted = size
