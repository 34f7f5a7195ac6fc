"""Feeds over HTTP: queries, and entries as JSON and as plain text."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Annotated, Final, Literal, TypeAlias, get_args

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from cronoq_server._proto import task_pb2
from cronoq_server.api.http import payload
from cronoq_server.api.http.names import Digits, StatusName
from cronoq_server.api.http.requests import Request, Uint32
from cronoq_server.api.http.responses import Answer
from cronoq_server.api.http.streams import one_line

LevelName: TypeAlias = Literal["debug", "info", "warning", "error"]
LEVELS: Final[dict[int, LevelName]] = dict(enumerate(get_args(LevelName), 1))

_parse_entries: Final = task_pb2.FeedEntries.FromString
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_CONTROLS: Final = {
    code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\t\n"
} | {code: f"\\u{code:04x}" for code in (*range(0x2028, 0x202F), *range(0x2066, 0x206A))}
"""Terminal controls, line separators, and the characters that reorder text."""


class LiveQuery(Request, kw_only=True):
    """Which entries to read, and in which format."""

    after: Annotated[str, Meta(description="A position, such as 2-17: read what follows it.")] = ""
    attempt: Annotated[Uint32, Meta(description="Only this attempt.")] = 0
    last: Annotated[Uint32, Meta(description="Start with the last so many; not with after.")] = 0
    format: Annotated[
        Literal["json", "text", "sse"] | None, Meta(description="Absent: by the Accept header.")
    ] = None
    limit: Annotated[int, Meta(ge=1, le=10_000, description="JSON: most entries; 1000.")] = 1000
    wait_s: Annotated[float, Meta(description="JSON: how long to wait for an entry; 0.")] = 0.0
    follow: Annotated[bool, Meta(description="Text: go on until the task has ended.")] = False


class LogQuery(LiveQuery, kw_only=True):
    """Which lines to read, and in which format."""

    level: Annotated[LevelName, Meta(description="Leave out lines below this level.")] = "debug"


class KeyLiveQuery(LiveQuery, kw_only=True):
    """The live output of a task by its key."""

    key: Annotated[str, Meta(description="The key.")]


class KeyLogQuery(LogQuery, kw_only=True):
    """The log of a task by its key."""

    key: Annotated[str, Meta(description="The key.")]


class FeedEntry(Answer, kw_only=True):
    """A log line with `level` and `text`, or a chunk with one of `value`, `text` and `base64`."""

    position: str
    attempt: int
    number: int
    at_unix_ns: Digits
    missed: Annotated[int, Meta(description="Entries before this one that were dropped.")]
    level: LevelName | None = None
    first: Annotated[
        bool | None, Meta(description="Chunks: the output starts again; discard earlier chunks.")
    ] = None
    content_type: str = ""
    value: Raw | UnsetType = UNSET
    text: str | None = None
    base64: str | None = None


class FeedPage(Answer, kw_only=True):
    """Some entries of a log or of live output."""

    id: Digits
    entries: list[FeedEntry]
    next_after: Annotated[str, Meta(description="The position to go on from.")]
    more: Annotated[bool, Meta(description="The page is full: ask again at once.")]
    ended: Annotated[
        StatusName | None, Meta(description="Set if the task has ended and nothing follows.")
    ]
    incomplete_attempts: Annotated[
        list[int],
        Meta(description="Attempts that end in this page, and may lack their last entries."),
    ] = msgspec.field(default_factory=list)
    missed: Annotated[
        int, Meta(description="With `level`: dropped lines that no entry of this page reports.")
    ] = 0


def entries_of(
    attempt: int, first: int, serialized: bytes, limit: int | None = None, *, is_log: bool = False
) -> list[FeedEntry]:
    """Entries numbered from `first`; their `missed` and `first` are left to the caller."""
    entries = []
    for number, one in enumerate(_parse_entries(serialized).entries[:limit], first):
        entry = FeedEntry(
            position=f"{attempt}-{number}",
            attempt=attempt,
            number=number,
            at_unix_ns=str(max(0, one.at_unix_ns)),
            missed=0,
        )
        if is_log:
            entry.level = LEVELS.get(one.level, "info")
            entry.text = one.content.decode(errors="replace")
        else:
            entry.first, entry.content_type = False, one.content_type
            entry.value, entry.text, entry.base64 = payload.write(one.content, entry.content_type)
        entries.append(entry)
    return entries


def events(entries: list[FeedEntry]) -> bytes:
    """One server-sent event for each entry, or a comment if there is none."""
    each = [b"id: %s\ndata: %s\n\n" % (one.position.encode(), one_line(one)) for one in entries]
    return b"".join(each) or b": waiting\n\n"


def line_text(line: FeedEntry) -> str:
    """A log line for a terminal or a file; its further lines are indented."""
    at = _EPOCH + timedelta(microseconds=int(line.at_unix_ns) // 1000)
    time = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    text = _printable(line.text or "").rstrip("\n").replace("\n", "\n    ")
    gap = f"[{line.missed} lines missed]\n" if line.missed else ""
    return f"{gap}{time} {line.position} {str(line.level).upper()} {text}\n"


def chunk_text(chunk: FeedEntry) -> str:
    """A chunk for a terminal: strings run on, other values take a line each."""
    if isinstance(chunk.value, Raw):
        try:
            text = msgspec.json.decode(chunk.value, type=str)
        except msgspec.DecodeError:
            text = f"{bytes(chunk.value).decode()}\n"
    else:
        text = f"{chunk.base64}\n" if chunk.text is None else chunk.text
    again = f"\n[attempt {chunk.attempt}]\n" if chunk.first and chunk.attempt > 1 else ""
    gap = f"[{chunk.missed} chunks missed]" if chunk.missed else ""
    return again + gap + _printable(text)


def _printable(text: str) -> str:
    return text.replace("\r\n", "\n").translate(_CONTROLS)
