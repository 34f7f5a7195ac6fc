"""Remembers tasks from one page of a bulk redrive to the next.

A cursor is only an id, so a client cannot carry them. Requests are known by their hashes, since
a filter may name a customer who is erased later.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, TypeAlias

RUNS_MAX: Final = 16
PAGES_MAX: Final = 4096
TASKS_MAX: Final = 200_000
"""In each of the two tables."""

Held: TypeAlias = frozenset[int | bytes] | None
"""See `Bulk.held_back`."""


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


class HeldBackPages:
    """What was held back before each cursor. A used cursor stays, as its page may be sent again."""

    def __init__(self) -> None:
        self._pages: dict[tuple[int, int], Held] = {}

    def before(self, request: Hashable, after: int) -> Held:
        """What the pages before a cursor have held back."""
        return self._pages.get((hash(request), after), frozenset())

    def advance(self, request: Hashable, after: int, next_after: int, held: Held) -> None:
        """Keeps it for the next page, in place of what an earlier call has left there."""
        pages, run = self._pages, hash(request)
        pages.pop((run, next_after), None)
        if not next_after or held == frozenset():
            return
        pages[run, next_after] = held
        if len(pages) > PAGES_MAX:
            del pages[next(iter(pages))]
        excess = sum(len(one) for one in pages.values() if one) - TASKS_MAX
        # A long call gives up its own used cursors before those that other calls still need.
        used = [key for key in pages if key[0] == run and key[1] <= after]
        for key in (*used, *pages):
            if excess <= 0:
                break
            excess -= len(pages[key] or ())
            pages[key] = None
