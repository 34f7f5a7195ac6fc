"""`changed` and superseded subtasks under the test driver, which imitates the server."""

from __future__ import annotations

from cronoq import App, Attempt, Retryable, RetryPolicy, SubtaskFailedError, TaskStatus
from cronoq.testing import run_task

pytest_plugins = ["pytest_cronoq"]


async def test_a_tried_step_makes_a_later_change_false() -> None:
    """The step has no entry, since it failed without an outcome."""

    async def handler(task: Attempt) -> bool:
        if task.number == 1:
            await task.step("charge", int)
        return await task.changed("audit added", before="charge")

    assert (await run_task(handler, steps={"charge": ConnectionError()})).value() is False


async def test_code_that_predates_a_change_does_not_run_the_other_branch() -> None:
    """No newer worker comes, so the task fails."""

    async def handler(task: Attempt) -> None:
        if task.number == 1:
            await task.changed("audit added", before="charge")
        await task.step("charge", int)

    run = await run_task(handler)
    assert (run.status, run.steps) == (TaskStatus.FAILED, ["audit added"])
    assert "audit added" in run.message


async def test_a_scripted_subtask_can_be_superseded() -> None:
    """The starter learns by which task."""

    async def handler(task: Attempt) -> int:
        (error,) = await task.all_settled(task.subtask("part"))
        assert isinstance(error, SubtaskFailedError)
        return error.superseded_by

    superseded = SubtaskFailedError(status=TaskStatus.CANCELLED, superseded_by=9)
    assert (await run_task(handler, subtasks={"part": superseded})).value() == 9


async def test_a_new_guard_counts_for_is_last_before_its_receipt(cronoq_server):
    """Its record renews the budget, so another attempt follows."""
    app, seen = App(cronoq_server.endpoint), []

    @app.task(retry=RetryPolicy(max_attempts=2))
    async def failing(attempt: Attempt) -> None:
        if seen:
            await attempt.changed("check added", before="a")
        await attempt.step("a", str)
        seen.append(attempt.is_last)
        raise Retryable("down", retry_after=0)

    async with app.running(worker=True):
        await (await failing.submit()).wait()
    assert seen == [False, False, True]
