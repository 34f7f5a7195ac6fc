"""Spreads a burst of feed work over time, so that other calls run in between.

A submit needs several turns of the event loop and two other threads. Yielding alone would put a
slice before each of those turns and keep the GIL from the threads, so the pauses are real sleeps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

PAUSE_S: Final = 0.001
SLICE_S: Final = 0.0004
SLICE_MAX_S: Final = 0.002
SHARE: Final = 0.3
"""On a busy loop a pause takes longer, and slices grow to keep this share of the time."""


async def slices(count: int, item_cost_s: float) -> AsyncIterator[slice]:
    """Slices that cover `count` items of an estimated cost, with a pause between two."""
    start, work_s = 0, SLICE_S
    while start < count:
        if start:
            paused_at = time.perf_counter()
            await asyncio.sleep(PAUSE_S)
            work_s = min(max(SLICE_S, (time.perf_counter() - paused_at) * SHARE), SLICE_MAX_S)
        stop = start + max(1, int(work_s / item_cost_s))
        yield slice(start, stop)
        start = stop
