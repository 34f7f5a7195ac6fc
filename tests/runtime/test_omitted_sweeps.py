"""A test server's clock passes idle time without stopping for every round of pruning."""

import asyncio

from cronoq_server.engine.model import SECOND
from cronoq_server.runtime.clock import after
from cronoq_server.runtime.manual_clock import ManualClock


async def test_only_the_last_sweep_before_an_alarm_or_the_end_runs() -> None:
    """Each observer finds what it would after all of them."""
    clock = ManualClock(mono=0)
    swept: list[int] = []

    async def sweep() -> None:
        while True:
            await clock.sleep_between_sweeps(60 * SECOND)
            swept.append(clock.now().mono // SECOND)

    async with asyncio.TaskGroup() as group:
        sweeping = group.create_task(sweep())
        clock.call_at(after(clock.now(), 630 * SECOND), lambda: None)
        await clock.advance(hours=1, omits_sweeps=True)
        sweeping.cancel()
    assert swept == [600, 3540, 3600]
