"""Divides the seeds of a repetitive test between `./justw test` and `./justw campaign long`."""

from __future__ import annotations

import pytest


def seeds(count: int, *, short: int, first: int = 0) -> list[object]:
    """Returns `count` seeds from `first` on; all but the first `short` are marked `long`."""
    every = range(first, first + count)
    return [*every[:short], *(pytest.param(n, marks=pytest.mark.long) for n in every[short:])]
