"""Options that cannot take effect cause one warning."""

import pytest

from cronoq import App, Attempt
from cronoq.testing import run_task
from cronoq.worker._declarations import warn_of_unstoppable


def test_a_timeout_that_cannot_stop_its_function(caplog: pytest.LogCaptureFixture) -> None:
    """Not for a function that is async, can poll its attempt, or is of another pool."""
    app = App()

    def plain() -> None: ...

    def polling(attempt: Attempt) -> None: ...

    async def coroutine() -> None: ...

    for function in (plain, polling, coroutine):
        app.task(kind=function.__name__, timeout=1)(function)
    app.task(kind="unlimited")(plain)
    app.task(kind="elsewhere", pool="other", timeout=1)(plain)
    worker = app.worker()
    warn_of_unstoppable(worker._handlers.definitions, worker.options.pool)
    (message,) = caplog.messages
    assert "functions of plain, which" in message


async def test_a_debounced_subtask(caplog: pytest.LogCaptureFixture) -> None:
    """The replay does not warn again."""

    async def handler(attempt: Attempt) -> None:
        await attempt.subtask("refresh", sequence="index", supersede="waiting")

    await run_task(handler, subtasks={"refresh": None})
    (message,) = caplog.messages
    assert "no effect on the subtask 'refresh'" in message
