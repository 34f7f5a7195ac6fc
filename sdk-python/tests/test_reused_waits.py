"""Waits that a handler uses again after a `first`."""

import pytest

from cronoq import Attempt
from cronoq.testing import run_task_blocking


def test_a_winning_subtask_runs_once() -> None:
    """Awaiting the winner gives its result."""
    charges: list[int] = []

    async def charge(cents: int) -> int:
        charges.append(cents)
        return len(charges)

    async def pay(cents: int, attempt: Attempt) -> int:
        payment = attempt.subtask("charge", cents, int)
        await attempt.first("race", payment, attempt.sleep("late", 60))
        return await payment

    assert run_task_blocking(pay, 7, subtasks={"charge": charge}).value() == 1
    assert charges == [7]


def test_a_winning_receive_takes_another_signal(caplog: pytest.LogCaptureFixture) -> None:
    """One approval must not count as two. The worker warns, since it may be a mistake."""

    async def approve(_: int, attempt: Attempt) -> list[int | None]:
        approval = attempt.receive("by", int)
        winner = await attempt.first("race", approval, attempt.sleep("late", 60))
        return [winner.value, await approval]

    assert run_task_blocking(approve, 0, signals=[("by", 1), ("by", 3)]).value() == [1, 3]
    assert [record.args for record in caplog.records] == [("by",)]


def test_a_restarted_timer_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    """A sleep that a loop shares looks like one deadline, but is not."""

    async def poll(rounds: int, attempt: Attempt) -> None:
        late = attempt.sleep("late", 60)
        for index in range(rounds):
            await attempt.first(f"round-{index}", late, attempt.sleep("tick", 40))

    run_task_blocking(poll, 4).value()
    assert [record.args for record in caplog.records] == [("late",)]
