"""A failure's code and details leave a child process, and the command shows them."""

from __future__ import annotations

import asyncio
import sys

import pytest

from cronoq import Permanent, TaskFailedError
from cronoq_server import Pool, Scheduler
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal

APP = """
from cronoq import App, Attempt, Permanent

app = App()

def decline() -> None:
    raise Permanent("no", code="declined", details={"id": 1790123456789012480})

@app.task(kind="pay")
def pay(attempt: Attempt) -> None:
    attempt.step_blocking("card", decline)
"""
FAILURE = {"code": "declined", "details": {"id": 1790123456789012480}}


async def test_commands_show_the_code_of_a_step_in_a_child_process(tmp_path, capsys):
    """As text and as JSON."""
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    async with serving("") as edge:
        me = Terminal(edge, capsys)
        command = ("--endpoint", me.endpoint, "worker", "shop:app", "--processes", "1")
        worker = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "cronoq.cli", *command, cwd=tmp_path
        )
        try:
            for words in (
                ("submit", "pay", "--key", "k", "--wait"),
                ("wait", "key:k"),
                ("get", "key:k"),
            ):
                shown = await me.type(*words) + me.errors
                assert "declined" in shown
                assert '{"id": 1790123456789012480}' in shown
                assert (await me.ask(*words))["failure"] == FAILURE
        finally:
            worker.terminate()
            await worker.wait()


async def test_the_embedded_scheduler_raises_the_code():
    """Its error is the client's."""

    async def pay(_payload: str) -> None:
        raise Permanent("no", **FAILURE)

    async with Scheduler(pools=[Pool("default", pay)]) as scheduler:
        task = await scheduler.submit("pay")
        assert (await scheduler.wait(task)).failure.details == FAILURE["details"]
        with pytest.raises(TaskFailedError) as raised:
            await scheduler.result(task)
    assert {"code": raised.value.code, "details": raised.value.failure.details} == FAILURE
