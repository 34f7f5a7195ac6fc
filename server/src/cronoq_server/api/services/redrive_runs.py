"""Remembers tasks from one page of a bulk redrive to the next.

A cursor is only an id, so a client cannot carry them.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

T = TypeVar("T")

RUNS_MAX: Final = 16
TASKS_MAX: Final = 200_000
"""In all runs together."""


class RedriveRuns(Generic[T]):
    """The latest unfinished runs, by their request and their next cursor."""

    def __init__(self) -> None:
        self._runs: dict[tuple[Hashable, int], set[T]] = {}

    def peek(self, request: Hashable, after: int) -> set[T] | None:
        """Like `take`, but leaves them for another try of the page."""
        return self._runs.get((request, after))

    def take(self, request: Hashable, after: int) -> set[T] | None:
        """Removes and returns the tasks of the pages before a cursor; None = unknown."""
        return self._runs.pop((request, after), None) if after else set()

    def keep(self, request: Hashable, after: int, tasks: set[T]) -> None:
        """Keeps them for the next page; the oldest runs make room."""
        runs = self._runs
        runs[request, after] = tasks
        while len(runs) > RUNS_MAX or sum(map(len, runs.values())) > TASKS_MAX:
            del runs[next(iter(runs))]
