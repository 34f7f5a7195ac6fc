"""`cronoq logs`: a task's log or live output."""

from __future__ import annotations

import dataclasses
import enum
from collections import deque
from collections.abc import AsyncIterator
from typing import Annotated, Any

import msgspec
import typer
from rich.text import Text

from cronoq._cancelled_reads import GuardedGenerator
from cronoq._codec.payload import JsonCodec
from cronoq.client import Client
from cronoq.errors import PayloadError
from cronoq.feeds._reader import Chunk, LogLine, read_chunks
from cronoq.spec import TaskStatus
from cronoq.transport._calls import Caller

from .client_warnings import showing_warnings
from .inputs import target, words
from .root import FAILED, app, session
from .show import Output, content, json_escaped, portable_json, printable, until_reader_leaves

STYLES = {"debug": "dim", "info": "", "warning": "yellow", "error": "red"}
NO_LINES = "no log lines; workers capture them with cronoq.LogHandler() or write with attempt.log()"
NO_CHUNKS = "no live output; it is kept in memory only, and `cronoq output` shows a task's result"


class Level(enum.IntEnum):
    """The levels of log lines."""

    DEBUG = 1
    INFO = 2
    WARNING = 3
    ERROR = 4


class _AnyContent(JsonCodec):
    """Shows what it can't decode as text or base64."""

    def decode(self, payload: bytes, content_type: str, wanted: Any) -> Any:
        try:
            value = super().decode(payload, content_type, wanted)
        except PayloadError:
            value = payload
        if not isinstance(value, bytes):
            return value
        try:
            return value.decode()
        except UnicodeDecodeError:
            return content(value)


@app.command()
def logs(
    context: typer.Context,
    task: Annotated[str, typer.Argument(help="Id, or key:KEY, of the task.")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Until the task ends.")] = False,
    attempt: Annotated[int | None, typer.Option(min=1, help="Only this attempt.")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="Start with the last N entries.")] = None,
    level: Annotated[str, typer.Option(help="At least debug, info, warning or error.")] = "debug",
    live: Annotated[bool, typer.Option("--live", help="Live output instead of the log.")] = False,
) -> None:
    """Show a task's log or live output; exits with 1 if the task has ended without success."""
    here, named, lowest = session(context), target(task), words(Level, level, "--level")
    if live and lowest is not Level.DEBUG:
        raise typer.BadParameter("live output has no levels", param_hint="--level")
    options: dict[str, Any] = {"follow": follow, "attempt": attempt or 0, "last": last or 0}

    async def work(client: Client) -> TaskStatus:
        task_id = (await client.get(named)).id  # following alone would wait for a server for ever
        if live:
            lenient = dataclasses.replace(client.options, codec=_AnyContent())
            caller = Caller(lenient, client._caller.connection)
            chunks = read_chunks(caller, task_id, Any, **options)
            showing = _show_chunks(here.output, GuardedGenerator(chunks))
        else:
            if last and lowest is not Level.DEBUG:
                whole = client.logs(task_id, attempt=attempt or 0)
                options.update(last=0, after=await _before_last(whole, lowest, last))
            showing = _show_lines(here.output, client.logs(task_id, **options), lowest)
        found = True
        with until_reader_leaves():
            found = await showing
        info = await client.get(task_id)
        if not found and not here.output.as_json:
            if info.attempt < (attempt or 1):
                here.output.warn(f"attempt {attempt or 1} has not started")
            else:
                here.output.warn(NO_CHUNKS if live else NO_LINES)
        return info.status

    with showing_warnings(here.output):
        status = here.run(work)
    raise typer.Exit(FAILED if status > TaskStatus.SUCCEEDED else 0)


async def _before_last(lines: AsyncIterator[LogLine], lowest: Level, count: int) -> str:
    """The position before the last lines of at least this level; empty = the start."""
    positions = deque([""], count + 1)
    async for line in lines:
        if Level[line.level.upper()] >= lowest:
            positions.append(line.position)
    return positions[0]


async def _show_lines(output: Output, lines: AsyncIterator[LogLine], lowest: Level) -> bool:
    found = False
    async for line in lines:
        found = True
        if line.missed:
            output.warn(f"[{line.missed} lines missed]")
        level = line.level.upper()
        if Level[level] < lowest:
            continue
        if output.as_json:
            _write(output, f"{_json(line)}\n")
            continue
        head = f"{line.at.astimezone().isoformat(timespec='milliseconds')} {line.position} "
        text = printable(line.text).rstrip("\n").replace("\n", "\n    ")
        if output.console.is_terminal:
            parts = ((head, "dim"), (level, STYLES[line.level]), f" {text}")
            output.console.print(Text.assemble(*parts))
        else:
            _write(output, f"{head}{level} {text}\n")
    return found


async def _show_chunks(output: Output, chunks: AsyncIterator[Chunk]) -> bool:
    found, text = False, ""
    async for chunk in chunks:
        found, value = True, chunk.value
        if output.as_json:
            _write(output, f"{_json(chunk)}\n")
            continue
        if chunk.first and text:
            _write(output, f"\n[attempt {chunk.attempt}]\n")
        if chunk.missed:
            output.warn(f"[{chunk.missed} chunks missed]")
        shown = printable(value if isinstance(value, str) else f"{_json(value)}\n")
        _write(output, shown)
        text = shown or text
    if text and not text.endswith("\n"):
        _write(output, "\n")
    return found


def _json(value: Any) -> str:
    return portable_json(json_escaped(msgspec.json.encode(value).decode()))


def _write(output: Output, text: str) -> None:
    """Writes past rich, which takes seconds for a full log."""
    output.console.file.write(text)
    output.console.file.flush()
