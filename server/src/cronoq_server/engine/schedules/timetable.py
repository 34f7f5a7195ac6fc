"""When a schedule is due: its calendar or interval, within its start and end, plus jitter.

Every range of instants includes both ends.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b

from cronoq_server.engine.model import MILLISECOND, SECOND, Duration, Instant, ScheduleSpec
from cronoq_server.engine.schedules.cron import LAST_INSTANT, Calendar

EVERY_MIN: Duration = SECOND


@dataclass(frozen=True, slots=True)
class Interval:
    """The instants `first`, `first + every`, and so on, with the methods of a `Calendar`."""

    first: Instant
    every: Duration

    def _instants(self, start: Instant, end: Instant) -> range:
        passed = max(0, -((self.first - start) // self.every))
        return range(self.first + passed * self.every, min(end, LAST_INSTANT) + 1, self.every)

    def between(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """See `Calendar.between`."""
        return list(self._instants(start, end)[:limit])

    def latest(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """See `Calendar.latest`."""
        return list(self._instants(start, end)[-limit:]) if limit else []

    def count(self, start: Instant, end: Instant) -> int:
        """See `Calendar.count`."""
        return len(self._instants(start, end))


@dataclass(frozen=True, slots=True)
class Timetable:
    """The due instants of a schedule. Without jitter they are its *nominal* instants."""

    spec: ScheduleSpec
    nominal: Calendar | Interval

    def next_after(self, instant: Instant) -> Instant | None:
        """The first due instant strictly after this one; None = never again."""
        return next(iter(self.upcoming(instant, 1)), None)

    def upcoming(self, after: Instant, count: int) -> list[Instant]:
        """The first `count` due instants strictly after this one."""
        return self.between(after + 1, LAST_INSTANT, count)

    def between(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """The first `limit` due instants of a range."""
        return list(map(self._due, self.nominal.between(*self._nominal_range(start, end), limit)))

    def latest(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """The last `limit` due instants of a range, in order."""
        return list(map(self._due, self.nominal.latest(*self._nominal_range(start, end), limit)))

    def count(self, start: Instant, end: Instant) -> int:
        """How many due instants a range has."""
        return self.nominal.count(*self._nominal_range(start, end))

    def nominal_of(self, due: Instant) -> Instant:
        """The nominal instant of a due one, which names its occurrence."""
        jitter = self.spec.jitter
        return self.nominal.latest(due - jitter, due, 1)[0] if jitter else due

    def _due(self, nominal: Instant) -> Instant:
        """Delays an instant by a share of the jitter, and never up to the next one."""
        bound = self.spec.jitter
        if not bound:
            return nominal
        following = self.nominal.between(nominal + 1, nominal + bound, 1)
        bound = min(following[0] if following else nominal + bound, LAST_INSTANT) - nominal
        digest = blake2b(f"{self.spec.name}@{nominal}".encode(), digest_size=8).digest()
        return nominal + int.from_bytes(digest) % max(1, bound)

    def _nominal_range(self, start: Instant, end: Instant) -> tuple[Instant, Instant]:
        """The range of the nominal instants that are due in this one."""
        spec = self.spec
        if spec.jitter:
            start = self._first_nominal_from(start)
            end = end if end == LAST_INSTANT else self._first_nominal_from(end + 1) - 1
        if spec.start_at is not None:
            start = max(start, spec.start_at)
        return start, end if spec.end_at is None else min(end, spec.end_at)

    def _first_nominal_from(self, instant: Instant) -> Instant:
        """A bound from which on every nominal instant is due at or after this instant."""
        before = self.nominal.latest(instant - self.spec.jitter, instant - 1, 1)
        return before[0] if before and self._due(before[0]) >= instant else instant


def timetable(spec: ScheduleSpec, calendar: Calendar | None, anchor_at: Instant) -> Timetable:
    """The timetable of a schedule; `calendar` is None for an interval.

    An interval is first due at its start, or else one interval after its anchor.
    """
    if calendar is not None:
        return Timetable(spec, calendar)
    if spec.start_at is None:
        return Timetable(spec, Interval(anchor_at // SECOND * SECOND + spec.every, spec.every))
    return Timetable(spec, Interval(-(-spec.start_at // MILLISECOND) * MILLISECOND, spec.every))
