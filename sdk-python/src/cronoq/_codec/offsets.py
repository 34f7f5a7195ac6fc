"""Keeps the instant of a time whose UTC offset has seconds, as some zones had until 1972.

RFC 3339 has no place for them, and the encoders change the offset without moving the clock.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone
from typing import Any

from .leaves import by_class

_MINUTE = timedelta(minutes=1)
# A time before 1973, or with an offset that no zone has today. The literal makes the search fast.
_DOUBTFUL = re.compile(
    rb"T(?<=-\d\dT)(?:(?<=(?:0...|1[0-8]..|19[0-6].|197[0-2])-..-..T)"
    rb"|[\d:.]++[+-]\d\d:(?!00|30|45))"
)


def has_offset_seconds(value: Any, encoded: bytes) -> bool:
    """Whether a value with this JSON has such a time outside models."""
    if not _DOUBTFUL.search(encoded):
        return False
    groups = by_class(value, with_keys=True)
    return any(issubclass(kind, datetime) and any(map(_lacking, times)) for kind, times in groups)


def with_whole_offsets(value: Any) -> Any:
    """Rounds the offsets in a plain value up, so that a midnight keeps its date."""
    if isinstance(value, dict):
        return dict(map(with_whole_offsets, value.items()))
    if isinstance(value, list | tuple):
        return list(map(with_whole_offsets, value))
    if isinstance(value, datetime) and (offset := value.utcoffset()) and (more := _lacking(value)):
        if datetime.max - value.replace(tzinfo=None) < more:
            more -= _MINUTE
        return value.replace(tzinfo=timezone(offset + more)) + more
    return value


def _lacking(time: datetime) -> timedelta:
    """What its offset lacks to a whole minute."""
    return -(time.utcoffset() or _MINUTE) % _MINUTE
