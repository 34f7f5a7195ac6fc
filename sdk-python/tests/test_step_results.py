"""What a step may return, and the journal calls that `run_handler` plays."""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NoReturn, TypedDict

import pydantic
import pytest

from cronoq import Attempt, Permanent, ReceiveTimeoutError, Step, StepFailedError, Winner
from cronoq.testing import run_handler


@dataclass
class Payment:
    """A base class."""

    cents: int


@dataclass
class CardPayment(Payment):
    """Adds a field."""

    card: str


@dataclass
class Refund:
    """Cannot be told from `Payment`."""

    cents: int


class Model(pydantic.BaseModel):
    """A base class."""


class WiderModel(Model):
    """Adds a field."""

    card: str


class Opaque:
    """Has no decoder."""


async def step_returning(value, hint):
    """Runs a step; returns the outcome, what the handler got, and whether the function ran."""
    ran, got = [], []

    def function():
        ran.append(True)
        return value

    async def handler(task: Attempt):
        got.append(await task.step(Step("a", as_type=hint), function))

    return await run_handler(handler), got, bool(ran)


@pytest.mark.parametrize(
    "hint",
    [Opaque, deque[int], defaultdict[str, int], list[Opaque] | None, Payment | Refund, str | bytes],
)
async def test_a_type_that_cannot_be_decoded_is_refused_before_the_function_runs(hint):
    """Its effect could not be recorded."""
    outcome, _, ran = await step_returning(None, hint)
    assert "cannot be decoded" in outcome.failure
    assert (outcome.is_permanent, ran) == (True, False)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (b"\xff", bytes | None),
        (None, bytes | None),
        (CardPayment(1, "visa"), Payment | CardPayment),
        ([Payment(1)], list[Payment | CardPayment]),
        (1, object),
        ([{"a": 1}], Iterable[Mapping[str, int]]),
    ],
)
async def test_a_result_keeps_its_type(value, hint):
    """Also as a member of a union."""
    assert (await step_returning(value, hint))[1] == [value]


@pytest.mark.parametrize(
    ("value", "hint"),
    [({"a": [CardPayment(1, "visa")]}, dict[str, list[Payment]]), (WiderModel(card="a"), Model)],
)
async def test_a_subclass_that_would_lose_a_field_fails_the_task(value, hint):
    """The message names the field."""
    outcome, got, _ = await step_returning(value, hint)
    assert "without card" in outcome.failure
    assert (outcome.is_permanent, got) == (True, [])


class _Narrow(TypedDict):
    a: int


@pytest.mark.parametrize(
    ("value", "hint", "warnings"),
    [
        ([[{"a"}]], list[list[set[str]]], 1),
        ({1}, set[int], 0),
        ([{"a": 1, "b": 2}], list[_Narrow], 1),
        ({"a": 1}, _Narrow, 0),
    ],
)
async def test_a_result_that_changes_is_warned_of_once(value, hint, warnings, caplog):
    """A set loses its order, and a `TypedDict` its undeclared keys."""
    for _ in range(2):
        await step_returning(value, hint)
    assert len(caplog.records) == warnings


async def test_an_object_without_a_return_hint_is_warned_of_once(caplog):
    """It arrives as a dict."""

    def pay():
        return [Payment(1)]

    async def handler(task: Attempt):
        return [await task.step(name, pay) for name in "ab"]

    assert (await run_handler(handler)).value() == [[{"cents": 1}]] * 2
    (record,) = caplog.records
    assert "Payment arrives as a dict" in record.message


async def test_tries_compensations_and_a_first_are_played_attempt_by_attempt():
    """Each outcome's journal feeds the next attempt."""

    def charge() -> NoReturn:
        raise ConnectionError

    async def handler(task: Attempt):
        await task.compensate("release", "release", 7)
        try:
            await task.step(Step("charge", retries=1), charge)
        except StepFailedError as error:
            winner = await task.first("race", task.sleep("late", 5), task.receive("ok", int))
            await task.restart([error.error_type, winner.index, winner.value])

    outcome = await run_handler(handler)
    assert (outcome.failure, outcome.journal["release"].payload) == ("ConnectionError", b"7")
    outcome = await run_handler(handler, journal=outcome.journal)
    assert (outcome.first, list(outcome.waits)) == ("race", ["late", "ok"])
    won = await run_handler(handler, journal=outcome.journal | {"race": Winner("ok", 1, 3)})
    assert won.restart.payload == b'["ConnectionError",1,3]'
    timed_out = {"race": Winner("ok", 1, ReceiveTimeoutError())}
    assert "in time" in (await run_handler(handler, journal=outcome.journal | timed_out)).failure


@pytest.mark.parametrize(
    ("error", "is_last", "level"),
    [(KeyError, False, "WARNING"), (KeyError, True, "ERROR"), (Permanent, False, "ERROR")],
)
async def test_a_failure_that_ends_the_task_is_logged_as_an_error(error, is_last, level, caplog):
    """With its traceback."""

    async def handler():
        raise error

    await run_handler(handler, is_last=is_last)
    (record,) = caplog.records
    assert (record.levelname, record.exc_info[0]) == (level, error)
    assert "raise error" in caplog.text


@pytest.mark.parametrize("is_last", [False, True])
async def test_the_log_gets_the_exception_itself(is_last, caplog):
    """Even a huge one: error trackers filter by its class and attributes."""
    error = ValueError("x" * 40_000)

    async def handler():
        raise error

    await run_handler(handler, is_last=is_last)
    assert [record.exc_info[1] for record in caplog.records] == [error]


@pytest.mark.parametrize("options", [{"retries": -1}, {"timeout": 0}, {"retries": 1, "retry": 1}])
def test_wrong_step_options_are_refused(options):
    """Where they are written."""
    with pytest.raises(ValueError, match="step 'a'"):
        Step("a", **options)
