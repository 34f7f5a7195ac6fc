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


async def test_a_stream_that_outlives_the_schedulers_loop_does_not_seem_complete() -> None:
    """`asyncio.run` closes its loop's generators, also those that another thread still reads."""
    reader = asyncio.get_running_loop()
    scheduler = Scheduler(pools=[Pool("default", lambda number: number)])
    views = scheduler.list()

    async def read_one() -> None:
        await anext(views)

    async def serve() -> None:
        async with scheduler:
            await scheduler.submit(1, delay=60)
            await scheduler.submit(2, delay=60)
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(read_one(), reader))

    await asyncio.to_thread(asyncio.run, serve())
    with pytest.raises(SchedulerError) as raised:
        await anext(views)
    assert raised.value.reason.name == "STOPPING"


async def test_the_end_of_the_schedulers_loop_does_not_cancel_another_thread() -> None:
    """`asyncio.run` cancels its loop's tasks, also those that run another thread's calls."""
    caller = asyncio.get_running_loop()
    scheduler = Scheduler(pools=[Pool("default", lambda number: number)])

    async def start_waiting(task: int) -> asyncio.Task[object]:
        return asyncio.create_task(scheduler.wait(task))

    async def serve() -> asyncio.Task[object]:
        await scheduler.__aenter__()
        starting = start_waiting(await scheduler.submit(1, delay=60))
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(starting, caller))

    waiting = await asyncio.to_thread(asyncio.run, serve())
    (error,) = await asyncio.gather(waiting, return_exceptions=True)
    assert isinstance(error, SchedulerError)
