"""The leases that a prefetching worker holds beyond its slots (WP-100 to WP-105)."""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable, Iterator

from cronoq._safe_logger import SafeLogger
from cronoq.steps._running import RunningAttempt

logger = SafeLogger("cronoq.worker")

WAIT_MAX_S = 1.0


class WaitingLeases:
    """A queue in the order of arrival. The session's lock guards it.

    Attributes:
        is_enabled: Whether the latest server prefetches for this worker.
    """

    def __init__(self, asked: int) -> None:
        self.is_enabled = False
        self._must_warn = asked > 0
        self._runs: collections.OrderedDict[int, RunningAttempt] = collections.OrderedDict()

    def __len__(self) -> int:
        return len(self._runs)

    def __iter__(self) -> Iterator[RunningAttempt]:
        return iter(self._runs.values())

    def registered(self, granted: int) -> None:
        """Takes the `prefetch` of a server's answer."""
        self.is_enabled = granted > 0
        if self._must_warn and not granted:
            self._must_warn = False
            logger.warning(
                "this server does not prefetch, so the option prefetch has no effect; "
                "upgrade the server"
            )

    def add(self, runs: Iterable[RunningAttempt]) -> None:
        """Appends leases."""
        waiting = self._runs
        for run in runs:
            waiting[run.lease] = run

    @property
    def first(self) -> RunningAttempt | None:
        """The lease that starts next."""
        return next(iter(self._runs.values()), None)

    @property
    def due_at(self) -> float:
        """When the first lease has waited for too long; infinite if there is none."""
        first = self.first
        return math.inf if first is None else first.arrived_at + WAIT_MAX_S

    def take(self, count: int) -> list[RunningAttempt]:
        """Removes and returns the first leases, at most `count`."""
        runs = self._runs
        return [runs.popitem(False)[1] for _ in range(min(count, len(runs)))]

    def discard(self, run: RunningAttempt) -> bool:
        """Removes a lease; returns whether it was waiting."""
        return self._runs.pop(run.lease, None) is not None
