"""`Snooze` in handlers, in steps and in the testing helpers."""

import asyncio
import pickle
from datetime import timedelta

import pytest

from cronoq import Attempt, Retryable, RetryPolicy, Snooze, Step, TaskStatus
from cronoq.testing import run_handler, run_task


async def test_run_handler_shows_a_snooze_as_no_failure():
    """It also counts as the cause of another error."""

    async def handler(_: None) -> None:
        raise RuntimeError("wrapped") from Snooze(timedelta(minutes=1), "429")

    outcome = await run_handler(handler)
    assert (outcome.snooze, outcome.retry_after_s, outcome.failure) == ("429", 60, None)


@pytest.mark.parametrize(
    ("snoozes", "status"), [(1000, TaskStatus.SUCCEEDED), (1001, TaskStatus.DEAD_LETTERED)]
)
async def test_run_task_follows_snoozes_within_their_bound(snoozes, status):
    """Neither the task's one attempt nor the step's one try is used."""

    async def handler(_: None, attempt: Attempt) -> None:
        async def call() -> None:
            if attempt.number <= snoozes:
                raise Snooze(5)

        await attempt.step(Step("call", retry=RetryPolicy(max_attempts=1)), call)

    run = await run_task(handler, max_attempts=1)
    assert (run.status, run.snoozes) == (status, [5] * snoozes)


async def test_a_snooze_hides_no_failure_of_another_step():
    """WP-94: the failure comes second, and still decides."""

    async def handler(_: None, attempt: Attempt) -> None:
        begun, snoozed = asyncio.Event(), asyncio.Event()

        async def snooze() -> None:
            await begun.wait()
            snoozed.set()
            raise Snooze(5)

        async def fail() -> None:
            begun.set()
            await snoozed.wait()
            raise ValueError("broken")

        await asyncio.gather(attempt.step("a", snooze), attempt.step("b", fail))

    outcome = await run_handler(handler)
    assert (outcome.snooze, outcome.failure) == (None, "ValueError: broken")


@pytest.mark.parametrize("are_steps", [False, True])
async def test_the_longest_of_several_snoozes_counts(are_steps):
    """WP-94: the next attempt repeats all the calls, and none may come early."""
    snoozes = [Snooze(1, "a"), Snooze(60, "b"), Snooze(2, "c")]
    begun = asyncio.Barrier(len(snoozes))

    async def call(snooze: Snooze) -> None:
        await begun.wait()
        raise snooze

    async def handler(_: None, attempt: Attempt) -> None:
        if not are_steps:
            raise ExceptionGroup("calls", snoozes)
        await asyncio.gather(*(attempt.step(one.message, call, one) for one in snoozes))

    outcome = await run_handler(handler)
    assert (outcome.snooze, outcome.retry_after_s) == ("b", 60)


@pytest.mark.parametrize("are_steps", [False, True])
@pytest.mark.parametrize("first", [OSError("down"), Retryable("down", retry_after=1)])
@pytest.mark.parametrize("longest", [Snooze(60), Retryable("429", retry_after=60)])
async def test_a_failure_waits_for_the_longest_delay_beside_it(first, longest, are_steps):
    """WP-17: the attempt counts, but repeats no call early."""
    errors = [first, longest, Snooze(2), first]
    begun = asyncio.Barrier(len(errors))

    async def call(index: int) -> None:
        await begun.wait()
        raise errors[index]

    async def handler(_: None, attempt: Attempt) -> None:
        if not are_steps:
            raise ExceptionGroup("calls", errors)
        await asyncio.gather(*(attempt.step(str(n), call, n) for n in range(len(errors))))

    outcome = await run_handler(handler)
    assert (outcome.snooze, outcome.retry_after_s) == (None, 60)


def test_a_snooze_checks_its_delay_and_can_be_pickled():
    """A process pool hands it back to the handler."""
    with pytest.raises(ValueError, match="delay"):
        Snooze(float("nan"))
    assert Snooze(-1).retry_after_s == Retryable(retry_after=-1).retry_after_s == 0
    copy = pickle.loads(pickle.dumps(Snooze(5, "429")))
    assert (copy.retry_after_s, copy.message) == (5, "429")


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize(
    ("other", "failure"),
    [
        (Snooze(9), None),
        (ExceptionGroup("inner", [Snooze(9)]), None),
        (OSError("disk full"), "disk full"),
        (ExceptionGroup("inner", [Snooze(9), OSError("disk full")]), "disk full"),
        (Retryable("try again"), "try again"),
    ],
)
async def test_a_group_is_a_snooze_only_without_other_errors(other, failure, is_step):
    """WP-94: the error would otherwise be lost, and use no attempt."""

    async def work() -> None:
        raise ExceptionGroup("parts", [Snooze(60, "429"), other])

    async def handler(_: None, attempt: Attempt) -> None:
        await (attempt.step("work", work) if is_step else work())

    outcome = await run_handler(handler)
    if failure is None:
        assert (outcome.snooze, outcome.failure) == ("429", None)
    else:
        assert outcome.snooze is None
        assert failure in outcome.failure


@pytest.mark.parametrize("retries", [None, 1])
async def test_a_snooze_beside_an_error_keeps_its_delay_after_a_step_timeout(retries):
    """The error that names the timeout replaces the group."""

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ExceptionGroup("parts", [Snooze(60, "429"), OSError("disk full")]) from None

    async def handler(_: None, attempt: Attempt) -> None:
        await attempt.step(Step("work", timeout=0.001, retries=retries), work)

    outcome = await run_handler(handler)
    assert "exceeded its timeout" in outcome.failure
    assert outcome.retry_after_s == 60


@pytest.mark.parametrize("step", [Step("call"), Step("call", retries=5)], ids=["plain", "retried"])
async def test_a_handler_can_answer_the_error_of_a_step_with_a_snooze(step):
    """WP-94: the task's only attempt is not used, and the step runs again."""

    async def handler(_: None, attempt: Attempt) -> None:
        async def call() -> None:
            if attempt.number == 1:
                raise OSError("429")

        try:
            await attempt.step(step, call)
        except OSError as error:
            raise Snooze(5) from error

    run = await run_task(handler, max_attempts=1)
    assert (run.status, run.snoozes) == (TaskStatus.SUCCEEDED, [5])
