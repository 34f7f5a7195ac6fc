"""Renders output as tables or JSON."""

from __future__ import annotations

import asyncio
import base64
import codecs
import enum
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from cronoq._codec.payload import BYTES_TYPE, MSGPACK_TYPE, JsonCodec, plain_type
from cronoq.errors import PayloadError
from cronoq.failures import FailureInfo
from cronoq.spec import TaskStatus
from cronoq.views import EntryKind, EntryState, JournalEntry, TaskInfo

from .outcomes import UnconfirmedChanges

PAD_MAX = 40
"""In a file or a pipe, a longer cell is written whole but does not widen its column."""
PROGRESS_EVERY_S = 0.3
CONTENT_MAX = 200
"""Characters of a journal entry that a table shows."""

# Decimals stay unparsed, so that they keep every digit.
_READER = msgspec.json.Decoder(float_hook=msgspec.Raw)
# Beyond ASCII's controls: those of C1, line separators, and the characters that reorder text.
_UNSAFE = (*range(0x7F, 0xA0), *range(0x2028, 0x202F), *range(0x2066, 0x206A))
_CONTROLS = {code: repr(chr(code))[1:-1] for code in (*range(0x20), *_UNSAFE)}
_TEXT_CONTROLS = {**_CONTROLS, ord("\t"): "\t", ord("\n"): "\n", ord("\r"): "\\x0d"}
_JSON_ESCAPES = {code: f"\\u{code:04x}" for code in _UNSAFE}

STYLES = {
    TaskStatus.SUCCEEDED: "green",
    TaskStatus.FAILED: "red",
    TaskStatus.DEAD_LETTERED: "red",
    TaskStatus.RUNNING: "cyan",
    TaskStatus.RETRYING: "yellow",
    TaskStatus.MISSED: "yellow",
    TaskStatus.SHED: "yellow",
    TaskStatus.CANCELLED: "yellow",
    TaskStatus.SKIPPED: "yellow",
}
_COPIED = ("signature", "example")  # Columns that are of use only whole.


@contextmanager
def until_reader_leaves() -> Iterator[None]:
    """Ends a block without an error if standard output is closed early, as by `head`.

    Only for blocks that change nothing, and that do not decide the exit code.
    """
    try:
        yield
    except BrokenPipeError:
        with Path(os.devnull).open("wb") as sink:  # or the flush at exit fails too
            os.dup2(sink.fileno(), sys.stdout.fileno())
    except SystemExit as error:  # rich has done the same, and exits with 1
        if not isinstance(error.__context__, BrokenPipeError):
            raise


class Output:
    """Where answers go.

    Attributes:
        as_json: Whether they are for programs.
        console: Standard output.
        errors: Standard error.
        is_incomplete: Whether a bulk change left out a shard or a worker that did not answer.
    """

    def __init__(self, *, as_json: bool) -> None:
        self.as_json = as_json
        self.is_incomplete = False
        self.unconfirmed = UnconfirmedChanges()
        self._has_progress = False
        # Texts of users are never read as markup, and no output is cut for a file or a pipe.
        self.console = Console(markup=False, emoji=False, highlight=False, soft_wrap=True)
        self.errors = Console(
            stderr=True, markup=False, emoji=False, highlight=False, soft_wrap=True
        )

    def value(self, value: Any) -> None:
        """One value as JSON, on one line."""
        self.progress("")
        self.console.out(portable_json(dumped(value)), highlight=False)

    def say(self, text: str) -> None:
        """A line for people."""
        self.console.print(escaped(text))

    def error(self, text: str) -> None:
        """A line for people, on standard error."""
        self.errors.print(escaped(text))

    def progress(self, text: str) -> None:
        """Replaces the progress line of a terminal; an empty text removes it."""
        if (text or self._has_progress) and sys.stderr.isatty():
            print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)
            self._has_progress = bool(text)

    @contextmanager
    def working(self, text: Callable[[], str]) -> Iterator[None]:
        """Keeps the progress line current while a block awaits the server."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        timer: asyncio.TimerHandle

        def show() -> None:
            nonlocal timer
            self.progress(f"{text()} ({loop.time() - began:.0f} s)")
            timer = loop.call_later(PROGRESS_EVERY_S, show)

        timer = loop.call_later(PROGRESS_EVERY_S, show)
        try:
            yield
        finally:
            timer.cancel()
            self.progress("")

    def warn(self, text: str) -> None:
        """A line beside the answer."""
        self.errors.print(escaped(text), style="yellow")

    def missing(self, shards: Iterable[str]) -> None:
        """Names shards that an answer lacks."""
        if names := ", ".join(sorted(shards)):
            self.warn(f"not included, as they are unavailable or too old for this call: {names}")

    def table(self, head: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
        """A table for people; in a file or a pipe, one line per row."""
        if not sys.stdout.isatty():
            self._columns([head, *rows])
            return
        table = Table(box=None, pad_edge=False, header_style="bold")
        for name in head:
            table.add_column(
                name,
                no_wrap=name in ("id", "pool", "status", "state"),
                overflow="fold" if name in _COPIED else "ellipsis",
            )
        for row in rows:
            table.add_row(*map(_styled, row))
        self.console.print(table)

    def fields(self, pairs: Iterable[tuple[str, Any]]) -> None:
        """Names and values for people; what is empty is left out."""
        rows = [(name, value) for name, value in pairs if value not in (None, "", (), [], {})]
        if not sys.stdout.isatty():
            self._columns(rows)
            return
        table = Table(box=None, show_header=False, pad_edge=False)
        table.add_column()
        table.add_column(overflow="fold")
        for name, value in rows:
            table.add_row(Text(name, style="dim"), _styled(value))
        self.console.print(table)

    def _columns(self, rows: Iterable[Sequence[Any]]) -> None:
        texts = [[plain(cell).translate(_CONTROLS) for cell in row] for row in rows]
        widths = [
            max((size for size in map(cell_len, column) if size <= PAD_MAX), default=0)
            for column in zip(*texts, strict=True)
        ]
        for row in texts:
            cells = zip(row, widths, strict=True)
            print(
                "  ".join(cell + " " * (width - cell_len(cell)) for cell, width in cells).rstrip()
            )
        sys.stdout.flush()


def _styled(cell: Any) -> Text:
    return cell if isinstance(cell, Text) else Text(escaped(plain(cell)))


def escaped(text: str) -> str:
    """Text for a terminal, without the escape sequences that a task's text may contain."""
    return "\n".join(line.translate(_CONTROLS) for line in text.split("\n"))


def printable(text: str) -> str:
    """Like `escaped`, for running text: tabs stay, and CRLF is a line break."""
    return text.replace("\r\n", "\n").translate(_TEXT_CONTROLS)


def status(of: TaskStatus) -> Text:
    """A status in its colour."""
    return Text(of.name.lower(), style=STYLES.get(of, ""))


def plain(value: Any) -> str:
    """A value as text."""
    if value is None:
        return "-"
    if isinstance(value, enum.Enum):
        return value.name.lower()
    if isinstance(value, datetime):
        return ago(value)
    if isinstance(value, float):
        # Three digits; where they are not enough for a whole number, all of them and no exponent.
        return f"{value:.0f}" if abs(value) >= 999.5 else f"{value:.3g}"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, Mapping):
        return ", ".join(f"{name}={one}" if one != "" else name for name, one in value.items())
    if isinstance(value, (list, tuple)):
        return ", ".join(plain(one) for one in value)
    return str(value)


def ago(instant: datetime) -> str:
    """How far away an instant is."""
    passed = (datetime.now(UTC) - instant).total_seconds()
    text = duration(abs(passed))
    return f"{text} ago" if passed >= 0 else f"in {text}"


def duration(seconds: float) -> str:
    """Seconds as people say them."""
    for most, divisor, unit in (
        (1, 0.001, "ms"),
        (120, 1, "s"),
        (7200, 60, "min"),
        (172_800, 3600, "h"),
    ):
        if seconds < most:
            return f"{seconds / divisor:.0f} {unit}"
    return f"{seconds / 86_400:.0f} d"


def dumped(value: Any, content_type: str = "") -> str:
    """A value as JSON: ids as texts, instants in ISO 8601, bytes as `content` shows them."""
    shown = content(value, content_type) if isinstance(value, bytes) else _jsonable(value)
    return json_escaped(msgspec.json.format(msgspec.json.encode(shown), indent=0).decode())


def json_escaped(document: str) -> str:
    """The same JSON value, safe for a terminal."""
    return document if document.isascii() else document.translate(_JSON_ESCAPES)


def portable_json(document: str) -> str:
    """The same JSON value, in ASCII unless standard output is UTF-8, which its readers expect."""
    if document.isascii() or codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8":
        return document
    return re.sub(r"[^\x00-\x7f]+", lambda found: json.dumps(found[0])[1:-1], document)


def _jsonable(value: Any, name: str = "") -> Any:
    if isinstance(value, enum.Enum):
        return value.name.lower()
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, (bytes, bytearray)):
        return content(bytes(value))
    if isinstance(value, FailureInfo):
        return {"code": value.code, "details": content(value.details_json or b"null")}
    if isinstance(value, msgspec.Struct):
        content_type = getattr(value, "content_type", None) or ""
        fields = {name: getattr(value, name) for name in value.__struct_fields__}
        return {
            name: content(one, content_type) if isinstance(one, bytes) else _jsonable(one, name)
            for name, one in fields.items()
        }
    if isinstance(value, Mapping):
        return {str(key): _jsonable(one, "" if name else str(key)) for key, one in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return [_jsonable(one, name) for one in value]
    if isinstance(value, int) and not isinstance(value, bool) and name in IDS:
        return str(value)
    if value is None or isinstance(value, (str, int, float, bool, msgspec.Raw)):
        return value
    return None  # a marker of the SDK for what was not given


IDS = frozenset(
    {
        "id",
        "task_id",
        "last_task_id",
        "example_ids",
        "next_after",
        "target",
        "children",
        "deps",
        "starter",
        "sequence_head",
        "superseded_by",
        "redriven_subtasks",
        "cancelled_subtasks",
    }
)


def is_verbatim(content_type: str) -> bool:
    """Whether a type says that its content is bytes or text, however much it looks like JSON."""
    media = plain_type(content_type)
    is_text = media.startswith("text/") or media.endswith(("/xml", "+xml"))
    return media == BYTES_TYPE or (is_text and not media.endswith("json"))


def content(raw: bytes, content_type: str = "") -> Any:
    """Bytes for a JSON document: the JSON or MessagePack that they are, or a text, or base64."""
    if plain_type(content_type) == MSGPACK_TYPE:
        # Never as text: the number 53 is the byte of the digit 5.
        try:
            value = JsonCodec().decode(raw, content_type, Any)
            return (
                value
                if isinstance(value, bytes | str)
                else msgspec.Raw(JsonCodec().encode(value)[0])
            )
        except PayloadError:
            return {"base64": base64.b64encode(raw).decode()}
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(raw).decode()}
    # Handlers return encoded JSON as bytes, or label it as text, and scripts read its fields.
    is_text = is_verbatim(content_type) and plain_type(content_type) != BYTES_TYPE
    if is_text and not text.lstrip().startswith(("{", "[")):
        return text
    try:
        return _READER.decode(raw)
    except msgspec.DecodeError, RecursionError:
        return text


def failure_fields(failure: FailureInfo | None) -> list[tuple[str, str]]:
    """The code and details that a failure has, by name."""
    if failure is None:
        return []
    details = dumped(failure.details_json) if failure.details_json else ""
    return [(name, text) for name, text in (("code", failure.code), ("details", details)) if text]


def failure_lines(failure: FailureInfo | None) -> list[str]:
    """The same as lines for people."""
    return [f"{name}: {text}" for name, text in failure_fields(failure)]


def attempt(task: TaskInfo, separator: str) -> str:
    """The attempt number and its limit; a task with steps has no fixed one, as waits renew it."""
    return str(task.attempt) if task.journal else f"{task.attempt}{separator}{task.max_attempts}"


def task_rows(tasks: Iterable[TaskInfo]) -> Iterable[Sequence[Any]]:
    """Tasks as rows of a table."""
    for task in tasks:
        note = task.message or "; ".join(task.waiting_for)
        yield (
            str(task.id), status(task.status), task.kind, task.pool, task.key,
            attempt(task, "/"), task.created_at, note, task.payload_preview,
        )  # fmt: skip


TASK_HEAD = ("id", "status", "kind", "pool", "key", "attempt", "created", "message", "payload")
JOURNAL_HEAD = ("journal", "name", "state", "since", "attempt", "details")


def entry_name(entry: JournalEntry) -> str:
    """An entry's name, after that of the `first` that it is part of."""
    return f"{entry.first}/{entry.name}" if entry.first else entry.name


def entry_outcome(entry: JournalEntry) -> str | EntryState:
    """An entry's state, with abandoned waits and cancelled subtasks told apart from failures."""
    is_wait = entry.kind in (EntryKind.SLEEP, EntryKind.RECEIVE, EntryKind.SUBTASK)
    if entry.state is not EntryState.FAILED or not is_wait:
        return entry.state
    if entry.status is TaskStatus.CANCELLED:
        return "cancelled"
    return entry.state if entry.status or entry.message else "abandoned"


def _entry_state(entry: JournalEntry) -> str | EntryState:
    if entry.state is EntryState.OPEN and entry.kind is EntryKind.SIGNAL:
        return "unread"
    if entry.state is EntryState.OPEN and entry.kind is EntryKind.COMPENSATION:
        return "running" if entry.task_id else "registered"
    return entry_outcome(entry)


def journal_row(entry: JournalEntry, repaired: Mapping[int, str] | None = None) -> Sequence[Any]:
    """A journal entry as a row of a table."""
    is_open = entry.state is EntryState.OPEN
    value = dumped(entry.content, entry.content_type) if entry.content else ""
    took = None if is_open or not (entry.at and entry.began_at) else entry.at - entry.began_at
    details = (
        entry.signal and f"signal {entry.signal}",
        entry.task_id and f"task {entry.task_id}",
        is_open and entry.limit_at and f"ends {ago(entry.limit_at)}",
        took and f"took {duration(took.total_seconds())}",
        entry.tries and f"{entry.tries} {'try' if entry.tries == 1 else 'tries'}",
        entry.error_type,
        *failure_lines(entry.failure),
        entry.message,
        value if len(value) <= CONTENT_MAX else f"{value[:CONTENT_MAX]}...",
    )
    shown = [one for one in details if one]
    state = (repaired or {}).get(entry.task_id) or _entry_state(entry)
    return entry.kind, entry_name(entry), state, entry.at, entry.attempt, shown


def counted(count: int, noun: str) -> str:
    """A number with its noun, such as `2 tasks`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
