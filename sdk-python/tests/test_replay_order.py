"""A replay delivers the outcomes of concurrent steps in their recorded order."""

import asyncio
import random

import pytest

from cronoq import Attempt, Permanent, StepFailedError, Winner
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


async def test_a_timeout_does_not_hide_a_recorded_outcome():
    """It expires while the outcome waits for its turn, and leaves no cancellation behind."""

    async def handler(task: Attempt):
        async with asyncio.timeout(0):
            result = await task.step("kept", str)
        return await task.step("new", after, 3, result)

    assert (await run_handler(handler, journal={"removed": "", "kept": "x"})).value() == "x"


async def test_a_background_task_is_cancelled_after_its_recorded_steps():
    """The cancellation neither fails the attempt nor gets lost."""

    async def handler(task: Attempt):
        seen = []

        async def background():
            seen.append(await task.step("one", str))
            seen.append(await task.step("two", str))
            await after(1000, None)

        running = asyncio.create_task(background())
        await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait([running])
        return [*seen, running.cancelled(), running.cancelling()]

    journal = {"removed": "", "one": "1", "two": "2"}
    assert (await run_handler(handler, journal=journal)).value() == ["1", "2", True, 1]


async def test_a_step_that_fails_at_once_does_not_starve_a_replayed_branch():
    """Its retries wait for an effect of that branch."""
    uploads = []

    async def handler(task: Attempt):
        async def upload():
            await task.step("slow", after, 90, None)
            await task.step("upload", uploads.append, "file")

        check = task.step("check", lambda: uploads[0])
        return await asyncio.gather(upload(), task.step("fast", str), check)

    await run_handler(handler, journal={"fast": "", "slow": None})
    assert uploads == ["file"]


async def test_a_new_step_does_not_end_the_replay_of_its_siblings():
    """They would write their log lines again."""

    async def handler(task: Attempt):
        async def branch(name):
            inside = await task.step(name, lambda: task.is_replaying)
            return inside or task.is_replaying

        return await asyncio.gather(*map(branch, ["b", "a", "last", "new"]))

    journal = dict.fromkeys(["a", "b", "last"], False)
    assert (await run_handler(handler, journal=journal)).value() == [True, True, False, False]


async def test_a_replayed_branch_is_not_beside_a_wait():
    """Its steps were over when the task first came to the wait."""

    async def handler(task: Attempt):
        async def background():
            await task.step("one", str)
            await task.step("two", str)

        async def main():
            await task.step("main", str)
            await task.sleep("pause", 1)

        await asyncio.gather(background(), main())

    outcome = await run_handler(handler, journal={"main": "", "one": "", "two": ""})
    assert list(outcome.waits) == ["pause"]


async def test_each_event_loop_of_a_sync_handler_keeps_the_order():
    """It calls `asyncio.run` twice."""

    def handler(task: Attempt):
        seen = []

        async def branch(name):
            seen.append(await task.step(name, str))

        async def together(names):
            await asyncio.gather(*map(branch, names))

        asyncio.run(together("ba"))
        asyncio.run(together("dc"))
        return "".join(seen)

    assert (await run_handler(handler, journal={name: name for name in "abcd"})).value() == "abcd"


@pytest.mark.parametrize("seed", range(10))
async def test_caught_failures_arrive_in_their_recorded_order(seed):
    """None overtakes another while they are held back."""
    rng, orders, recorded = random.Random(seed), [], []

    async def work(name):
        await after(rng.randrange(1, 20), None)
        if rng.random() < 0.5:
            recorded.append(name)
            raise Permanent(name)

    async def handler(task: Attempt):
        failed = []

        async def branch(name):
            for part in (f"{name}{index}" for index in range(3)):
                try:
                    await task.step(part, work, part)
                except StepFailedError:
                    failed.append(part)

        await asyncio.gather(*map(branch, "abcdef"))
        orders.append(failed)
        await task.sleep("pause", 1)

    (await run_task(handler)).value()
    assert orders == [recorded, recorded]


@pytest.mark.parametrize("then", ["step", "wait", "failure"])
async def test_a_branch_that_the_replay_cancels_begins_nothing(then):
    """Nor does it fail or suspend the task, which it would do in every attempt."""
    effects = []

    async def handler(task: Attempt):
        async def background():
            await task.step("one", str)
            await (task.sleep("two", 1) if then == "wait" else task.step("two", effects.append, 2))

        running = asyncio.create_task(background())
        await task.step("main", str)
        running.cancel()
        await asyncio.wait([running])
        return running.cancelled()

    journal = {"one": Permanent("no") if then == "failure" else "", "main": ""}
    assert (await run_handler(handler, journal=journal)).value()
    assert not effects


async def test_no_step_begins_after_a_cancellation_that_a_recorded_wait_deferred():
    """The branch gets the wait's outcome, and goes no further."""
    seen = []

    async def handler(task: Attempt):
        async def background():
            seen.append((await task.first("race", task.sleep("pause", 1))).name)
            await task.step("new", seen.append, "effect")

        running = asyncio.create_task(background())
        await task.step("main", str)
        running.cancel()
        await asyncio.wait([running])

    journal = {"race": Winner("pause", 0, None), "removed": "", "main": ""}
    (await run_handler(handler, journal=journal)).value()
    assert seen == ["pause"]
