"""Reads durations, in one way for all options."""

from __future__ import annotations

import math
import re
from typing import Any

import typer

UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}
_PART = r"(\d+(?:\.\d+)?) ?(ms|[smhd])"


def with_units(text: str) -> float | None:
    """The seconds of a text such as `90m` or `1h30m`; None if it has another form."""
    if not re.fullmatch(rf"(?:{_PART} ?)+", text):
        return None
    return sum(float(number) * UNITS[unit] for number, unit in re.findall(_PART, text))


def seconds(given: str | float) -> float:
    """A duration with units, or a number of seconds. Its range is checked where it is used."""
    text = str(given).strip()
    try:
        if not math.isnan(number := float(text)):
            return number
    except ValueError:
        if (found := with_units(text)) is not None:
            return found
    raise typer.BadParameter(f"must be a duration such as 30s, 90m or 1h30m, not {text!r}")


def duration_option(text: str) -> Any:
    """An option that takes a duration, with this help."""
    return typer.Option(parser=seconds, metavar="DURATION", help=text)
