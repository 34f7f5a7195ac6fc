"""What the command says when part of an installation is down or outdated."""

import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cronoq.cli.app import run
from cronoq.cli.root import CommandSession
from cronoq.cli.top import Top
from cronoq.errors import NotLeaderError, UnsupportedError
from tests.api.webhooks.receiver import reserved_port
from tests.api.webhooks.servers import pool, served
from tests.cli.test_cli import Terminal

TERMINAL = Mock(stdin=Mock(isatty=lambda: True), stdout=Mock(isatty=lambda: True))


def test_top_refuses_an_endpoint_without_showing_the_token(monkeypatch, capsys):
    """The screen would print a traceback with local variables."""
    monkeypatch.setattr("cronoq.cli.top_command.sys", TERMINAL)
    assert run(["--endpoint", "127.0.0.1:1x", "--token", "top-secret", "top"]) == 2
    assert "top-secret" not in "".join(capsys.readouterr())


def test_top_closes_its_screen_at_sigterm(monkeypatch):
    """So that the terminal is restored."""
    monkeypatch.setattr("cronoq.cli.top_command.sys", TERMINAL)
    monkeypatch.setattr(Top, "run", lambda _: signal.getsignal(signal.SIGTERM)(15, None))
    assert run(["--endpoint", "127.0.0.1:1", "top"]) == 143


def test_a_duration_is_a_number(capsys):
    """`float` also reads NaN."""
    assert run(["--endpoint", "127.0.0.1:1", "wait", "1", "--timeout", "nan"]) == 2
    assert "duration" in capsys.readouterr().err


@pytest.mark.parametrize("flags", [["--once"], []])
def test_top_once_names_missing_shards(monkeypatch, capsys, flags):
    """A partial table must not pass for the whole. Without a terminal, `--once` is implied."""
    monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: False))
    view = SimpleNamespace(pools=(), unavailable_shards=("gpu",))
    monkeypatch.setattr(CommandSession, "run", Mock(return_value=view))
    assert run(["top", *flags]) == 0
    assert "gpu" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "code", "hint"), [(NotLeaderError, 5, "store_late"), (UnsupportedError, 1, "older")]
)
def test_errors_without_a_cause_get_a_hint(monkeypatch, capsys, error, code, hint):
    """The hint follows the error and leaves the exit code alone."""
    monkeypatch.setattr(CommandSession, "run", Mock(side_effect=error("refused")))
    assert run(["servers"]) == code
    assert hint in capsys.readouterr().err.splitlines()[1]


async def test_a_pool_whose_webhook_is_down_lacks_no_worker(capsys):
    """Like a draining worker, the webhook is there but offers no slot."""
    with reserved_port() as port:
        async with served(pool(f"http://127.0.0.1:{port.getsockname()[1]}/")) as server:
            await server.reaches(await server.submit(), "retrying")
            assert "no slots" in await Terminal(server.edge, capsys).type("pools", "list")


async def test_a_pool_has_no_wait_before_its_first_start(capsys):
    """A wait of zero would make a stalled pool look healthy."""
    with reserved_port() as port:
        async with served(pool(f"http://127.0.0.1:{port.getsockname()[1]}/")) as server:
            terminal = Terminal(server.edge, capsys)
            assert (await terminal.type("pools", "list")).split().count("-") == 2
            await server.reaches(await server.submit(), "retrying")
            assert "-" not in (await terminal.type("pools", "list")).split()
