"""Remembers tasks from one page of a bulk redrive's dry run to the next.

A cursor is only an id, so a client cannot carry them. Requests are known by their hashes, since
a filter may name a customer who is erased later.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

RUNS_MAX: Final = 16
TASKS_MAX: Final = 200_000
"""In all runs together."""


class DryRedrives:
    """The tasks that the latest unfinished dry runs would make live, by their next cursor."""

    def __init__(self) -> None:
        self._runs: dict[tuple[int, int], set[int]] = {}

    def take(self, request: Hashable, after: int) -> set[int] | None:
        """Removes and returns the tasks of the pages before a cursor; None = unknown."""
        return self._runs.pop((hash(request), after), None) if after else set()

    def keep(self, request: Hashable, after: int, tasks: set[int]) -> None:
        """Keeps them for the next page; the oldest runs make room."""
        runs = self._runs
        runs[hash(request), after] = tasks
        while len(runs) > RUNS_MAX or sum(map(len, runs.values())) > TASKS_MAX:
            del runs[next(iter(runs))]
