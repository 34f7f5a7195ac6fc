"""A replay delivers the outcomes of concurrent steps in their recorded order."""

import asyncio
import random

import pytest

from cronoq import Attempt, Permanent, StepFailedError
from cronoq.testing import run_handler, run_task


async def after(turns, value):
    """Returns or raises the value after so many turns of the loop."""
    for _ in range(turns):
        await asyncio.sleep(0)
    if isinstance(value, Exception):
        raise value
    return value


async def test_results_that_are_numbered_as_they_arrive_are_each_used_once():
    """The task is replayed between the two mails."""
    mailed = []

    async def handler(task: Attempt):
        steps = [task.step("slow", after, 90, "slow"), task.step("fast", after, 0, "fast")]
        arrived = [await each for each in asyncio.as_completed(map(asyncio.create_task, steps))]
        for index, result in enumerate(arrived):
            await task.step(f"mail-{index}", mailed.append, result)
            await task.sleep(f"pause-{index}", 1)

    (await run_task(handler)).value()
    assert mailed == ["fast", "slow"]


@pytest.mark.parametrize("seed", range(10))
async def test_branches_interleave_alike_in_every_attempt(seed):
    """Each has several steps, and a semaphore starts some of them late."""
    rng, orders = random.Random(seed), []

    async def handler(task: Attempt):
        order, limit = [], asyncio.Semaphore(3)

        async def branch(name):
            async with limit:
                for part in (f"{name}{index}" for index in range(3)):
                    result = await task.step(part, after, rng.randrange(1, 60), part)
                    order.append(result)

        await asyncio.gather(*map(branch, "abcdef"))
        orders.append(order)
        await task.sleep("pause", 1)

    (await run_task(handler)).value()
    first, replayed = orders
    assert replayed == first != sorted(first)


async def test_the_first_failure_is_the_same_in_every_attempt():
    """So is the fallback that depends on it."""
    seen = []

    async def handler(task: Attempt):
        turns = {"a": 90, "b": 60, "c": 5, "d": 30}
        try:
            await asyncio.gather(*(task.step(n, after, turns[n], Permanent(n)) for n in turns))
        except StepFailedError as error:
            seen.append(error.message)
        await task.sleep("pause", 1)

    (await run_task(handler)).value()
    assert seen == ["c", "c"]


async def test_a_removed_step_holds_up_no_other():
    """A failure waits for the outcomes behind the gap, so its task group cancels none of them."""

    async def handler(task: Attempt):
        seen = []

        async def branch(name):
            seen.append(await task.step(name, str))

        try:
            async with asyncio.TaskGroup() as group:
                for name in ("late", "early", "bad"):
                    group.create_task(branch(name))
        except* StepFailedError:
            seen.append("failed")
        return seen

    journal = {"bad": Permanent("no"), "removed": "", "early": "early", "late": "late"}
    assert (await run_handler(handler, journal=journal)).value() == ["early", "late", "failed"]
