"""When a schedule is due: its calendar or interval, within its start and end, plus jitter.

An occurrence is named by its *nominal* instant, which the calendar or interval gives. It is created
at its *due* instant, which jitter delays. Both rise together, because jitter never reaches the next
nominal instant. Every range of instants includes both ends.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from hashlib import blake2b
from operator import itemgetter

from cronoq_server.engine.model import MILLISECOND, SECOND, Duration, Instant, ScheduleSpec
from cronoq_server.engine.mutations import StoredSchedule
from cronoq_server.engine.schedules.cron import LAST_INSTANT, Calendar, Fold, Gap
from cronoq_server.engine.schedules.cron_pattern import DAY
from cronoq_server.engine.schedules.zones import load_zone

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
class LocalInterval:
    """The local times `first`, `first + every`, and so on, in seconds; see `cron.WallTimes`."""

    first: int
    every: int
    follows_real_time: bool = False

    def first_from(self, wall: int) -> int:
        """See `Pattern.first_from`."""
        return self.first + max(0, -((self.first - wall) // self.every)) * self.every

    def count(self, start: int, stop: int) -> int:
        """See `Pattern.count`."""
        return len(range(self.first_from(start), stop, self.every))


@dataclass(frozen=True, slots=True)
class Timetable:
    """The due instants that a schedule has still to deal with.

    Attributes:
        spec: The schedule.
        nominal: Its nominal instants, without its start and end.
        after: Only nominal instants after this one count; None = all do.
        owed: Nominal and due instants from before an edit. They precede all others.
    """

    spec: ScheduleSpec
    nominal: Calendar | Interval
    after: Instant | None = None
    owed: tuple[tuple[Instant, Instant], ...] = ()

    @property
    def end_at(self) -> Instant | None:
        """The upper bound of the nominal instants; None = there is none."""
        spec = self.spec
        if not spec.every or spec.start_at is None or spec.end_at is None:
            return spec.end_at
        # An interval's start is rounded up, which must not push its last occurrence past the end.
        precision = MILLISECOND if isinstance(self.nominal, Interval) else SECOND
        return spec.end_at + -spec.start_at % precision

    def next_after(self, instant: Instant) -> Instant | None:
        """The first due instant strictly after this one; None = never again."""
        return next(iter(self.upcoming(instant, 1)), None)

    def upcoming(self, after: Instant, count: int) -> list[Instant]:
        """The first `count` due instants strictly after this one."""
        return self.between(after + 1, LAST_INSTANT, count)

    def between(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """The first `limit` due instants of a range."""
        owed = self._owed_between(start, end)[:limit]
        nominal = self.nominal.between(*self._nominal_range(start, end), limit - len(owed))
        return [*owed, *map(self.due_of, nominal)]

    def latest(self, start: Instant, end: Instant, limit: int) -> list[Instant]:
        """The last `limit` due instants of a range, in order."""
        nominal = self.nominal.latest(*self._nominal_range(start, end), limit)
        found = [*self._owed_between(start, end), *map(self.due_of, nominal)]
        return found[max(0, len(found) - limit) :]

    def count(self, start: Instant, end: Instant) -> int:
        """How many due instants a range has."""
        owed = self._owed_between(start, end)
        return len(owed) + self.nominal.count(*self._nominal_range(start, end))

    def nominal_of(self, due: Instant) -> Instant:
        """The nominal instant of a due one, which names its occurrence."""
        if self.owed and due <= self.owed[-1][1]:
            return self.owed[bisect_left(self.owed, due, key=itemgetter(1))][0]
        jitter = self.spec.jitter
        return self.nominal.latest(due - jitter, due, 1)[0] if jitter else due

    def offset_s(self, nominal: Instant) -> int | None:
        """Its zone's offset at an instant; None if local times do not name its occurrences."""
        calendar = self.nominal
        if isinstance(calendar, Interval) or calendar.pattern.follows_real_time:
            return None
        return None if self.spec.zone == "UTC" else calendar.zone.offset_at(nominal // SECOND)

    def advanced(self, processed: Instant) -> Timetable:
        """The timetable that remains once everything due by this instant is dealt with."""
        after = self._first_nominal_from(processed + 1) - 1 if self.spec.jitter else processed
        if self.after is not None:
            after = max(after, self.after)
        owed = tuple(pair for pair in self.owed if pair[1] > processed)
        return Timetable(self.spec, self.nominal, after, owed)

    def _owed_between(self, start: Instant, end: Instant) -> list[Instant]:
        return [due for _, due in self.owed if start <= due <= end]

    def due_of(self, nominal: Instant) -> Instant:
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
        if self.after is not None:
            start = max(start, self.after + 1)
        if spec.start_at is not None:
            start = max(start, spec.start_at)
        last = self.end_at
        return start, end if last is None else min(end, last)

    def _first_nominal_from(self, instant: Instant) -> Instant:
        """A bound from which on every nominal instant is due at or after this instant."""
        before = self.nominal.latest(instant - self.spec.jitter, instant - 1, 1)
        return before[0] if before and self.due_of(before[0]) >= instant else instant


def timetable(spec: ScheduleSpec, calendar: Calendar | None, anchor_at: Instant) -> Timetable:
    """The timetable of a schedule; `calendar` is None for an interval.

    An interval is first due at its start, or else one interval after its anchor.
    """
    if calendar is not None:
        return Timetable(spec, calendar)
    if spec.start_at is None:
        return Timetable(spec, Interval(anchor_at // SECOND * SECOND + spec.every, spec.every))
    return Timetable(spec, Interval(-(-spec.start_at // MILLISECOND) * MILLISECOND, spec.every))


def has_local_days(spec: ScheduleSpec) -> bool:
    """Whether a schedule is an interval of whole days in a zone of its own."""
    return bool(spec.every) and spec.every % (DAY * SECOND) == 0 and spec.zone != "UTC"


def stored_timetable(stored: StoredSchedule, calendar: Calendar | None) -> Timetable | None:
    """What remains of a schedule; `calendar` is None for an interval.

    Returns None if the schedule counts local days in a zone that is not known any more.
    """
    spec = stored.spec
    if calendar is None and stored.counts_local_days:
        zone = load_zone(spec.zone)
        if zone is None:
            return None
        every = spec.every // SECOND
        origin = (
            stored.anchor_at // SECOND if spec.start_at is None else -(-spec.start_at // SECOND)
        )
        first = origin + zone.offset_at(origin) + (every if spec.start_at is None else 0)
        calendar = Calendar(LocalInterval(first, every), zone, Gap(spec.gap), Fold(spec.fold))
    nominal = timetable(spec, calendar, stored.anchor_at).nominal
    return Timetable(spec, nominal, stored.nominal_at, stored.owed)
