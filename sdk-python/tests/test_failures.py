"""Failure codes and details: what is encoded, and what the test helpers carry."""

from __future__ import annotations

import enum
import pickle
from dataclasses import dataclass
from decimal import Decimal

import pytest

from cronoq import (
    Attempt,
    FailureInfo,
    ParentResult,
    Permanent,
    Retryable,
    Step,
    StepFailedError,
    SubtaskFailedError,
    TaskFailedError,
    TaskStatus,
)
from cronoq.testing import run_handler, run_task

DECLINED = FailureInfo("declined", b"[1]")


@dataclass
class _Price:
    amount: Decimal


def _raising(error: Exception):
    async def handler(_payload: None) -> None:
        raise error

    return handler


@pytest.mark.parametrize(
    ("details", "encoded", "note"),
    [
        (_Price(Decimal("19.90")), b'{"amount":"19.90"}', ""),
        (b"\xff", b'"/w=="', ""),
        (0, b"0", ""),
        ("x" * 4094, b'"' + b"x" * 4094 + b'"', ""),
        ("x" * 4095, b"", "4097 bytes"),
        (float("nan"), b"", "cannot be encoded"),
        ("\ud800", b"", "cannot be encoded"),
    ],
    ids=["record", "bytes", "zero", "at-limit", "too-large", "nan", "surrogate"],
)
async def test_details_are_json_or_dropped_with_a_note(details, encoded, note) -> None:
    """The failure and its code survive."""
    outcome = await run_handler(_raising(Permanent("no", code="c", details=details)))
    assert (outcome.is_permanent, outcome.failure_info) == (True, FailureInfo("c", encoded))
    assert note in outcome.failure if note else outcome.failure == "no"


async def test_a_code_is_sent_as_a_server_keeps_it() -> None:
    """An enum gives its value, and a long code is cut."""
    codes = enum.Enum("codes", {"GONE": "gone"}, type=str)
    for code, sent in ((codes.GONE, "gone"), ("\0" + "é" * 300, "\ufffd" + "é" * 255)):
        outcome = await run_handler(_raising(Retryable(code=code)))
        assert outcome.failure_info == FailureInfo(sent)


async def test_a_subclass_keeps_its_own_attributes_to_itself() -> None:
    """Programs had attributes of these names before failures had codes."""

    class Declined(Permanent):
        def __init__(self) -> None:
            self.code, self.details = 402, "card number"
            super().__init__("no")

    error = Declined()
    assert ((await run_handler(_raising(error))).failure_info, error.code) == (None, 402)


def test_errors_keep_their_failure_when_pickled() -> None:
    """Process pools pickle them."""
    errors = (
        TaskFailedError(1, "failed", "no", failure=DECLINED),
        StepFailedError("no", failure=DECLINED),
        SubtaskFailedError("no", failure=DECLINED),
    )
    for error in errors:
        copy = pickle.loads(pickle.dumps(error))
        assert (copy.code, copy.failure.details_as(tuple[int])) == ("declined", (1,))


async def test_the_helpers_carry_codes_of_steps_and_subtasks() -> None:
    """The subtask is scripted as an error and as a handler, and at last it is not caught."""
    declined = Permanent("no", code="declined", details=[1])
    seen = []

    async def order(_payload: None, attempt: Attempt) -> None:
        try:
            await attempt.step("card", _raising(declined), None)
        except StepFailedError as error:
            seen.append(error.failure)
        (settled,) = await attempt.all_settled(attempt.subtask("given"))
        seen.append(settled.failure)
        await attempt.subtask("run")

    run = await run_task(
        order,
        subtasks={"given": declined, "run": _raising(declined)},
    )
    assert (run.status, run.failure, set(seen)) == (TaskStatus.FAILED, DECLINED, {DECLINED})


async def test_run_handler_takes_codes_of_parents_and_recorded_steps() -> None:
    """The second attempt replays the first one's journal."""

    async def join(_payload: None, attempt: Attempt) -> None:
        parent = (await attempt.parent_result(7)).failure
        await attempt.step("card", _raising(Permanent(code=parent.code, details=[1])), None)

    outputs = {7: ParentResult(TaskStatus.FAILED, failure=DECLINED)}
    first = await run_handler(join, outputs=outputs)
    second = await run_handler(join, outputs=outputs, journal=first.journal)
    assert first.failure_info == second.failure_info == DECLINED


@pytest.mark.parametrize("base", [Permanent, Retryable])
async def test_a_dataclass_error_is_reported_with_its_text(base) -> None:
    """Its constructor does not call that of its base, which takes the message."""

    @dataclass
    class SoldOut(base):
        item: str

        def __str__(self) -> str:
            return f"no {self.item} left"

    fail = _raising(SoldOut("lamp"))

    async def in_step(attempt: Attempt) -> None:
        await attempt.step(Step("reserve", retries=0), fail, None)

    for handler in (fail, in_step):
        assert (await run_task(handler)).message == "no lamp left"
