"""Warns once when a time loses digits or its UTC offset.

Refusing it would fail every "now" of Go and Rust. Text would keep the offset in MessagePack, but
released readers would then get a string where they expect a time.

msgspec rounds to microseconds, which would turn the end of a month, 23:59:59.999999999, into the
next month. Such fractions are cut before it sees them.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime, time, timedelta
from typing import Any

import msgspec
from msgspec import inspect as info

from cronoq._safe_logger import SafeLogger

from .core_schemas import core_schema_of
from .leaves import by_class, leaves_as_bytes

_DIGITS = (
    "a payload has a time with digits below a microsecond, which Python's time types lose; "
    "to keep them, send it as text and read it as a str"
)
_OFFSET = (
    "MessagePack sends a datetime without its UTC offset; to keep the offset, use JSON or send "
    "text, and otherwise convert it to UTC"
)
# Each begins with a literal, which makes the search several times faster.
_FINER_TEXT = re.compile(rb"\.(?:(?<=\d\d:\d\d:\d\d\.)|(?=\d++S))\d{6}0*[1-9]")
_TIMESTAMP = re.compile(rb"\xff(?:(?<=[\xd6\xd7]\xff)|(?<=\xc7\x0c\xff))")
_FRACTIONAL_TIMESTAMP = re.compile(rb"\xff(?:(?<=\xd7\xff)|(?<=\xc7\x0c\xff))")
_OFFSET_TEXT = re.compile(rb":(?<=[+-]\d\d:)")
# In MessagePack a number may follow six digits, so the last two forms look at the string's length.
_CARRYING_TEXT = re.compile(
    rb"\.999999(?<=\d\d:\d\d:\d\d\.999999)[5-9]"
    rb"(?=\d*+[Z+\x22-]|\d\d|(?<=[\xbb\xbc]\d{4}-.{22})|(?<=[\xb0\xb1].{16}))"
)
_SEVEN_DIGITS = re.compile(rb"\.(?<=\d\d:\d\d:\d\d\.)\d{7}")
_CUT_TEXT = b".9999990"
_FIRST_CARRY = 9_999_995
# The 64-bit and 96-bit forms from 999 999 488 nanoseconds on.
_CARRYING_TIMESTAMP = re.compile(
    rb"\xff(?:(?<=\xd7\xff)\xee\x6b[\x20-\x27]|(?<=\xc7\x0c\xff)\x3b\x9a[\xc8\xc9])"
)
_CUT_TIMESTAMP = {b"\xff\xee\x6b": b"\xff\xee\x6b\x19", b"\xff\x3b\x9a": b"\xff\x3b\x9a\xc7"}
"""Their first bytes, and those of an instant that rounds down to 999 999 microseconds."""
_FRACTION_SHIFTS = {b"\xd7\xff": 2, b"\xc7\x0c\xff": 0}
"""Their headers, and how many bits of the next four bytes are not nanoseconds."""
_INVALID_MARKER = 0xC1
_SHORT_BYTES = 512
_NOT_COMPARABLE = (RecursionError, OverflowError, TypeError, ValueError)
_STAND_IN_TYPE = 127
_NS_PER_US = 1000
_TIMES = (datetime, time, timedelta)
_TIME_NODES = (
    "datetime",
    "time",
    "timedelta",
    info.DateTimeType,
    info.TimeType,
    info.TimeDeltaType,
)

_logger = SafeLogger("cronoq")
_warned: set[str] = set()


def checking_digits(
    decode: Callable[[bytes], Any], wanted: Any, *, is_json: bool, has_model: bool
) -> Callable[[bytes], Any]:
    """Adds the check to a decoder that can return a time, so that others pay nothing."""
    nodes = set(_pydantic_nodes(wanted) if has_model else _msgspec_nodes(wanted))
    if nodes.isdisjoint(_TIME_NODES):
        if is_json or nodes.isdisjoint(("any", info.AnyType)):
            return decode
        return lambda payload: decode(_checked_timestamps(payload))

    def decode_and_check(payload: bytes) -> Any:
        if not is_json:
            payload = without_carries(payload)
        value = decode(payload)
        if not has_model and _CARRYING_TEXT.search(payload):  # Pydantic cuts a text itself.
            value = _read_cut(decode, payload, value, is_json=is_json)
        if _DIGITS not in _warned and _FINER_TEXT.search(payload):
            _warn_once(_DIGITS)
        if not is_json:
            check_timestamps(payload)
        return value

    return decode_and_check


def _checked_timestamps(payload: bytes) -> bytes:
    """Prepares MessagePack for a reader without a type, which makes times only of timestamps."""
    if 0xFF not in payload:
        return payload
    if _DIGITS in _warned:
        return without_carries(payload)
    # Long binary and lists of floats match by chance. Skipping over a copy rules them out cheaply:
    # it fails if one of the matches begins a value.
    spoiled, may_carry = bytearray(), False
    for header, shift in _FRACTION_SHIFTS.items():
        end = 0
        while (start := payload.find(header, end)) >= 0:
            end = start + len(header)
            if (nanoseconds := int.from_bytes(payload[end : end + 4]) >> shift) % _NS_PER_US:
                spoiled = spoiled or bytearray(payload)
                spoiled[start] = _INVALID_MARKER
                may_carry |= nanoseconds // _NS_PER_US == time.max.microsecond
    if spoiled:
        try:
            msgspec.msgpack.decode(spoiled, type=msgspec.Raw)
        except msgspec.DecodeError:
            check_timestamps(payload)
    return without_carries(payload) if may_carry else payload


def _read_cut(
    decode: Callable[[bytes], Any], payload: bytes, rounded: Any, *, is_json: bool
) -> Any:
    """Reads again with smaller fractions, except for those that `rounded` has kept as they are."""
    encode = msgspec.json.encode if is_json else msgspec.msgpack.encode

    def kept_fractions(value: Any) -> Counter[bytes]:
        try:
            written = encode(value, enc_hook=str)
        except _NOT_COMPARABLE:  # Such as a cycle that `__post_init__` has made.
            written = b" ".join(leaves_as_bytes(value))
        return Counter(_SEVEN_DIGITS.findall(written))

    kept = kept_fractions(rounded)
    cut_payload, count = _CARRYING_TEXT.subn(_CUT_TEXT, payload)
    try:
        if kept_fractions(cut := decode(cut_payload)) == kept:
            return cut
        # A string has one too. Each gets a fraction of its own, so that decoding shows which.
        numbers = [b".%07d" % each for each in range(_FIRST_CARRY - count, _FIRST_CARRY)]
        unused = iter(numbers)
        numbered = _CARRYING_TEXT.sub(lambda _: next(unused), payload)
        in_strings = kept_fractions(decode(numbered)) - kept
        is_kept = (number in in_strings for number in numbers)
        return decode(_CARRYING_TEXT.sub(lambda m: m[0] if next(is_kept) else _CUT_TEXT, payload))
    except (msgspec.DecodeError, *_NOT_COMPARABLE) as error:  # The type checks these digits.
        if sum(n for digits, n in kept.items() if int(digits[1:]) >= _FIRST_CARRY) >= count:
            return rounded  # All are in strings.
        raise ValueError("a time would round into the next second; send six digits") from error


def without_carries(payload: bytes) -> bytes:
    """MessagePack in which no timestamp rounds into the next second."""
    if 0xFF not in payload or not any(start in payload for start in _CUT_TIMESTAMP):
        return payload
    # Each match gets its number, so that decoding shows which of them are timestamps.
    found = list(_CARRYING_TIMESTAMP.finditer(payload))
    numbered, cut = bytearray(payload), bytearray(payload)
    for number, one in enumerate(found):
        numbered[one.start() : one.end()] = bytes([_STAND_IN_TYPE]) + number.to_bytes(3)

    def cut_timestamp(code: int, data: memoryview) -> None:
        if code == _STAND_IN_TYPE and (number := int.from_bytes(data[:3])) < len(found):
            one = found[number]
            cut[one.start() : one.end()] = _CUT_TIMESTAMP[one[0][:3]]

    with contextlib.suppress(msgspec.DecodeError):
        msgspec.msgpack.decode(numbered, ext_hook=cut_timestamp)
    return bytes(cut)


def check_timestamps(payload: bytes) -> None:
    """Warns if MessagePack has a timestamp that is finer than a `datetime`."""
    if _DIGITS in _warned or 0xFF not in payload:
        return
    # msgspec has no hook for timestamps, so they get another extension type. Decoding then tells
    # them from binary and numbers that match by chance.
    renamed, count = _FRACTIONAL_TIMESTAMP.subn(bytes([_STAND_IN_TYPE]), payload)
    if count:
        with contextlib.suppress(msgspec.DecodeError):
            msgspec.msgpack.decode(renamed, ext_hook=_check_timestamp)


def _check_timestamp(code: int, data: memoryview) -> None:
    nanoseconds = int.from_bytes(data[:4]) >> (2 if len(data) == 8 else 0)
    if code == _STAND_IN_TYPE and nanoseconds % _NS_PER_US:
        _warn_once(_DIGITS)


def check_offsets(value: Any, payload: bytes) -> None:
    """Warns if a value has lost a UTC offset in its MessagePack."""
    if 0xFF not in payload or _OFFSET in _warned or not _TIMESTAMP.search(payload):
        return
    if len(payload) < _SHORT_BYTES:  # A second pass in C is then much cheaper than the walk.
        with contextlib.suppress(TypeError, ValueError, msgspec.EncodeError):
            if not _OFFSET_TEXT.search(msgspec.json.encode(value)):
                return
    for kind, values in by_class(value, with_keys=True):
        if issubclass(kind, datetime) and any(map(datetime.utcoffset, values)):
            _warn_once(_OFFSET)


def _warn_once(message: str) -> None:
    if message not in _warned:
        _warned.add(message)
        _logger.warning(message)


def _msgspec_nodes(wanted: Any) -> Iterator[object]:
    try:
        pending: list[Any] = [info.type_info(wanted)]
    except TypeError:  # It is read in parts, each with a decoder of its own.
        return
    seen = set()
    for part in pending:
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, type) and issubclass(part, _TIMES):  # That of a `CustomType`.
            yield info.DateTimeType
        elif part is object:
            yield info.AnyType
        elif isinstance(part, info.Type | info.Field) and id(part) not in seen:
            seen.add(id(part))
            yield type(part)
            pending += msgspec.structs.astuple(part)


def _pydantic_nodes(wanted: Any) -> Iterator[object]:
    pending: list[Any] = [core_schema_of(wanted)]
    for part in pending:
        if isinstance(part, dict):
            if isinstance(kind := part.get("type"), str):
                yield kind
            if part.get("extra_fields_behavior") == "allow":
                yield "any"
            pending += part.values()
        elif isinstance(part, list | tuple):
            pending += part
