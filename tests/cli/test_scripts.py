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
        ("submit a --key --pool=default", "--key has no value"),
        ("schedules put s --pool --help", "--pool has no value"),
        ("cancel --yes --text other --text=k", "--text takes one value"),
        ("submit - --file a --file b", "--file takes one value"),
        ("cancel --yes --tag a=1 --tag a=2", "two values"),
        ("erase --yes --tag a=1 --tag a=2", "two values"),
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
