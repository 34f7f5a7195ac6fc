"""Limits a bulk cancel or reschedule to the tasks that existed at its first page.

Later pages would otherwise find what earlier ones have caused, such as a woken workflow's delayed
subtask. As in `redrive_runs`, a cursor cannot carry the bound, and requests are known by hashes.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from cronoq_server.engine import SECOND, Instant

REQUESTS_MAX: Final = 1024
CURSORS_MAX: Final = 16
TTL: Final = 30 * SECOND


class BulkBounds:
    """The highest id that each unfinished call may change, by request and next cursor."""

    def __init__(self) -> None:
        self._requests: dict[int, dict[int, tuple[int, Instant]]] = {}

    def find(self, request: Hashable, after: int, now: Instant) -> int | None:
        """Returns the bound for a page; None if it begins a call, or comes too late."""
        last_id, until = self._requests.get(hash(request), {}).get(after, (None, now))
        return last_id if now < until else None

    def keep(self, request: Hashable, after: int, last_id: int, now: Instant) -> None:
        """Keeps a bound for the next page; the oldest makes room.

        Of two equal calls at one cursor the later bound holds, or that call would miss tasks.
        """
        last_id = max(last_id, self.find(request, after, now) or 0)
        cursors = self._requests[hash(request)] = self._requests.pop(hash(request), {})
        cursors.pop(after, None)
        cursors[after] = last_id, now + TTL
        if len(cursors) > CURSORS_MAX:
            del cursors[next(iter(cursors))]
        if len(self._requests) > REQUESTS_MAX:
            del self._requests[next(iter(self._requests))]
