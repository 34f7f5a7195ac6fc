"""Keeps the instant of a time whose UTC offset has seconds, as some zones had until 1972.

RFC 3339 has no place for them, and the encoders change the offset without moving the clock.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone
from typing import Any

from .leaves import datetimes_of

_MINUTE = timedelta(minutes=1)
_DAY = timedelta(days=1)
# Any offset may have been rounded, even to Z. The literal makes the search fast.
ZONED_TEXT = re.compile(rb"T(?<=-\d\dT)[\d:.]++[Z+-]")


def has_offset_seconds(value: Any, encoded: bytes) -> bool:
    """Whether a value with this JSON has such a time outside models."""
    if not ZONED_TEXT.search(encoded):
        return False
    return any(map(_lacking, set(map(datetime.utcoffset, datetimes_of(value)))))


def with_whole_offsets(value: Any) -> Any:
    """Rounds the offsets in a plain value up, so that a midnight keeps its date."""
    if isinstance(value, dict):
        return dict(map(with_whole_offsets, value.items()))
    if isinstance(value, list | tuple):
        return list(map(with_whole_offsets, value))
    if isinstance(value, datetime) and (offset := value.utcoffset()) and (more := _lacking(offset)):
        if datetime.max - value.replace(tzinfo=None) < more or offset + more == _DAY:
            more -= _MINUTE
        return value.replace(tzinfo=timezone(offset + more)) + more
    return value


def _lacking(offset: timedelta | None) -> timedelta:
    """What an offset lacks to a whole minute."""
    return -(offset or _MINUTE) % _MINUTE
