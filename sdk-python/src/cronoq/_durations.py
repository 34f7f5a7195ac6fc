"""Durations: seconds or timedeltas in the public API, float seconds inside."""

from __future__ import annotations

import math
from datetime import timedelta

Seconds = float | timedelta

FOREVER_S = 365 * 86_400.0
"""Stands for no deadline; gRPC treats a much later one as already expired."""


def seconds(value: Seconds) -> float:
    """Returns a duration as float seconds."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if type(value).__name__ in ("timedelta64", "datetime64"):  # `float` would drop NumPy's unit.
        raise TypeError(f"expected seconds or a timedelta, got {value!r}")
    return float(value)


def checked_seconds(name: str, value: Seconds, *, minimum: float = -math.inf) -> float:
    """Returns a duration as seconds, at most `FOREVER_S`; raises ValueError that names it."""
    try:
        length = seconds(value)
    except TypeError, ValueError, OverflowError:
        length = math.nan
    if math.isnan(length):
        raise ValueError(f"{name}: expected seconds or a timedelta, got {value!r}")
    if length < minimum:
        raise ValueError(f"{name}: at least {minimum:g} s, got {length:g}")
    return min(length, FOREVER_S)
