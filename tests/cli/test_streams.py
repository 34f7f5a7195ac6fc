"""What the command reads from and writes to its standard streams."""

import asyncio
import io
import json
import os
import select
import signal
import subprocess
import sys

import pytest

from cronoq import Attempt, Client, Worker
from cronoq.cli import _complete_short_writes
from cronoq.cli import app as cli
from cronoq.cli.inputs import payload_of
from cronoq.cli.ndjson import open_lines
from cronoq.cli.show import Output
from cronoq_server._proto import workers_pb2
from tests.cli.test_cli import Terminal, terminal  # noqa: F401
from tests.feeds.test_http import LIVE, block, running


def test_words_between_colons_are_not_emoji(capsys):
    """Keys, addresses and source positions look like emoji codes."""
    output, text = Output(as_json=False), "user:id:7 at 00:ab:11 in shop.py:100:3"
    output.say(text)
    output.error(text)
    assert capsys.readouterr() == (f"{text}\n", f"{text}\n")


async def test_a_text_result_keeps_tabs_and_returns(terminal: Terminal):  # noqa: F811
    """A task may return a TSV file."""
    task, worker = await terminal.edge.submit(), await terminal.edge.worker()
    (lease,) = await worker.leases(1)
    done = {"lease": lease.lease, "output": rb'"a\tb\r\nc"', "content_type": "application/json"}
    await worker.say(reports=workers_pb2.Reports(number=1, reports=[{"complete": done}]))
    await worker.receipt(1)
    await worker.close()
    assert await terminal.type("output", str(task)) == "a\tb\r\nc\n"


async def test_feeds_stay_json_in_a_narrow_encoding(terminal: Terminal):  # noqa: F811
    """Python's backslash escapes are not JSON's."""
    task, writer = await running(terminal.edge)
    await writer.send(block(task, LIVE, 1, ["\xe9\U0001f680"]))
    await writer.complete()
    command = [sys.executable, "-m", "cronoq.cli", "logs", "--live", "--json", str(task)]
    environment = {**os.environ, "PYTHONIOENCODING": "cp850", "CRONOQ_ENDPOINT": terminal.endpoint}
    written = await asyncio.to_thread(subprocess.check_output, command, env=environment)
    assert json.loads(written)["value"] == "\xe9\U0001f680"


def test_unbuffered_output_is_not_cut_in_silence(tmp_path):
    """A limit on file sizes stands in for a full disk."""
    export = tmp_path / "kinds.json"
    export.write_text('{"kinds": [{"pool": "p", "name": "a"}]}')
    program = (
        "import cronoq.cli, resource\n"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (10, 10)); cronoq.cli.main()"
    )
    command = [sys.executable, "-uBc", program, "kinds", "generate", "--language=go"]
    with (tmp_path / "out").open("wb") as out:
        ended = subprocess.run([*command, "--from", export], stdout=out, stderr=subprocess.PIPE)
    assert (ended.returncode, b"File too large" in ended.stderr) == (cli.WRONG, True)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
@pytest.mark.parametrize("line", ["list >/dev/full", "--version >/dev/full 2>&1"])
async def test_a_full_disk_gives_a_listed_exit_code(terminal: Terminal, line):  # noqa: F811
    """Python exits with 120 if its own last flush fails."""
    await terminal.edge.submit()
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    shell = ["sh", "-c", f'PYTHONUNBUFFERED= exec "$@" {line}', "sh", *command]
    assert await asyncio.to_thread(subprocess.call, shell) == cli.WRONG


@pytest.mark.parametrize("start", [b"", b'{"kind": "a"}\n'])
def test_an_interrupt_ends_the_wait_for_input(start, monkeypatch, capsys):
    """Lines that were only read are not reported as sent."""

    class Pipe(io.RawIOBase):
        unread = start

        def readable(self):
            return True

        def readinto(self, buffer):
            data, self.unread = self.unread, b""
            if not data:
                signal.raise_signal(signal.SIGINT)
                pytest.fail("the read went on")
            buffer[: len(data)] = data
            return len(data)

    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(Pipe())))
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert cli.run(["submit", "-"]) == cli.INTERRUPTED
    finally:
        signal.signal(signal.SIGINT, previous)
    assert "were sent" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "line", ["output {}", "output --json {}", "list", "get {}", "wait {}", "submit k"]
)
async def test_a_reader_may_stop_early(terminal: Terminal, line):  # noqa: F811
    """As `head` does; that is no failure of the task or the command."""
    task, worker = await terminal.edge.submit(), await terminal.edge.worker()
    (lease,) = await worker.leases(1)
    done = {"lease": lease.lease, "output": b"text"}
    await worker.say(reports=workers_pb2.Reports(number=1, reports=[{"complete": done}]))
    await worker.receipt(1)
    await worker.close()
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        ended = await asyncio.to_thread(
            subprocess.run, command + line.format(task).split(), stdout=pipe, stderr=subprocess.PIPE
        )
    assert (ended.returncode, b"Broken" in ended.stderr) == (0, False)


async def test_a_change_is_reported_if_its_answer_cannot_be_printed(terminal: Terminal):  # noqa: F811
    """Otherwise the exit code alone says that it has failed."""
    task = await terminal.edge.submit()
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        ended = await asyncio.to_thread(
            subprocess.run, [*command, "cancel", str(task)], stdout=pipe, stderr=subprocess.PIPE
        )
    assert (ended.returncode, b"had accepted a change" in ended.stderr) == (1, True)


async def test_a_reader_of_a_log_may_stop_early(terminal: Terminal):  # noqa: F811
    """The exit code stays that of the task."""
    worker = Worker(endpoint=terminal.endpoint)

    @worker.handler("chatty")
    async def chatty(attempt: Attempt) -> None:
        attempt.log("a line")

    async with worker, Client(terminal.endpoint) as client:
        await (task := await client.submit("chatty")).wait()
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        line = [*command, "logs", str(task.id)]
        ended = await asyncio.to_thread(subprocess.run, line, stdout=pipe, stderr=subprocess.PIPE)
    assert (ended.returncode, ended.stderr) == (0, b"")


@pytest.mark.parametrize("is_ndjson", [False, True])
async def test_a_pause_in_a_non_blocking_pipe_is_not_its_end(monkeypatch, is_ndjson):
    """Another process that shares the pipe may have set that mode."""
    read, write = os.pipe()
    os.set_blocking(read, False)
    with os.fdopen(read, encoding="utf-8") as source, os.fdopen(write, "wb", buffering=0) as sink:

        def resume(*_):
            sink.write(b"two\n")
            sink.close()

        sink.write(b"one\n")
        monkeypatch.setattr(sys, "stdin", source)
        monkeypatch.setattr(select, "select", resume)
        if is_ndjson:
            with open_lines(None, None) as lines:
                assert list(lines) == ["one\n", "two\n"]
        else:
            assert payload_of("-", None)[0] == "one\ntwo\n"


def test_a_closed_input_is_a_usage_error(monkeypatch):
    """Python has no `sys.stdin` then."""
    monkeypatch.setattr(sys, "stdin", None)
    assert cli.run(["submit", "echo", "-"]) == 2


def test_an_argument_keeps_its_bytes_in_a_latin_1_locale(monkeypatch):
    """`--raw` and `--encoding` apply to the bytes that the shell passed."""
    monkeypatch.setattr(os, "fsencode", lambda text: text.encode("latin-1"))
    assert payload_of("\xe9", None, raw=True)[0] == b"\xe9"
    assert payload_of("\xe9", None, encoding="latin-1")[0] == "\xe9"
    assert payload_of("\xe9", None)[0] == "\xe9"


@pytest.mark.parametrize("line", ["erase", "cancel", "reschedule --priority low"])
async def test_a_closed_input_confirms_nothing(terminal: Terminal, monkeypatch, line):  # noqa: F811
    """It is treated like any input that is not a terminal."""
    await terminal.type("submit", "mail", "--tenant", "acme", "--delay", "1h")
    monkeypatch.setattr(sys, "stdin", None)
    await terminal.type(*line.split(), "--tenant", "acme")
    assert (terminal.code, "pass --yes" in terminal.errors) == (2, True)


@pytest.mark.parametrize("line", ["list >&-", "submit - 2>&-"])
async def test_a_closed_output_is_discarded(terminal: Terminal, line):  # noqa: F811
    """Scripts close a stream to silence it."""
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    shell = ["sh", "-c", f'exec "$@" {line}', "sh", *command]
    await asyncio.to_thread(subprocess.check_output, shell, input=b'{"kind": "a"}')


@pytest.mark.parametrize("name", ["stdout", "stderr"])
def test_a_full_non_blocking_pipe_is_waited_for(monkeypatch, name):
    """Its reader is only slow."""
    read, write = os.pipe()
    os.set_blocking(write, False)
    text, received = "x" * 2_000_000, bytearray()
    with os.fdopen(read, "rb", buffering=0) as source:
        with os.fdopen(write, "w", encoding="utf-8") as sink, monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", io.StringIO())
            patch.setattr(sys, name, sink)
            patch.setattr(select, "select", lambda *_: received.extend(source.read(len(text))))
            _complete_short_writes()
            print(text, end="", file=getattr(sys, name), flush=True)
        assert len(received + source.read()) == len(text)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("get 99999 2>/dev/full", cli.NOT_FOUND, ""),
        ("submit k >/dev/full", cli.WRONG, "had accepted a change"),
        ("pools list --token", cli.WRONG, "--token requires an argument"),
    ],
)
async def test_a_script_learns_what_has_happened(terminal: Terminal, line, code, said):  # noqa: F811
    """Neither a full disk nor an empty variable hides it."""
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", terminal.endpoint]
    shell = ["sh", "-c", f'exec "$@" {line}', "sh", *command]
    ended = await asyncio.to_thread(subprocess.run, shell, capture_output=True, text=True)
    assert (ended.returncode, said in ended.stderr) == (code, True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_ends_a_submit_after_its_report(terminal: Terminal, number):  # noqa: F811
    """The command dies of the signal, so that a shell stops its script."""
    program = (
        "import cronoq.cli, signal; cronoq.cli.signals.GRACE_S = 60\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler); cronoq.cli.main()"
    )
    command = [sys.executable, "-c", program, "--endpoint", terminal.endpoint, "--json", "submit"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    process = await asyncio.create_subprocess_exec(*command, "-", **pipes)
    process.stdin.write(b'{"kind": "a"}\n' * 1500)
    for _ in range(1000):
        await process.stdout.readline()
    process.send_signal(number)
    said = (await process.stderr.read()).decode()
    assert "only lines 1 to 1000 were sent" in said
    assert cli.ACCEPTED in said
    process.stdin.close()
    assert await process.wait() == -number
