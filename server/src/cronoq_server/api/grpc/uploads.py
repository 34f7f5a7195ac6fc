"""Notices when a worker's stream is busy with uploads, so that results may be queued behind them.

An upload lasts from its announcement (WP-29) to its arrival. Quick ones hold nothing up, however
many there are, so what counts is their share of the time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

ANNOUNCE_ABOVE_BYTES: Final = 32 * 1024
SAMPLE_S: Final = 0.1
BUSY_SHARE: Final = 0.5

NOTICE_EVERY_S: Final = 0.25
"""Well within the engine's `UPLOAD_GRACE`."""


class UploadWatch:
    """Calls `notify` repeatedly while uploads take most of one stream's time."""

    def __init__(
        self, notify: Callable[[], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._notify = notify
        self._clock = clock
        self._timer: asyncio.TimerHandle | None = None
        self._is_uploading = False
        self._sampled_from = self._counted_until = self._busy_s = 0.0
        self._notified_at = -math.inf

    def announced(self) -> None:
        """An upload begins."""
        now = self._count()
        self._is_uploading = True
        if self._timer is None:
            self._begin_sample(now)

    def arrived(self) -> None:
        """Reports have arrived, announced or not."""
        if self._is_uploading:
            self._count()
            self._is_uploading = False

    def sample(self) -> None:
        """Ends a sample."""
        self.close()
        now = self._count()
        is_busy = self._busy_s >= BUSY_SHARE * (now - self._sampled_from)
        if is_busy and now - self._notified_at >= NOTICE_EVERY_S:
            self._notified_at = now
            self._notify()
        if self._is_uploading:
            self._begin_sample(now)

    def close(self) -> None:
        """Cancels the sample."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _begin_sample(self, now: float) -> None:
        self._sampled_from, self._busy_s = now, 0.0
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_S, self.sample)

    def _count(self) -> float:
        now = self._clock()
        if self._is_uploading:
            self._busy_s += now - self._counted_until
        self._counted_until = now
        return now
