"""The time limits of a running task."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from celery import exceptions

from cronoq import Attempt
from cronoq.worker import set_time_limits

from ._messages import warn_once


class TimeLimits:
    """A hard and a soft limit in seconds, which count from now."""

    def __init__(self, attempt: Attempt, hard: float | None, soft: float | None) -> None:
        self._attempt, self._hard, self._soft = attempt, hard, soft
        if not self._set(hard, soft):
            warn_once("time limits are not enforced without --processes")

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps a call of the worker's own from failing the task. Then the limits start anew."""
        self._set(None, None)
        try:
            yield
        finally:
            self._set(self._hard, self._soft)

    def _set(self, hard: float | None, soft: float | None) -> bool:
        soft_error = exceptions.SoftTimeLimitExceeded
        return set_time_limits(self._attempt, soft=soft, hard=hard, soft_error=soft_error)
