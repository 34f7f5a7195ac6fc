"""Detects times that a pydantic model writes in milliseconds and reads in seconds.

That happens to durations, times of day, and instants within 231 days of the epoch. Neither side
can be changed, since programs in other languages may rely on each unit.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def has_read_seconds(sent: object, decoded: object) -> bool:
    """Whether a decoded time has as many seconds as a float that was sent, other than zero."""
    numbers = {round(part, 3) for part in _parts(sent) if isinstance(part, float) and part}
    times = (part for part in _parts(decoded) if isinstance(part, date | time | timedelta))
    return any(round(_elapsed(part).total_seconds(), 3) in numbers for part in times)


def _parts(value: object) -> list[object]:
    parts, seen = [value], set[int]()
    for part in parts:
        if id(part) in seen:  # A validator may link a model to its parent.
            continue
        seen.add(id(part))
        if isinstance(part, Mapping):
            parts += part.values()
        elif isinstance(part, list | tuple | set | frozenset | deque):
            parts += part
        elif dataclasses.is_dataclass(part):
            parts += (getattr(part, field.name, None) for field in dataclasses.fields(part))
        elif hasattr(type(part), "__pydantic_fields__"):
            parts += vars(part).values()
    return parts


def _elapsed(value: date | time | timedelta) -> timedelta:
    if isinstance(value, time):
        value = datetime.combine(_EPOCH, value)
    if isinstance(value, datetime):
        return value.replace(tzinfo=value.tzinfo or UTC) - _EPOCH
    return value - _EPOCH.date() if isinstance(value, date) else value
