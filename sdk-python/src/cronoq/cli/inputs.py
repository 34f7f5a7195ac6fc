"""Reads what users pass to commands: option values, instants, encoded text and payloads."""

from __future__ import annotations

import bisect
import contextlib
import io
import json
import os
import re
import select
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path
from typing import Annotated, Any, BinaryIO, cast, get_args
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
import typer

from cronoq._codec.payload import BYTES_TYPE, JSON_TYPE
from cronoq.spec import NO_PAYLOAD, Supersede

Encoding = Annotated[
    str | None, typer.Option(help="Encoding of the input, unless it is UTF-8, UTF-16 or UTF-32.")
]
InSequence = Annotated[
    str, typer.Option(help="Tasks with the same sequence run one at a time, in order.")
]
Supersedes = Annotated[
    str | None,
    typer.Option(help="waiting: cancel its sequence's waiting task; all: the started one too."),
]
Holds = Annotated[bool, typer.Option(help="Stop its sequence if it fails.")]
ENCODING_HINT = "name its encoding, such as --encoding windows-1252"

_WITHOUT_SEPARATOR = re.compile(r"\A\d{8}(?=(\d{4}|\d{6})(?!\d))")
_INSTANT = re.compile(
    r"""
    \d{4} (-\d\d-\d\d | \d{4} | -W\d\d(-\d)? | W\d{2,3})
    (
        \D (\d{8,} | \d\d (:?\d\d (:?\d\d ([.,:]\d*)?)?)?)
        (\s? (Z | [+-]\d\d (:?\d\d (:?\d\d ([.,]\d+)?)?)?))?
    )?
    """,
    re.VERBOSE,
)


class _WaitingReader(io.RawIOBase):
    """Waits for data on a descriptor in non-blocking mode."""

    def __init__(self, descriptor: int) -> None:
        self._file = io.FileIO(descriptor, closefd=False)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        while (count := self._file.readinto(buffer)) is None:
            select.select([self._file], [], [])
        return count


def standard_input() -> BinaryIO:
    """Standard input. In a non-blocking pipe, Python's own reader takes a pause for the end."""
    if not sys.stdin:
        raise typer.BadParameter("standard input is closed")
    source = sys.stdin.buffer
    with contextlib.suppress(io.UnsupportedOperation):  # It has no descriptor.
        if os.name == "posix" and not source.seekable() and not os.get_blocking(source.fileno()):
            return io.BufferedReader(_WaitingReader(source.fileno()))
    return source


def encoding_of(start: bytes, given: str | None) -> str:
    """The encoding of input that begins with `start`; a byte order mark overrides the option."""
    detected = json.detect_encoding(start)
    if given is None or detected in ("utf-8-sig", "utf-16", "utf-32"):
        return detected
    try:
        "a".encode(given)
    except LookupError:
        raise typer.BadParameter(f"--encoding: {given!r} is not a text encoding") from None
    return given


def compact(document: str | bytes) -> bytes:
    """JSON without whitespace; numbers keep every digit."""
    return msgspec.json.format(
        document.encode() if isinstance(document, str) else document, indent=-1
    )


def payload_of(
    value: str | None, file: Path | None, *, raw: bool = False, encoding: str | None = None
) -> tuple[Any, str]:
    """A task's payload and its content type; `-` reads standard input."""
    if value is not None and file is not None:
        raise typer.BadParameter("a payload and --file exclude each other")
    if value == "-" or str(file) == "-":
        source, name = standard_input().read(), "standard input"
    elif file is not None:
        try:
            source, name = file.read_bytes(), str(file)
        except OSError as error:
            raise typer.BadParameter(f"--file: {error}") from error
    elif value is not None and (raw or encoding):
        source, name = os.fsencode(value), "the payload"  # Python has decoded it by the locale.
    elif value is not None:
        source, name = value.encode(errors="surrogateescape"), "the payload"
    else:
        return NO_PAYLOAD, ""
    if raw:
        return source, BYTES_TYPE
    encoding = encoding_of(source, encoding or _guess_encoding(source, name))
    try:
        return _json_or_text(source.decode(encoding), name)
    except UnicodeDecodeError as error:
        text = f"{name} is not {encoding} at byte {error.start}: {ENCODING_HINT}, or --raw"
        raise typer.BadParameter(text) from None
    except RecursionError:
        raise typer.BadParameter(f"{name} is nested too deeply") from None


def _guess_encoding(source: bytes, name: str) -> str:
    """Without a byte order mark, UTF-16 begins like UTF-8 from `find . -print0`."""
    detected = json.detect_encoding(source)
    if not detected.endswith(("-le", "-be")) or not _is_plain_utf_8(source):
        return detected
    try:
        wide = source.decode(detected)
    except UnicodeDecodeError:
        return "utf-8"
    if wide.lstrip().startswith(("{", "[", '"')):
        return detected
    # Pairs of letters read as other scripts, whose real text is rarely also plain UTF-8.
    is_separated = sum(not char.isascii() for char in wide) > len(wide) / 2
    chosen, other = ("utf-8", detected) if is_separated else (detected, "utf-8")
    print(f"cronoq: {name} is read as {chosen}; if it is {other}, pass --encoding", file=sys.stderr)
    return chosen


def _is_plain_utf_8(source: bytes) -> bool:
    """Whether it is valid, and has no control character but NUL, tabs and line breaks."""
    try:
        return not re.search(r"[\x01-\x08\x0b\x0c\x0e-\x1f]", source.decode())
    except UnicodeDecodeError:
        return False


def _json_or_text(text: str, name: str) -> tuple[Any, str]:
    def refuse(constant: str) -> None:
        raise typer.BadParameter(f"{name} contains {constant}, which JSON cannot represent")

    try:
        return compact(text), JSON_TYPE
    except msgspec.DecodeError as error:
        if text.lstrip().startswith(("{", "[")) or name.lower().endswith(".json"):
            with contextlib.suppress(ValueError):
                json.loads(text, parse_constant=refuse)
            print(f"cronoq: {name} is sent as text: {error}", file=sys.stderr)
        return text, ""


def target(text: str) -> int | str:
    """The task that an argument means: digits are an id, `key:` comes before a key."""
    if text.startswith("key:"):
        return text[4:]
    if text.isascii() and text.isdecimal() and len(text) <= 20 and int(text) < 1 << 64:
        return int(text)
    raise typer.BadParameter(f"must be an id, or key: and a key, not {text!r}")


def pairs(given: list[str] | None, option: str) -> dict[str, str]:
    """`name=value` options as a mapping."""
    found: dict[str, str] = {}
    for text in given or ():
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise typer.BadParameter(f"{option}: must be NAME=VALUE, not {text!r}")
        found[name] = value
    return found


def amounts(given: list[str] | None) -> dict[str, int]:
    """`--resource name=amount` options; without an amount it is one."""
    found: dict[str, int] = {}
    for text in given or ():
        name, _, amount = text.partition("=")
        if not name or not (amount or "1").isdecimal() or len(amount) > 20:
            raise typer.BadParameter(f"--resource: must be NAME or NAME=AMOUNT, not {text!r}")
        found[name] = int(amount or 1)
    return found


def words(enum: type[Any], given: str, option: str) -> Any:
    """The member of an enumeration that a word names."""
    try:
        return enum[given.upper().replace("-", "_")]
    except KeyError:
        known = ", ".join(member.name.lower() for member in enum)
        raise typer.BadParameter(f"{option}: must be one of {known}, not {given!r}") from None


def supersede_of(given: str | None) -> Supersede | None:
    """The value of `--supersede`."""
    if given is not None and given not in get_args(Supersede):
        raise typer.BadParameter(f"--supersede: must be waiting or all, not {given!r}")
    return cast("Supersede | None", given)


def _from_iso(text: str) -> datetime:
    """Python alone takes a digit for the "T", skips one before an offset, and misreads 12.30."""
    text = _WITHOUT_SEPARATOR.sub(r"\g<0>T", text)
    if not _INSTANT.fullmatch(text):
        raise ValueError(text)
    return datetime.fromisoformat(text)


def instant(
    text: str, option: str, tz: str = "UTC", warn: Callable[[str], None] | None = None
) -> datetime:
    """An instant in ISO 8601; without an offset it is local time in the IANA zone `tz`."""
    try:
        found = _from_iso(text)
    except ValueError:
        raise typer.BadParameter(f"{option}: must be in ISO 8601, not {text!r}") from None
    if found.tzinfo is not None:
        return found
    # A sign may stand for the "T". Scripts may rely on that, so this is not refused.
    if ambiguous := re.fullmatch(r"(\d{4}-?\d\d-?\d\d)([+-]\d\d(?::?\d\d)?)", text):
        print(
            f"cronoq: {option}: {text} is read as the time {found:%H:%M}; "
            f"for an offset, write {ambiguous[1]}T00:00{ambiguous[2]}",
            file=sys.stderr,
        )
    if tz in ("", "UTC"):
        return found.replace(tzinfo=UTC)
    try:
        local = found.replace(tzinfo=ZoneInfo(tz))
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise typer.BadParameter(
            f"{option}: this machine does not know the time zone {tz!r}; check its name, "
            "install the package tzdata, or add an offset such as +01:00"
        ) from None
    # `ZoneInfo` prefers the machine's files, but the server reads the package. Either may be stale.
    try:
        with resources.files("tzdata").joinpath("zoneinfo", tz).open("rb") as compiled:
            packaged = found.replace(tzinfo=ZoneInfo.from_file(compiled, tz))
    except ImportError, OSError:
        return local
    if warn is not None and packaged.utcoffset() != local.utcoffset():
        warn(
            f"{option}: this machine ({local:%z}) and the package tzdata ({packaged:%z}) disagree "
            f"about {text} in {tz}, so {packaged:%z} is used; update the older one"
        )
    return packaged


def bound(at: datetime, *, is_last: bool = False) -> datetime:
    """A time that the clocks skip becomes the end of that gap, where its occurrence is due.

    `datetime` adds the gap's length instead, which would put 02:30 after 03:00. Of a time that
    comes twice, `is_last` takes the second.
    """
    if at.utcoffset() == (offset := at.replace(fold=1).utcoffset()):
        return at
    seconds = range(int(at.replace(fold=1).timestamp()), int(at.timestamp()) + 1)
    if not seconds:  # a time that comes twice
        return at.replace(fold=int(is_last))
    first = bisect.bisect_left(
        seconds, True, key=lambda one: datetime.fromtimestamp(one, at.tzinfo).utcoffset() == offset
    )
    return datetime.fromtimestamp(seconds[first], at.tzinfo)


def typed_instant(text: str, option: str) -> datetime:
    """An `instant` that warns if it has no offset and the local zone is not UTC.

    Tables show local times without an offset, but scripts rely on these being read as UTC.
    """
    found = instant(text, option)
    try:
        local = found.astimezone()
    except ValueError, OverflowError, OSError:
        return found  # a date such as 0001-01-01 stands for no bound
    if local.utcoffset() and _from_iso(text).tzinfo is None:
        print(
            f"cronoq: {option}: {text} is read as UTC, which is {local} here; "
            "end the time with your offset, or with Z for UTC",
            file=sys.stderr,
        )
    return found
