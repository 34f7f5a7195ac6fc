"""What the command `cronoq` does against a real server, for people and for programs."""

from __future__ import annotations

import asyncio
import io
import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cronoq.cli import app as cli
from cronoq.cli.inputs import payload_of
from cronoq.cli.show import Output, plain
from cronoq_server._proto import kinds_pb2
from tests.api.conftest import Edge, serving

RESOURCES = """
[[resources]]
name = "gpu"
permits = 3
"""


def stdin_of(text: str, *, pipe: bool = False) -> io.TextIOWrapper:
    """Standard input as a redirected file or a pipe gives it."""

    class Source(io.BytesIO):
        def seekable(self) -> bool:
            return not pipe

    return io.TextIOWrapper(io.BufferedReader(Source(text.encode())))


class Terminal:
    """A server, and a person who types.

    Attributes:
        edge: The server.
        code: Exit code of the last command.
        errors: What it wrote to standard error.
    """

    def __init__(self, edge: Edge, capsys: pytest.CaptureFixture[str]) -> None:
        self.edge = edge
        self.code = 0
        self.errors = ""
        self._capsys = capsys

    @property
    def endpoint(self) -> str:
        """Where the server is."""
        return str(self.edge.server.address)

    async def type(self, *words: str) -> str:
        """Runs a command and returns what it printed."""
        arguments = ["--endpoint", self.endpoint, *words]
        self._capsys.readouterr()
        self.code = await asyncio.to_thread(cli.run, arguments)
        out, self.errors = self._capsys.readouterr()
        return out

    async def ask(self, *words: str) -> Any:
        """Runs a command for a program and returns the one value that it printed."""
        return json.loads(await self.type(*words, "--json"))

    async def finish(self, *outputs: bytes, pool: str = "default") -> None:
        """Runs as many tasks as there are outputs."""
        worker = await self.edge.worker(pool=pool, slots=len(outputs))
        leases = await worker.leases(len(outputs))
        for number, (lease, output) in enumerate(zip(leases, outputs, strict=True), 1):
            await worker.complete(number, lease, output=output)
        await worker.receipt(len(outputs))
        await worker.close()


@pytest.fixture
async def terminal(capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Terminal]:
    """A terminal beside a server."""
    async with AsyncExitStack() as stack:
        edge = await stack.enter_async_context(serving(RESOURCES))
        yield Terminal(edge, capsys)


async def test_a_hidden_payload_is_not_shown_as_an_empty_text(capsys) -> None:
    """The same line shows the payload to a credential that may read it."""
    tokens = """
        [[auth.tokens]]
        token = "token-of-the-client"
        role = "client"
        [[auth.tokens]]
        token = "token-of-the-viewer"
        role = "viewer"
        hide_contents = true
    """
    async with serving(tokens) as edge:
        me = Terminal(edge, capsys)
        client, viewer = ("--token", "token-of-the-client"), ("--token", "token-of-the-viewer")
        made = await me.ask(*client, "submit", "greet", '"Ann"')
        assert 'payload  "Ann"' in await me.type(*client, "get", made["id"], "--detail")
        hidden = await me.type(*viewer, "get", made["id"], "--detail")
        assert "payload  empty, or hidden" in hidden


async def test_a_task_is_submitted_looked_at_and_waited_for(terminal: Terminal) -> None:
    """What was said on the command line is what the server has."""
    made = await terminal.ask(
        "submit", "greet", '{"who": "Ann"}', "--key", "k", "--tag", "a=b", "--priority", "high",
        "--resource", "gpu=2", "--label", "zone=x", "--attempts", "7", "--timeout", "2.5",
    )  # fmt: skip
    assert isinstance(made["id"], str)
    assert (await terminal.ask("submit", "greet", "--key", "k"))["duplicate"] is True
    known = await terminal.ask("get", "key:k", "--detail")
    assert known["task"]["id"] == made["id"]
    spec = known["spec"]
    assert (spec["payload"], spec["priority"], spec["tags"]) == ({"who": "Ann"}, "high", {"a": "b"})
    assert (spec["resources"], spec["timeout"]) == ({"gpu": 2}, 2.5)
    assert spec["retry"]["max_attempts"] == 7
    text = await terminal.type("get", made["id"])
    assert "waits for" in text
    assert "zone" in text


async def test_waiting_and_outputs_tell_success_from_failure(terminal: Terminal) -> None:
    """By exit code, so that a script can go on or not."""
    first = (await terminal.ask("submit", "x"))["id"]
    await terminal.type("wait", first, "--timeout", "0.05")
    assert terminal.code == cli.UNAVAILABLE
    await terminal.type("output", first)
    assert (terminal.code, "has not ended" in terminal.errors) == (cli.FAILED, True)
    await terminal.finish(b'{"n": 1}')
    assert (await terminal.type("wait", first)).strip() == "succeeded"
    assert terminal.code == 0
    assert (await terminal.ask("output", first))["output"] == {"n": 1}
    second = (await terminal.ask("submit", "x"))["id"]
    assert "is cancelled" in await terminal.type("cancel", second)
    assert "cancelled" in await terminal.type("wait", second)
    assert terminal.code == cli.FAILED


async def test_many_tasks_come_as_lines(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One object per line; what is refused is said, and the others go in."""
    lines = [
        {"kind": "a", "key": "1", "payload": {"n": 1}, "priority": "low"},
        {"kind": "b", "pool": "nowhere"},
        {"kind": "c", "deps": ["key:1"], "retry": {"max_attempts": 2}},
    ]
    text = "\n".join(json.dumps(line) for line in lines) + "\n\n"
    monkeypatch.setattr(sys, "stdin", stdin_of(text))
    said = await terminal.type("submit", "-")
    assert said.strip() == "2 submitted, 1 refused"
    assert terminal.code == cli.FAILED
    assert "nowhere" in terminal.errors
    monkeypatch.setattr(sys, "stdin", stdin_of('{"kind": "a"}\n{"kind": 7, "no": 1}\n'))
    await terminal.type("submit", "-")
    assert terminal.code == cli.WRONG
    assert "line 2" in terminal.errors


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252"])
async def test_files_are_decoded_or_refused(
    terminal: Terminal, tmp_path: Path, encoding: str
) -> None:
    """Unicode encodings are detected; others must be named."""
    file = tmp_path / "input"
    for key, text, words in (
        ("text", "Grüße €", ["x", "--key", "text"]),
        ("json", '"Grüße €"\r\n', ["x", "--key", "json"]),
        ("line", '\r\n{"key": "line", "payload": "Grüße €"}\r\n', ["-"]),
    ):
        file.write_bytes(text.encode(encoding))
        await terminal.type("submit", *words, "--file", str(file))
        if encoding == "cp1252":
            assert (terminal.code, "--encoding" in terminal.errors) == (cli.WRONG, True)
            await terminal.type("submit", *words, "--file", str(file), "--encoding", encoding)
        assert (await terminal.ask("get", f"key:{key}", "--detail"))["spec"]["payload"] == "Grüße €"


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (".\0./invoice.pdf\0", "utf-8"),
        (".\0./März\0", "utf-8"),
        ("1\x002\x003\x0010\x00", "utf-8"),
        ("Wait…", "utf-16-be"),
        ("Hi 你好", "utf-16-le"),
        ('"你你你你你你"', "utf-16-le"),
        ("plain", "utf-16-le"),
        ("to Київ", "utf-16-le"),
    ],
)
def test_nul_separated_text_is_told_from_utf_16(tmp_path: Path, text: str, encoding: str) -> None:
    """Both have a NUL as their second byte."""
    (file := tmp_path / "input").write_bytes(text.encode(encoding))
    assert payload_of(None, file) in ((text, ""), (text.encode(), "application/json"))


def test_text_that_may_be_nul_separated_has_a_warning(tmp_path: Path, capsys) -> None:
    """These bytes are also UTF-16."""
    (file := tmp_path / "input").write_bytes(b"a\0b\0")
    assert payload_of(None, file) == ("ab", "")
    assert "if it is utf-8, pass --encoding" in capsys.readouterr().err
    assert payload_of(None, file, encoding="utf-8") == ("a\0b\0", "")


async def test_numbers_keep_their_digits(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In arguments, in lines and in what is shown; NaN is refused."""
    value = '{"id": 123456789012345678901234567890, "sum": 12345678901234567.890}'
    await terminal.type("submit", "x", value, "--key", "a")
    monkeypatch.setattr(sys, "stdin", stdin_of(f'{{"key": "b", "payload": {value}}}'))
    await terminal.type("submit", "-")
    for key in ("key:a", "key:b"):
        assert value in await terminal.type("get", key, "--detail", "--json")
    await terminal.type("submit", "x", "[NaN]")
    assert (terminal.code, "NaN" in terminal.errors) == (cli.WRONG, True)


async def test_a_late_bad_line_reports_what_was_sent(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing of a file, and whole batches of a pipe."""
    text = '{"kind": "a"}\n' * 1199 + '{"not_before": "tomorrow"}\n'
    for pipe, said, count in ((False, "nothing was submitted", 0), (True, "lines 1 to 1000", 1000)):
        monkeypatch.setattr(sys, "stdin", stdin_of(text, pipe=pipe))
        await terminal.type("submit", "-")
        assert terminal.code == cli.WRONG
        assert said in terminal.errors
        assert "line 1200: not_before" in terminal.errors
        assert len((await terminal.type("list", "--limit", "0")).splitlines()) == count + 1


@pytest.mark.parametrize("task", [{}, {"kind": "own", "sequence": "s", "hold_on_failure": True}])
async def test_a_gap_stops_the_lines_of_later_batches(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch, task: dict[str, Any]
) -> None:
    """Whether the lines have the hold or their kind declares it."""
    kind = {"name": "default", "options": {"sequence": "s", "hold_on_failure": True}}
    await terminal.edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=[kind]))
    monkeypatch.setattr("cronoq.cli.ndjson.BATCH_SIZE", 2)
    lines = [task, task | {"resources": {"absent": 1}}, task, {"kind": "other"}, task]
    monkeypatch.setattr(sys, "stdin", stdin_of("\n".join(map(json.dumps, lines))))
    assert (await terminal.type("submit", "-")).strip() == "2 submitted, 3 refused"


async def test_lines_with_printed_binary_get_one_warning(terminal, monkeypatch) -> None:
    """`get --detail` prints binary so, but a line holds JSON."""
    monkeypatch.setattr(sys, "stdin", stdin_of('{"payload": {"base64": "/wAB"}}\n' * 2))
    await terminal.type("submit", "-")
    assert (terminal.code, terminal.errors.count("not decoded")) == (0, 1)


async def test_options_are_defaults_for_lines(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A line wins, maps are merged, instants are read, and --wait waits."""
    due = "2024-01-01T09:00:00+01:00"
    line = {"key": "k", "priority": "low", "tags": {"a": "1"}, "not_before": due}
    monkeypatch.setattr(sys, "stdin", stdin_of(json.dumps(line)))
    options = ["--priority", "high", "--tag", "b=2", "--attempts", "7", "--wait"]
    said, _ = await asyncio.gather(terminal.type("submit", "-", *options), terminal.finish(b"1"))
    assert "1 succeeded" in said
    spec = (await terminal.ask("get", "key:k", "--detail"))["spec"]
    assert (spec["priority"], spec["tags"]) == ("low", {"a": "1", "b": "2"})
    assert (spec["retry"]["max_attempts"], spec["not_before"]) == (7, "2024-01-01T08:00:00+00:00")
    await terminal.type("submit", "-", "--key", "k")
    assert terminal.code == cli.WRONG


async def test_detail_shows_the_options_that_are_set(terminal: Terminal) -> None:
    """Defaults are left out."""
    await terminal.type("submit", "a", "--key", "plain")
    await terminal.type("submit", "a", "--key", "timed", "--timeout", "90")
    assert "options" not in await terminal.type("get", "key:plain", "--detail")
    assert 'options  {"timeout": 90.0}' in await terminal.type("get", "key:timed", "--detail")


def test_tables_in_a_pipe_have_one_unpadded_line_per_row(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """One long cell is neither cut nor a reason to pad other rows."""
    long = "x" * 3000
    Output(as_json=False).table(("key", "message"), [("a", ""), (long, "b\nc")])
    assert capsys.readouterr().out == f"key  message\na\n{long}  b\\nc\n"


async def test_listings_filter_and_page(terminal: Terminal) -> None:
    """Newest first, up to a limit; every line of the JSON form is one task."""
    for kind in ("a", "b", "a", "a"):
        await terminal.ask("submit", kind)
    lines = (await terminal.type("list", "--kind", "a", "--json")).splitlines()
    ids = [int(json.loads(line)["id"]) for line in lines]
    assert len(ids) == 3
    assert ids == sorted(ids, reverse=True)
    few = (await terminal.type("list", "--limit", "2", "--oldest", "--json")).splitlines()
    assert len(few) == 2
    table = await terminal.type("list", "--status", "ready")
    assert str(ids[0]) in table  # nothing is cut where no person looks


async def test_bulk_changes_ask_first(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a person to ask, `--yes` has to say it."""
    for _ in range(3):
        await terminal.ask("submit", "old")
    monkeypatch.setattr(sys, "stdin", stdin_of(""))
    await terminal.type("cancel", "--kind", "old")
    assert terminal.code == cli.WRONG
    assert "3 tasks were found" in terminal.errors
    assert await terminal.ask("cancel", "--kind", "old", "--yes") == {"matched": 3, "changed": 3}
    assert await terminal.ask("retry", "--status", "cancelled", "-y") == {
        "matched": 3, "changed": 3,
    }  # fmt: skip
    await terminal.type("cancel")
    assert terminal.code == cli.WRONG
    await terminal.type("cancel", "17", "--kind", "old")
    assert terminal.code == cli.WRONG


async def test_watching_reports_ends(terminal: Terminal) -> None:
    """One line per event, until there were as many as asked for; past ends come at once."""
    first = (await terminal.ask("submit", "x"))["id"]
    await terminal.finish(b"")
    event = json.loads(await terminal.type("watch", first, "--count", "1", "--json"))
    assert (event["id"], event["status"]) == (first, "succeeded")


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("get", "17"), cli.NOT_FOUND, "task_unknown"),
        (("get", "what"), cli.WRONG, "key:"),
        (("list", "--status", "nope"), cli.WRONG, "dead_lettered"),
        (("list", "--tag", "nope"), cli.WRONG, "NAME=VALUE"),
        (("submit", "x", "--priority", "urgent"), cli.WRONG, "critical"),
        (("submit", "x", "--timeout", "-1"), cli.WRONG, "timeout_s"),
        (("schedules", "put", "s", "61 * * * *", "x"), cli.WRONG, "cron"),
        (("schedules", "show", "none"), cli.NOT_FOUND, "none"),
        (("pools", "pause", "none"), cli.NOT_FOUND, "none"),
        (("resources", "set", "gpu"), cli.WRONG, "--permits"),
        (("nothing",), cli.WRONG, "nothing"),
    ],
)
async def test_mistakes_have_codes_and_reasons(
    terminal: Terminal, words: tuple[str, ...], code: int, said: str
) -> None:
    """Scripts go by the code, people by the text."""
    await terminal.type(*words)
    assert terminal.code == code
    assert said in terminal.errors


async def test_an_unreachable_server_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    """Within the deadline, with a code of its own."""
    words = ["--endpoint", "127.0.0.1:1", "--deadline", "0.3", "snapshot"]
    assert await asyncio.to_thread(cli.run, words) == cli.UNAVAILABLE
    assert capsys.readouterr().err.startswith("cronoq: ")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--endpoint", "ftp://x", "snapshot"), "neither http nor https"),
        (("--token", "two words", "snapshot"), "token: "),
        (("--tls-cert", "cert.pem", "snapshot"), "cert and key go together"),
        (("snapshot", "--tls-key", "key.pem"), "cert and key go together"),
        (("--endpoint", "https://127.0.0.1:1", "--tls-ca", "/no.pem", "snapshot"), "/no.pem"),
        (("list", "--limit", "-1"), "--limit"),
        (("schedules", "next", "s", "--count", "0"), "--count"),
        (("schedules", "next", "s", "--count", "101"), "--count"),
        (("schedules", "backfill", "s", "1500-01-01", "2000-01-01"), "1500"),
        (("resources", "set", "gpu", "--permits", "-1"), "--permits"),
        (("resources", "set", "gpu", "--burst", "-1"), "--burst"),
    ],
)
async def test_an_invalid_request_is_reported_locally(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...], said: str
) -> None:
    """In a line for people, not in a trace for programmers."""
    assert await asyncio.to_thread(cli.run, words) == cli.WRONG
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0"),
        (0.123456, "0.123"),
        (12.0, "12"),
        (999.6, "1000"),
        (1234.5, "1234"),
        (1e7, "10000000"),
    ],
)
def test_figures_have_no_exponent(value: float, text: str) -> None:
    """Whoever reads a rate of a thousand a second sees a thousand."""
    assert plain(value) == text
