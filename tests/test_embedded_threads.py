"""Calls to the embedded scheduler from other threads."""

import asyncio

import pytest

from cronoq_server import Pool, Scheduler, SchedulerError
from cronoq_server.runtime import WatchFilter


async def test_another_thread_calls_from_its_own_event_loop() -> None:
    """Results, streams and refusals reach it, and it never touches the scheduler's loop."""
    asyncio.get_running_loop().set_debug(True)  # raises at any use from another thread

    def double(number: int) -> int:
        return 2 * number

    async def calls() -> None:
        task = await scheduler.submit(2)
        assert await scheduler.result(task) == 4
        assert [view.task_id async for view in scheduler.list()] == [task]
        events = scheduler.watch(WatchFilter(ids=(task,)))
        assert (await anext(events)).task_id == task
        await events.aclose()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(scheduler.watch()), 0.01)
        with pytest.raises(SchedulerError):
            await scheduler.get("unknown")

    async with Scheduler(pools=[Pool("default", double)]) as scheduler:
        await asyncio.to_thread(asyncio.run, calls())
