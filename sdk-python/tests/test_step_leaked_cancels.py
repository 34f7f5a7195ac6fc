"""A step's timeout and retries in a task that `Task.cancelling` still shows as cancelled."""

import asyncio
import contextlib

import pytest

from cronoq import Attempt, Step, StepFailedError
from cronoq.testing import run_handler


async def fail():
    """A member of a group."""
    raise OSError


async def catch_a_group():
    """The member fails while the group waits for it."""
    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())


@contextlib.asynccontextmanager
async def wrapped_group():
    """As libraries offer one."""
    async with asyncio.TaskGroup() as group:
        yield group


async def catch_a_wrapped_group():
    """The group ends inside an async generator."""
    with contextlib.suppress(ExceptionGroup):
        async with wrapped_group() as group:
            group.create_task(fail())


async def catch_a_group_behind_anext():
    """With a default, `anext` wraps the generator's step."""

    async def items():
        await catch_a_group()
        yield

    async with contextlib.aclosing(items()) as generator:
        await anext(generator, None)


async def catch_a_group_in_its_body():
    """This one leaves nothing behind."""
    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            await asyncio.Event().wait()


async def catch_a_cancellation():
    """Leaves the same mark in every version."""
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


async def hang():
    """Ends only by a timeout or cancellation."""
    await asyncio.Event().wait()


async def await_a_cancelled_future():
    """As when a library gives up a request."""
    future = asyncio.Future()
    future.cancel()
    await future


GROUPS = [
    catch_a_group,
    catch_a_wrapped_group,
    catch_a_group_behind_anext,
    catch_a_group_in_its_body,
]
PLACES = [("handler", one) for one in (*GROUPS, catch_a_cancellation)]
PLACES += [("step", one) for one in GROUPS]


@pytest.mark.parametrize(("where", "leak"), PLACES)
@pytest.mark.parametrize(
    ("end", "timeout", "error_type"),
    [(hang, 0.01, "TimeoutError"), (await_a_cancelled_future, None, "CancelledError")],
)
async def test_the_step_uses_a_try(where, leak, end, timeout, error_type):
    """The attempt goes on to its fallback."""

    async def work():
        if where == "step":
            await leak()
        await end()

    async def handler(task: Attempt):
        if where == "handler":
            await leak()
        try:
            await task.step(Step("work", retries=0, timeout=timeout), work)
        except StepFailedError as error:
            return error.error_type

    assert (await asyncio.create_task(run_handler(handler))).value() == error_type


@pytest.mark.parametrize(("where", "leak"), PLACES)
@pytest.mark.parametrize("timeout", [None, 0.01])
async def test_a_real_cancellation_is_never_taken_for_a_try(where, leak, timeout):
    """Not even if the step's timeout ends the cleanup that it has begun."""

    async def work(caller):
        if where == "step":
            await leak()
        asyncio.get_running_loop().call_soon(caller.cancel)
        try:
            await hang()
        finally:
            if timeout:
                await hang()

    async def branch(task):
        if where == "handler":
            await leak()
        await task.step(Step("work", retries=0, timeout=timeout), work, asyncio.current_task())

    async def handler(task: Attempt):
        await asyncio.create_task(branch(task))

    outcome = await run_handler(handler)
    assert "'work' was cancelled" in outcome.failure
    assert not outcome.journal


@pytest.mark.parametrize("by", ["itself", "winner"])
async def test_a_cancellation_that_is_yet_to_arrive_is_no_try(by):
    """It was requested before the step began."""

    async def handler(task: Attempt):
        async def branch():
            if by == "itself":
                asyncio.current_task().cancel()
            await task.step(Step("work", retries=0, timeout=600), hang)

        loser = asyncio.create_task(branch())
        if by == "winner":
            await asyncio.sleep(0)
            await task.step("won", str)
            loser.cancel()
        await loser

    outcome = await run_handler(handler, journal={"won": ""} if by == "winner" else {})
    assert "'work' was cancelled" in outcome.failure
