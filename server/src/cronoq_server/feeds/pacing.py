"""Cuts a burst of feed work into slices, so that other calls run in between.

A submit needs several turns of the event loop and the store's thread. Yielding alone would put a
slice before each of those turns and keep the GIL from the thread, so a pause lasts until the
requests in progress are answered, or `PAUSE_MAX_S`. A call that gRPC is still setting up is no
request yet; it shows as a turn of the loop that took long.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import suppress
from time import perf_counter
from typing import Final

BUSY_TURN_S = 0.0001
CALL_SETUP_S = 0.001
PAUSE_MAX_S = 0.006
SLICE_S = 0.00015
SLICE_MAX_S = 0.004
SHARE: Final = 0.3
"""A slice may take this fraction of the pause before it, so a busy loop does not starve feeds."""

_steps: Final = itertools.count()
"""Advances with all feed work, so that bursts do not take each other for calls."""


async def slices(count: int, step: int, idle: asyncio.Event | None) -> AsyncIterator[slice]:
    """Covers `count` items, `step` at a time, and pauses whenever a slice's time is used up."""
    until = perf_counter() + SLICE_S
    for start in range(0, count, step):
        if start and (paused_at := perf_counter()) >= until:
            await _pause(idle)
            now = perf_counter()
            until = now + min(max(SLICE_S, (now - paused_at) * SHARE), SLICE_MAX_S)
        next(_steps)
        yield slice(start, start + step)


async def _pause(idle: asyncio.Event | None) -> None:
    began, step = perf_counter(), next(_steps)
    await asyncio.sleep(0)
    if idle is None:
        return
    if idle.is_set() and perf_counter() - began > BUSY_TURN_S and next(_steps) == step + 1:
        await asyncio.sleep(CALL_SETUP_S)
    if not idle.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_MAX_S):
                await idle.wait()
        await asyncio.sleep(0)  # the response goes out first
