"""Cuts a burst of feed work into slices, so that other calls run in between.

A submit needs several turns of the event loop and the store's thread. Yielding alone would put a
slice before each of those turns and keep the GIL from the thread, so a pause lasts until the
requests in progress are answered, or `PAUSE_MAX_S`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from time import perf_counter
from typing import Final

PAUSE_MAX_S = 0.004
SLICE_S = 0.00015
SLICE_MAX_S = 0.004
SHARE: Final = 0.3
"""A slice may take this fraction of the pause before it, so a busy loop does not starve feeds."""


async def slices(count: int, step: int, idle: asyncio.Event | None) -> AsyncIterator[slice]:
    """Covers `count` items, `step` at a time, and pauses whenever a slice's time is used up."""
    until = perf_counter() + SLICE_S
    for start in range(0, count, step):
        if start and (paused_at := perf_counter()) >= until:
            await asyncio.sleep(0)
            if idle is not None and not idle.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(PAUSE_MAX_S):
                        await idle.wait()
                await asyncio.sleep(0)  # the response goes out first
            now = perf_counter()
            until = now + min(max(SLICE_S, (now - paused_at) * SHARE), SLICE_MAX_S)
        yield slice(start, start + step)
