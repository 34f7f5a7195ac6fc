"""The command's answers are complete, accurate, and safe to print."""

from __future__ import annotations

import json
import sys

import pytest

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.cli import main as server_main
from tests.api.conftest import serving
from tests.api.test_listings import CALLS, use_values
from tests.api.web import browsing
from tests.cli.test_cli import Terminal, stdin_of, terminal  # noqa: F401
from tests.feeds.test_http import LIVE, block, running

DISGUISED = "invoice\u202efdp.exe"


async def test_only_signals_that_no_wait_took_are_unread(terminal: Terminal):  # noqa: F811
    """In `get --detail`."""
    edge = terminal.edge
    task = await edge.submit()
    for name in ("taken", "spare"):
        await edge.tasks.Signal(tasks_pb2.SignalRequest(task=task_pb2.TaskRef(id=task), name=name))
    worker = await edge.worker(protocol_version=5)
    (lease,) = await worker.leases(1)
    suspend = {"lease": lease.lease, "waits": [{"name": "w", "signal": "taken"}]}
    await worker.say(reports=workers_pb2.Reports(number=1, reports=[{"suspend": suspend}]))
    await worker.leases(1)
    rows = [
        line.split() for line in (await terminal.type("get", str(task), "--detail")).split("\n")
    ]
    states = {row[1]: row[2] for row in rows if row[:1] == ["signal"]}
    assert states == {"taken": "done", "spare": "unread"}
    await worker.close()


@pytest.mark.parametrize("text", ['[{"kind": "a"}]', '[\n  {"kind": "a"}\n]'])
async def test_an_array_of_tasks_gets_a_hint(terminal: Terminal, monkeypatch, text):  # noqa: F811
    """Compact or indented."""
    monkeypatch.setattr(sys, "stdin", stdin_of(text))
    await terminal.type("submit", "-")
    assert terminal.code == 2
    assert "'.[]'" in terminal.errors


async def test_characters_that_reorder_text_are_escaped(terminal: Terminal):  # noqa: F811
    """In tables, errors and feeds; JSON keeps its value."""
    edge = terminal.edge
    live, writer = await running(edge)
    await writer.send(block(live, LIVE, 1, [DISGUISED]))
    await writer.complete()
    task = str(await edge.submit(key=DISGUISED, payload=DISGUISED.encode()))
    for words in (
        ["list"],
        ["get", task, "--detail"],
        ["get", task, "--json"],
        ["logs", "--live", str(live)],
    ):
        out = await terminal.type(*words)
        assert "\u202e" not in out
        assert "invoice\\u202efdp.exe" in out
    assert json.loads(await terminal.type("get", task, "--json"))["key"] == DISGUISED
    async with browsing(edge) as web:
        assert "\\u202e" in (await web.get(f"/v1/tasks/{live}/live?format=text")).text


async def test_resources_say_what_is_left_out_and_are_searched(capsys):
    """A capped list must not pass for the whole."""
    async with serving(f"[limits]\nmax_list = 2\n{CALLS}") as edge:
        shell = Terminal(edge, capsys)
        await use_values(edge, ["a", "b", "c", "rare"])
        assert "calls:rare" not in await shell.type("resources", "list")
        assert "2 less busy values" in shell.errors
        assert "calls:rare" in await shell.type("resources", "list", "RAR")


def test_the_server_names_its_systems_on_windows(monkeypatch, capsys):
    """Instead of a traceback from its signal handlers."""
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setenv("PYTHON_COLORS", "0")
        assert server_main(["--store", "memory"]) == 2
    assert "Linux and macOS" in capsys.readouterr().err
