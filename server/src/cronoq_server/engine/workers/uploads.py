"""Puts off a worker's timeouts while a punctual result may be behind other uploads on its stream.

A stream keeps its order. So a report on a lease that was made after a timeout came due shows that
no such result is left, and a link that is always busy does not shield a handler that hangs.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Session
from cronoq_server.engine.events import Report
from cronoq_server.engine.model import SECOND, Instant

UPLOAD_GRACE = SECOND
"""Timeouts wait this long after a stream was last seen busy with uploads."""


class Uploads:
    """What is known of one session's slow uploads."""

    __slots__ = ("_last_reported", "_overdue", "_until")

    def __init__(self) -> None:
        self._until: Instant = 0
        self._last_reported = 0
        self._overdue: dict[int, int] = {}  # by lease: the newest lease when its timeout came due

    def note_busy(self, session: Session, mono: Instant) -> None:
        """The stream is busy with uploads."""
        self._until = mono + UPLOAD_GRACE
        for lease in self._overdue.keys() - session.leases.keys():
            del self._overdue[lease]

    def note_reports(self, reports: Iterable[Report]) -> None:
        """These reports have arrived."""
        self._last_reported = max([self._last_reported, *(report.lease for report in reports)])

    def awaited_until(self, lease: int, newest_lease: int, heard_until: Instant) -> Instant:
        """Until when to wait for the result of a lease whose timeout is due; 0 = not at all."""
        if self._until <= heard_until:
            return 0
        is_passed = self._last_reported > self._overdue.setdefault(lease, newest_lease)
        return 0 if is_passed else self._until
