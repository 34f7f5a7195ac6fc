"""What shell scripts pass to the command by accident, and what they read from it."""

import os
import subprocess
import sys

import pytest

from cronoq_server._proto import workers_pb2
from tests.cli.test_cli import Terminal, stdin_of, terminal  # noqa: F401


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("cancel --yes --key k --key --dry-run", "--key has no value"),
        ("cancel --yes --key k --token --dry-run", "--token has no value"),
        ("cancel --yes --key k --key --json --dry-run", "--key has no value"),
        ("submit a --key --profile=test 1", "--key has no value"),
        ("attention --pool --check", "--pool has no value"),
        ("attention --check --pool a --pool b", "--pool takes one value"),
        ("erase --yes --tag a=1 --tag a=2", "--tag a takes one value"),
        ("get key:M\udcfcller", "is not valid text"),
        ("submit -", "key: must be a string"),
    ],
)
async def test_a_slip_changes_nothing(terminal: Terminal, monkeypatch, line, error):  # noqa: F811
    """Such as an empty variable without quotes, or a key from a Latin-1 file."""
    monkeypatch.setattr(sys, "stdin", stdin_of('{"kind": "a", "key": 0}'))
    await terminal.edge.submit(key="k", tags={"a": "2"})
    await terminal.type(*line.split())
    assert (terminal.code, error in terminal.errors) == (2, True)
    assert (await terminal.ask("list"))["status"] == "ready"


async def test_a_later_option_overrides_with_a_warning(terminal: Terminal):  # noqa: F811
    """Wrappers pass defaults first. After `=` or `--`, a value may look like an option."""
    await terminal.type("submit", "--key", "k", "--key=--wait", "--", "--key", "--raw")
    assert "only the last" in terminal.errors
    assert (await terminal.ask("list"))["key"] == "--wait"


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--text other --text=pool", "--text takes one value"),
        ("--tag a=1 --tag b=3 --tag a=2", "--tag a takes one value"),
        ("--text --pool", "--pool is read as the value of --text"),
    ],
)
async def test_a_change_that_may_be_meant_only_warns(terminal: Terminal, options, warning):  # noqa: F811
    """Scripts override a wrapper's filter, and search for the text of an option."""
    await terminal.edge.submit(key="--pool", tags={"a": "2", "b": "3"})
    await terminal.type("cancel", "--yes", *options.split())
    assert (terminal.code, warning in terminal.errors) == (0, True)
    assert (await terminal.ask("get", "key:--pool"))["status"] == "cancelled"


async def test_a_later_file_overrides(terminal: Terminal, monkeypatch):  # noqa: F811
    """The wrapper's default need not exist."""
    monkeypatch.setattr(sys, "stdin", stdin_of("1"))
    await terminal.type("submit", "a", "--file", "default.json", "--file", "-")
    assert (terminal.code, "only the last" in terminal.errors) == (0, True)


async def test_a_messagepack_output_is_not_read_as_json(terminal: Terminal):  # noqa: F811
    """The number 53 is the byte of the digit 5."""
    await terminal.type("submit", "a", "--key", "k")
    worker = await terminal.edge.worker()
    (lease,) = await worker.leases(1)
    done = {"lease": lease.lease, "output": b"5", "content_type": "application/msgpack"}
    await worker.say(reports=workers_pb2.Reports(number=1, reports=[{"complete": done}]))
    await worker.receipt(1)
    await worker.close()
    for line in ("output key:k", "submit a --key k --wait"):
        assert (await terminal.ask(*line.split()))["output"] == {"base64": "NQ=="}


def test_a_width_of_zero_does_not_hide_the_output():
    """A shell without a terminal may export it."""
    command = [sys.executable, "-m", "cronoq.cli", "get", "--help"]
    assert b"Show a task" in subprocess.check_output(command, env={**os.environ, "COLUMNS": "0"})
