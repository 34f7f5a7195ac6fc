"""The embedded scheduler under asyncio's context variables, eager tasks and cancellation."""

import asyncio
import contextvars
import traceback
from pathlib import Path

import anyio
import pytest

from cronoq_server import Pool, Scheduler, SqliteStore

USER: contextvars.ContextVar[str] = contextvars.ContextVar("user")


async def test_a_handler_does_not_inherit_the_context_of_the_previous_one() -> None:
    """A prefetched task is started by the one that frees its slot."""

    async def swap(user: str) -> str:
        return str(USER.set(user).old_value)

    USER.set("program")
    async with Scheduler(pools=[Pool("default", swap, slots=1, prefetch=4)]) as scheduler:
        tasks = await scheduler.submit_batch([("task", {})] * 60)
        assert {await scheduler.result(task) for task in tasks} == {"program"}


async def test_eager_handlers_do_not_nest() -> None:
    """Otherwise a large batch would exceed the recursion limit."""

    async def depth(_: None) -> int:
        return len(list(traceback.walk_stack(None)))

    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with Scheduler(pools=[Pool("default", depth, slots=5)]) as scheduler:
        tasks = await scheduler.submit_batch([(None, {})] * 5)
        assert len({await scheduler.result(task) for task in tasks}) == 1


async def test_cancelling_the_exit_ends_the_grace_period(tmp_path: Path) -> None:
    """The handler is interrupted, and the next scheduler gets the store and the task."""
    store = SqliteStore(tmp_path / "queue.db")
    began, ended = asyncio.Event(), asyncio.Event()

    async def block(_: str) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async def leave() -> None:
        first = Scheduler(pools=[Pool("default", block)], store=store)
        async with asyncio.timeout(None) as timeout, first:
            await first.submit("again", key="task")
            await began.wait()
            timeout.reschedule(0)

    with pytest.raises(TimeoutError):
        await leave()
    assert ended.is_set()
    async with Scheduler(pools=[Pool("default", lambda text: text)], store=store) as second:
        assert await second.result("task") == "again"


async def test_an_exit_that_is_cancelled_repeatedly_still_cleans_up() -> None:
    """AnyIO cancels every await, and the program may end right after the exit."""
    began, ended = asyncio.Event(), asyncio.Event()

    async def block(_: None) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    with anyio.CancelScope() as scope:
        async with Scheduler(pools=[Pool("default", block)]) as scheduler:
            await scheduler.submit(None)
            await began.wait()
            scope.cancel()
    assert scope.cancelled_caught
    assert ended.is_set()
