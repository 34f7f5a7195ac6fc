"""Remembers, from one page of a dry bulk redrive to the next, which tasks it would make live.

A cursor is only an id, so a client cannot carry them. A page that finds none here makes an
assumption about earlier parents, and warns of it.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

RUNS_MAX: Final = 16
TASKS_MAX: Final = 200_000
"""In all runs together."""


class DryRedrives:
    """The latest unfinished dry runs, by their request and their next cursor."""

    def __init__(self) -> None:
        self._runs: dict[tuple[Hashable, int], set[int]] = {}

    def take(self, request: Hashable, after: int) -> set[int] | None:
        """Removes and returns the tasks of the pages before a cursor; None = unknown."""
        return self._runs.pop((request, after), None) if after else set()

    def keep(self, request: Hashable, after: int, revived: set[int]) -> None:
        """Keeps them for the next page; the oldest runs make room."""
        runs = self._runs
        runs[request, after] = revived
        while len(runs) > RUNS_MAX or sum(map(len, runs.values())) > TASKS_MAX:
            del runs[next(iter(runs))]
