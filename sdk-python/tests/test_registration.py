"""A registered task function runs, or a warning says why it cannot."""

import asyncio
import sys
import types
from pathlib import Path

import pytest

from cronoq import App
from cronoq.testing import TestServer, run_task


async def test_an_async_function_with_two_kinds() -> None:
    """Stacked decorators keep the old kind after a rename."""
    app = App()

    @app.task(kind="new")
    @app.task(kind="old")
    async def answer() -> int:
        return 42

    for task in app.tasks.values():
        assert (await run_task(task)).value() == 42


async def test_an_async_static_method() -> None:
    """The decorator gets the descriptor, which is no coroutine function."""

    class Tasks:
        @App().task
        @staticmethod
        async def answer() -> int:
            return 42

    assert (await run_task(Tasks.answer)).value() == 42


def test_a_function_that_is_added_before_a_worker_starts(caplog: pytest.LogCaptureFixture) -> None:
    """As by a start hook. A worker that was dropped causes no warning."""
    app = App()
    app.task(kind="early")(lambda: None)
    handlers = app.worker()._handlers  # All that a spawned child keeps.
    app.task(kind="late")(lambda: None)
    del handlers
    app.task(kind="later")(lambda: None)
    (message,) = caplog.messages
    assert "'late'" in message


async def test_running_an_empty_app(caplog: pytest.LogCaptureFixture) -> None:
    """Both calls return at once."""
    App().run_forever()
    await App().run()
    assert ["no task function" in one for one in caplog.messages] == [True, True]


def test_a_script_that_is_imported_again(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second app is harmless until another module adds a function to it."""
    app, second = App(), App()
    for name, one in (("__main__", app), ("shop", second)):
        one.task(kind="own")(lambda: None)
        module = types.ModuleType(name)
        vars(module).update(__file__="shop.py", app=one)
        monkeypatch.setitem(sys.modules, name, module)
    app.worker()
    assert not caplog.messages
    second.task(kind="extra")(lambda: None)
    app.worker()
    (message,) = caplog.messages
    assert "extra" in message
    assert "cronoq worker shop:app" in message


LATE_HANDLER = """
import sys
from cronoq import Worker

worker = Worker(endpoint=sys.argv[1])
worker.handler("early")(lambda: None)
worker.on_child_start(lambda: worker.handler("late")(lambda: None))
worker.run_forever(processes=1, until_empty=True)
"""


async def test_a_handler_that_a_child_adds(cronoq_server: TestServer, tmp_path: Path) -> None:
    """The parent does not ask the server for its kind."""
    script = tmp_path / "script.py"
    script.write_text(LATE_HANDLER)
    process = await asyncio.create_subprocess_exec(
        sys.executable, script, cronoq_server.endpoint, stderr=asyncio.subprocess.PIPE
    )
    _, errors = await process.communicate()
    assert b"added handlers for late," in errors
