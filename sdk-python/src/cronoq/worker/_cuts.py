"""Recognizes a proxy that keeps cutting a worker's stream (WP-35, WP-36)."""

from __future__ import annotations

import collections
import math

from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")

CUTS_BEFORE_WARNING = 3
CUTS_WINDOW_S = 600.0
STALLS_BEFORE_REPACKING = 2
STALLS_BEFORE_FAILING = 3
# Reports up to this size are never given up, so a flapping network costs no ordinary result.
SMALL_REPORT_BYTES = 64 * 1024


class CutWarning:
    """Warns when registered streams keep ending without a shutdown."""

    def __init__(self) -> None:
        self._cuts: collections.deque[float] = collections.deque(maxlen=CUTS_BEFORE_WARNING)
        self._warned_at = -math.inf

    def note(self, endpoint: str, reason: str, now: float) -> None:
        """Counts a cut stream."""
        self._cuts.append(now)
        is_frequent = len(self._cuts) == CUTS_BEFORE_WARNING and now - self._cuts[0] < CUTS_WINDOW_S
        if is_frequent and now - self._warned_at >= CUTS_WINDOW_S:
            self._warned_at = now
            logger.warning(
                "the stream to %s was cut %d times in %d minutes (%s); unless the server "
                "restarted, a proxy may limit the size or duration of a request (nginx: set "
                "client_max_body_size 0 and raise grpc_read_timeout)",
                endpoint,
                CUTS_BEFORE_WARNING,
                CUTS_WINDOW_S // 60,
                reason,
            )


class Stalls:
    """Counts the consecutive streams that ended before the server read what was resent first."""

    def __init__(self) -> None:
        self.count = 0
        self._head: int | None = None

    def note(self, head: int | None, *, has_unread_feeds: bool) -> None:
        """Takes the number of the oldest unread Reports message, at a registration."""
        has_stalled = has_unread_feeds or (head is not None and head == self._head)
        self.count = self.count + 1 if has_stalled else 0
        self._head = head

    def reset(self) -> None:
        """Forgets the streams so far."""
        self.count, self._head = 0, None


def undelivered_message(size: int) -> str:
    """The failure that replaces a report that cannot be delivered."""
    return (
        f"report of {size} bytes not delivered: the stream was cut each time it was sent; a proxy "
        "may limit the size of a request (nginx: set client_max_body_size 0), or the link may be "
        "too slow for the keepalive timeout"
    )
