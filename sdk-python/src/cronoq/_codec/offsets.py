"""Keeps the instant of a time whose UTC offset has seconds, as some zones had until 1972.

RFC 3339 has no place for them, and the encoders change the offset without moving the clock.
"""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta, timezone
from typing import Any

from .leaves import times_of

_MINUTE = timedelta(minutes=1)
_DAY = timedelta(days=1)
_Z, _PLUS, _MINUS, _COLON = b"Z+-:"
# Each begins with a literal, which is several times faster than one pattern for all.
_UTC_TEXT = re.compile(rb'Z"(?<=\d\dZ")')
_EAST_TEXT = re.compile(rb'\+\d\d:\d\d"')
_WEST_TEXT = re.compile(rb'-\d\d:\d\d"')
_PACKED_TIME = re.compile(rb":(?<=[\xa9-\xb5]\d\d:)\d\d:[\d.]++[Z+-]")


def has_offset_text(json: bytes) -> bool:
    """Whether a string ends with an offset other than Z."""
    return bool(
        (_PLUS in json and _EAST_TEXT.search(json)) or (_MINUS in json and _WEST_TEXT.search(json))
    )


def is_shifted_in_json(value: Any, json: bytes) -> bool:
    """Whether a value has such a time outside models. msgspec may round an offset even to Z."""
    if (_Z in json and _UTC_TEXT.search(json)) or has_offset_text(json):
        return _has_offset_seconds(value)
    return False


def is_shifted_in_msgpack(value: Any, packed: bytes) -> bool:
    """The same for MessagePack, where only a time without a date has its offset as text."""
    return _COLON in packed and bool(_PACKED_TIME.search(packed)) and _has_offset_seconds(value)


def _has_offset_seconds(value: Any) -> bool:
    # Through the base classes, since pandas' NaT raises in its own method.
    offsets = {
        datetime.utcoffset(each) if isinstance(each, datetime) else time.utcoffset(each)
        for each in times_of(value)
    }
    return any(map(_lacking, offsets))


def with_whole_offsets(value: Any) -> Any:
    """Rounds the offsets in a plain value up, so that a midnight keeps its date."""
    if isinstance(value, dict | frozendict):
        pairs = map(with_whole_offsets, value.items())
        return dict(pairs) if isinstance(value, dict) else frozendict(pairs)  # It may be a key.
    if isinstance(value, list | tuple):
        return tuple(map(with_whole_offsets, value))  # It may be a key.
    if isinstance(value, time) and (offset := value.utcoffset()) and _lacking(offset):
        # On the last date the clock cannot pass midnight, which would make the times unequal.
        return with_whole_offsets(datetime.combine(date.max, value, timezone(offset))).timetz()
    if isinstance(value, datetime) and (offset := value.utcoffset()) and (more := _lacking(offset)):
        if datetime.max - value.replace(tzinfo=None) < more or offset + more == _DAY:
            more -= _MINUTE
        return value.replace(tzinfo=timezone(offset + more)) + more
    return value


def _lacking(offset: timedelta | None) -> timedelta:
    """What an offset lacks to a whole minute."""
    return -(offset or _MINUTE) % _MINUTE
