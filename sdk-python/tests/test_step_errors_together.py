"""How an attempt ends when several of its concurrent steps raise."""

import asyncio

import pytest

from cronoq import (
    Attempt,
    Cancel,
    Permanent,
    Reject,
    Retryable,
    RetryPolicy,
    Snooze,
    Step,
    StepFailedError,
)
from cronoq._codec.payload import JsonCodec
from cronoq.steps._calls import _warn_of_shared_key
from cronoq.testing import HandlerOutcome, LocalHost, _prepare, run_handler, run_task


def raising(*calls: tuple[Step[None], Exception]):
    """A handler whose steps all begin, and then raise in this order."""
    turns = [asyncio.Event() for _ in range(len(calls) + 1)]

    async def call(index: int) -> None:
        if index == len(calls) - 1:
            turns[0].set()
        await turns[index].wait()
        turns[index + 1].set()
        raise calls[index][1]

    async def handler(_: None, attempt: Attempt) -> None:
        await asyncio.gather(*(attempt.step(step, call, n) for n, (step, _) in enumerate(calls)))

    return handler


@pytest.mark.parametrize("flaky", [Step("flaky"), Step("flaky", retries=3)])
@pytest.mark.parametrize("earlier", [OSError, Reject])
async def test_a_cancel_wins_over_an_earlier_failure(flaky, earlier):
    """A retry would run a task that has cancelled itself."""
    outcome = await run_handler(raising((flaky, earlier("down")), (Step("check"), Cancel("gone"))))
    assert outcome.is_cancelled


ERRORS = {
    "error": OSError,
    "delay": lambda: Retryable("429", retry_after=5),
    "permanent": Permanent,
    "cancel": Cancel,
    "reject": Reject,
    "snooze": lambda: Snooze(9),
}
# Rows and columns are in the order of `ERRORS`. The other SDKs test the same table.
ENDINGS = [
    "retry     retry:5   retry     cancel    retry     retry:9",
    "retry:5   retry:5   retry:5   cancel    retry:5   retry:9",
    "retry     retry:5   permanent cancel    reject    snooze:9",
    "cancel    cancel    cancel    cancel    cancel    cancel",
    "retry     retry:5   reject    cancel    reject    snooze:9",
    "retry:9   retry:9   snooze:9  cancel    snooze:9  snooze:9",
]


def ending_of(outcome: HandlerOutcome) -> str:
    """The outcome as a cell of `ENDINGS`."""
    delay = "" if outcome.retry_after_s is None else f":{outcome.retry_after_s:g}"
    if outcome.failure is not None:
        return "permanent" if outcome.is_permanent else f"retry{delay}"
    if outcome.snooze is not None:
        return f"snooze{delay}"
    return "cancel" if outcome.is_cancelled else "reject" if outcome.rejection is not None else "?"


@pytest.mark.parametrize("retries", [None, 3])
@pytest.mark.parametrize("first", ERRORS)
async def test_two_errors_end_the_attempt_alike_in_either_order(first, retries):
    """WP-53: no step is repeated for free, or sooner than it has asked."""
    row = ENDINGS[list(ERRORS).index(first)]
    early, late = Step("early", retries=retries), Step("late", retries=retries)
    handlers = [raising((early, ERRORS[first]()), (late, make())) for make in ERRORS.values()]
    assert [ending_of(await run_handler(handler)) for handler in handlers] == row.split()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("retries", "calls"), [(None, 1), (2, 3)])
async def test_a_rejection_neither_adds_nor_takes_tries_of_another_step(order, retries, calls):
    """Only the failure counts: against the task, or against a step with its own policy."""
    attempts = []

    async def handler(_: None, attempt: Attempt) -> None:
        attempts.append(attempt.number)
        steps = [(Step("stock"), Reject()), (Step("charge", retries=retries), OSError())]
        if len(attempts) == 3:
            steps = steps[1:]
        await raising(*steps[::order])(None, attempt)

    await run_task(handler, max_attempts=1)
    assert attempts == list(range(1, calls + 1))


def backing_off(name: str, backoff_s: float) -> Step[None]:
    """A step with a policy of its own."""
    return Step(name, retry=RetryPolicy(max_attempts=3, initial_backoff=backoff_s))


@pytest.mark.parametrize(
    ("other", "error", "delay_s"),
    [
        (backing_off("quick", 1), OSError(), 300),
        (Step("plain"), OSError(), 300),
        (backing_off("alike", 300), Retryable("429", retry_after=1), 300),
        (backing_off("alike", 300), OSError(), None),  # The server applies it, with its jitter.
    ],
)
async def test_a_step_keeps_its_backoff_beside_another_failure(other, error, delay_s):
    """WP-84: the next attempt repeats both steps."""
    outcome = await run_handler(raising((other, error), (backing_off("slow", 300), OSError())))
    assert outcome.retry_after_s == delay_s


async def test_a_delay_still_replaces_the_backoff_of_its_own_step():
    """As it does when the step fails alone."""
    asking = (backing_off("slow", 300), Retryable("429", retry_after=2))
    outcome = await run_handler(raising((Step("plain"), OSError()), asking))
    assert outcome.retry_after_s == 2


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("other", "keeps_backoff"), [("error", True), ("delay", False)])
async def test_a_delay_does_not_replace_the_backoff_of_another_step(order, other, keeps_backoff):
    """WP-17: only the report shows that the server is to wait for the longer of the two."""
    calls = [(Step("busy"), ERRORS["delay"]()), (Step("other"), ERRORS[other]())]
    host = LocalHost(JsonCodec(), {}, None, {})
    prepared, attempt, run = _prepare(raising(*calls[::order]), None, host, {}, [])
    failure = await prepared.run_async(attempt, run, is_test=True)
    assert (failure.retry_after_s, failure.keeps_backoff) == (5, keeps_backoff)


class Abort(BaseException):
    """Passes through a step, since it may be control flow."""


SIBLINGS = {"try": OSError, "snooze": lambda: Snooze(1), "reject": Reject}


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "second"])
@pytest.mark.parametrize("sibling", SIBLINGS)
@pytest.mark.parametrize("ending", ["unencodable", "undecodable", "timeout", "cancelled", "base"])
async def test_a_sibling_hides_no_other_ending_of_a_step(ending, sibling, is_first):
    """WP-53: the step runs once, as it does alone."""
    attempts = []

    async def handler(_: None, attempt: Attempt) -> None:
        attempts.append(attempt.number)
        if len(attempts) > 1:
            return
        began, charged, booked = asyncio.Event(), asyncio.Event(), asyncio.Event()
        limit = asyncio.timeout(None)

        async def hotel() -> None:
            await (charged if is_first else began).wait()
            booked.set()
            raise SIBLINGS[sibling]()

        async def charge() -> int:
            began.set()
            try:
                if not is_first:
                    await booked.wait()
                if ending == "timeout":
                    limit.reschedule(0)
                    await asyncio.Event().wait()
                if ending in ("cancelled", "base"):
                    raise Abort if ending == "base" else asyncio.CancelledError
                return object() if ending == "unencodable" else "text"
            finally:
                charged.set()

        async def limited() -> None:
            async with limit:
                await attempt.step("charge", charge)

        await asyncio.gather(attempt.step(Step("hotel", retries=3), hotel), limited())

    run = await run_task(handler, max_attempts=1)
    assert attempts == [1]
    assert run.status.name == ("FAILED" if ending.endswith("codable") else "DEAD_LETTERED")


async def test_a_base_exception_that_the_handler_catches_is_no_failure():
    """The step that it runs instead keeps its own tries."""
    tries = []

    def search() -> None:
        raise Abort

    def flaky() -> None:
        tries.append(1)
        raise OSError

    async def handler(_: None, attempt: Attempt) -> None:
        try:
            await attempt.step("search", search)
        except Abort:
            await attempt.step(Step("flaky", retries=2), flaky)

    await run_task(handler, max_attempts=1)
    assert len(tries) == 3


async def test_steps_that_share_an_error_each_use_a_try():
    """As when they await one connection."""
    tries = []

    async def handler(_: None, attempt: Attempt) -> None:
        connection = asyncio.get_running_loop().create_future()

        async def send(name: str) -> None:
            tries.append(name)
            if name == "once":
                connection.set_exception(OSError("refused"))
                await asyncio.wait([connection])
            if "once" not in tries[:-1]:
                await connection

        await asyncio.gather(
            attempt.step(Step("often", retries=3), send, "often"),
            attempt.step(Step("once", retries=0), send, "once"),
            return_exceptions=True,
        )

    await run_task(handler)
    assert tries == ["often", "once", "often"]


async def test_a_task_group_gets_the_failure_of_the_last_step_too():
    """A replay has both at once, so the first attempt must not cut the later one off."""
    hotel_has_failed, failed = asyncio.Event(), []

    async def hotel():
        hotel_has_failed.set()
        raise Permanent("sold out")

    async def flight():
        await hotel_has_failed.wait()
        for _ in range(50):
            await asyncio.sleep(0)
        raise Permanent("sold out")

    async def handler(task: Attempt):
        try:
            async with asyncio.TaskGroup() as group:
                for function in (flight, hotel):
                    group.create_task(task.step(function.__name__, function))
        except* StepFailedError as errors:
            failed.extend(error.name for error in errors.exceptions)

    await run_handler(handler)
    assert failed == ["hotel", "flight"]


async def test_work_that_outlives_its_step_gets_no_key_for_the_next():
    """A consumer that the first step has started still has that step's context."""
    go_on, consumers = asyncio.Event(), []

    async def handler(task: Attempt):
        async def consume():
            await go_on.wait()
            return task.idempotency_key()

        async def first():
            consumers.append(asyncio.create_task(consume()))

        async def second():
            go_on.set()
            await consumers[0]

        await task.step("first", first)
        await task.step("second", second)

    assert "take the key in the step" in (await run_handler(handler)).failure


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_queue_that_hands_one_key_to_concurrent_steps_is_logged(is_shared, caplog):
    """Its consumer has the context of the step that started it."""
    _warn_of_shared_key.cache_clear()

    async def handler(task: Attempt):
        jobs, consumers = asyncio.Queue(), []

        async def consume():
            while True:
                (await jobs.get()).set_result(task.idempotency_key())

        async def child():
            return task.idempotency_key()

        async def charge():
            if not is_shared:
                return [await asyncio.create_task(child()), task.idempotency_key()]
            consumers.append(consumers[0] if consumers else asyncio.create_task(consume()))
            jobs.put_nowait(key := asyncio.Future())
            return await key

        await asyncio.gather(task.step("a", charge), task.step("b", charge))
        for consumer in consumers:
            consumer.cancel()

    (await run_handler(handler)).value()
    assert ("idempotency_key" in caplog.text) == is_shared


async def test_a_step_gets_no_further_try_from_a_sibling_with_its_own_retries():
    """WP-82: the sibling fails first and then succeeds, which does not move the failure's place."""
    lasts = []

    async def handler(_: None, attempt: Attempt) -> None:
        has_begun, has_ended = asyncio.Event(), asyncio.Event()

        async def own() -> None:
            await has_begun.wait()
            has_ended.set()
            if len(lasts) == 0:
                raise OSError

        async def plain() -> None:
            has_begun.set()
            if len(lasts) < 2:
                await has_ended.wait()
            lasts.append(attempt.is_last)
            raise OSError

        await asyncio.gather(attempt.step(Step("own", retries=5), own), attempt.step("x", plain))

    await run_task(handler, max_attempts=2)
    assert lasts == [False, True]


async def test_a_step_knows_its_last_try_after_a_sibling_with_its_own_retries_has_failed():
    """WP-83: its failure counts against the task, although the sibling's does not."""
    lasts = []

    async def handler(_: None, attempt: Attempt) -> None:
        has_begun, has_failed = asyncio.Event(), asyncio.Event()

        async def own() -> None:
            await has_begun.wait()
            has_failed.set()
            raise OSError

        async def plain() -> None:
            has_begun.set()
            await has_failed.wait()
            lasts.append(attempt.is_last)
            raise OSError

        await asyncio.gather(attempt.step(Step("own", retries=5), own), attempt.step("x", plain))

    await run_task(handler, max_attempts=2)
    assert lasts == [False, True]
