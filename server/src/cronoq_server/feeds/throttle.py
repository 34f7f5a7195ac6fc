"""Asks workers for fewer and larger blocks while small ones take too much of the event loop.

A block costs about the same with one token as with ten. A worker sends its next message only when a
receipt says that the last was read, so a late receipt makes it collect more.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from typing import Final

LOOP_SHARE = 0.04
BURST_S: Final = 1.0
"""Unused time is saved up for this long."""

INTERVAL_MAX_S = 0.15
"""Between a worker's receipts; leaves 100 ms of the 250 in which a chunk should reach a reader."""

LARGE_BLOCK_BYTES: Final = 16 * 1024
FULL_MESSAGE_BYTES: Final = 240 * 1024
BLOCK_ROOM: Final = 64
"""SDKs fill a message up to 256 KiB, and count this much around each block."""


class Budget:
    """A token bucket of event loop time, shared by all workers."""

    def __init__(self) -> None:
        self._repaid_at = -math.inf

    def spend(self, seconds: float, now: float) -> float:
        """Returns when the bucket is out of debt; that may be in the past."""
        repaid_at = max(self._repaid_at, now - BURST_S) + seconds / LOOP_SHARE
        self._repaid_at = min(repaid_at, now + INTERVAL_MAX_S)
        return self._repaid_at


class Throttle:
    """Times the receipts of one worker."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._receipt_at = self._large_at = -math.inf

    def delay(self, sizes: Sequence[int], spent_s: float, now: float) -> float:
        """How long to hold the receipt for a message with blocks of these sizes."""
        repaid_at = self._budget.spend(spent_s, now)
        if max(sizes, default=0) >= LARGE_BLOCK_BYTES:
            self._large_at = now
        is_full = sum(sizes) + BLOCK_ROOM * len(sizes) >= FULL_MESSAGE_BYTES
        if is_full or now < self._large_at + BURST_S:
            return 0  # it has a backlog, or would soon have to drop entries
        if self._receipt_at <= now:  # else an attempt's end came out of turn
            self._receipt_at = max(now, min(repaid_at, self._receipt_at + INTERVAL_MAX_S))
        return self._receipt_at - now


async def slices(count: int, step: int) -> AsyncIterator[slice]:
    """Covers `count` items, `step` at a time, and lets other calls run in between."""
    for start in range(0, count, step):
        if start:
            await asyncio.sleep(0)
        yield slice(start, start + step)
