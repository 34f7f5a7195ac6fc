"""The command submits to sequences, lists them, and releases their holds."""

from __future__ import annotations

import sys

import pytest

from cronoq import Worker
from tests.api.conftest import serving
from tests.api.test_http_sequences import hold
from tests.cli.test_cli import Terminal, stdin_of


@pytest.fixture
async def me(capsys):
    """A terminal and its server."""
    async with serving() as edge:
        yield Terminal(edge, capsys)


async def test_a_debounced_task_names_its_successor(me):
    """A listing by sequence shows both; a change by sequence leaves other tasks alone."""
    options = ["--sequence", "s", "--supersede", "waiting", "--delay", "600", "--max-delay", "900"]
    old, new = [(await me.ask("submit", "job", *options))["id"] for _ in range(2)]
    other = (await me.ask("submit", "job"))["id"]
    assert (await me.ask("get", old))["superseded_by"] == new
    assert '"max_delay": 900' in await me.type("get", new, "--detail")
    assert "hold_on_failure" not in await me.type("get", other, "--detail")
    rows = (await me.type("list", "--sequence", "s")).splitlines()[1:]
    assert [row.split()[0] for row in rows] == [new, old]
    await me.type("cancel", "--sequence", "", "--yes")
    assert me.code == 2
    await me.type("cancel", "--sequence", "s", "--yes")
    assert [(await me.ask("get", one))["status"] for one in (new, other)] == ["cancelled", "ready"]
    await me.type("submit", "job", "--supersede", "all")
    assert (me.code, "supersede" in me.errors) == (2, True)


async def test_superseded_lines_do_not_fail_a_wait(me, monkeypatch):
    """Only the last of three runs."""
    worker = Worker(endpoint=me.endpoint)

    @worker.handler("job")
    async def job(_: int) -> None:
        pass

    monkeypatch.setattr(sys, "stdin", stdin_of('{"kind": "job", "payload": 0}\n' * 3))
    async with worker:
        said = await me.type("submit", "-", "--sequence", "s", "--supersede", "waiting", "--wait")
    assert (me.code, said.splitlines()[-1]) == (0, "1 succeeded, 2 superseded")


async def test_a_schedule_keeps_its_sequence(me):
    """Its occurrence has it."""
    await me.type("schedules", "put", "n", "@yearly", "job", "--sequence", "s")
    task = (await me.ask("schedules", "trigger", "n"))["task_id"]
    assert (await me.ask("get", task))["sequence"] == "s"


async def test_a_release_can_name_the_holder(me):
    """Another task's hold stays."""
    head, other = await hold(me.edge, [("", "s"), ("", "t")])
    await me.type("sequences", "release", "s", "--held-by", other)
    assert (me.code, len(await me.ask("sequences"))) == (1, 2)
    assert await me.ask("sequences", "release", "s", "--held-by", head) == {"changed": True}


async def test_a_hold_is_listed_and_released(me):
    """It takes the tenant, and only after the subcommand."""
    [head] = await hold(me.edge, [("acme", "s")])
    assert (await me.type("sequences")).split("\n")[1].split()[:4] == ["s", "default", "acme", head]
    await me.type("sequences", "release", "s")
    assert me.code == 1
    await me.type("sequences", "--pool", "other", "release", "s", "--tenant", "acme")
    assert me.code == 2
    assert await me.ask("sequences", "release", "s", "--tenant", "acme") == {"changed": True}
    assert await me.ask("sequences") == []
