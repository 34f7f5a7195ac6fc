"""Checks that every nominal instant of a schedule is created once or counted, through all edits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from cronoq_server.engine.events import Event, PutSchedule, RemoveSchedule
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.mutations import ScheduleRemoved, ScheduleSaved, StoredSchedule
from cronoq_server.engine.schedules.cron import Calendar, Fold, Gap, parse
from cronoq_server.engine.schedules.timetable import timetable
from cronoq_server.stores.base import Batch

ACCOUNTED = "every instant of a schedule is accounted for"
ONCE = "no instant of a schedule is created twice"


@dataclass
class _Tally:
    """One schedule, from its first put to its removal.

    Attributes:
        stored: Its last saved state.
        until: The instant up to which `nominal` counts.
        nominal: The instants that its definitions have had, each during its time.
        created: The instants that it created, as they stand in keys.
        backfilled: Those that a backfill created.
        is_void: Whether it cannot be checked, since it was rewound or replaced unseen.
    """

    stored: StoredSchedule
    until: int
    nominal: int = 0
    created: set[str] = field(default_factory=set)
    backfilled: set[str] = field(default_factory=set)
    is_void: bool = False

    def count_until(self, instant: int) -> None:
        """Adds the instants of the current definition up to this one."""
        spec = replace(self.stored.spec, jitter=0)
        calendar = (
            parse(spec.cron, spec.zone, Gap(spec.gap), Fold(spec.fold)) if spec.cron else None
        )
        assert calendar is None or isinstance(calendar, Calendar)
        if instant > self.until:
            times = timetable(spec, calendar, self.stored.anchor_at)
            self.nominal += times.count(self.until + 1, instant)
            self.until = instant


class ScheduleProgress:
    """Compares what schedules create and skip with the instants of their definitions."""

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        self._broken = broken
        self._tallies: dict[str, _Tally] = {}
        self._instants: dict[str, set[str]] = {}  # all instants ever created under each name
        self._replaced: set[str] = set()

    def stepped(self, happened: Sequence[Event]) -> None:
        """Notes schedules that are removed and put in one step, which is written as a put."""
        removed = {event.name for event in happened if type(event) is RemoveSchedule}
        if removed:
            put = {event.spec.name for event in happened if type(event) is PutSchedule}
            self._replaced |= removed & put

    def note_submitted(self, key: str) -> None:
        """Notes that a caller may take the key of an occurrence."""
        name, _, instant = key.partition("@")
        self._instants.setdefault(name, set()).add(instant)

    def after(self, batch: Batch) -> None:
        """Checks the schedules that a committed batch has saved."""
        saved: dict[str, None] = {}
        removed: set[str] = set()
        for mutation in batch.others:
            if isinstance(mutation, ScheduleRemoved):
                removed.add(mutation.name)
                self._tallies.pop(mutation.name, None)
            elif isinstance(mutation, ScheduleSaved):
                name = mutation.schedule.spec.name
                saved[name] = None
                # The tasks of a batch cannot be told apart between two schedules of one name.
                self._advance(mutation.schedule).is_void |= (
                    name in removed or name in self._replaced
                )
        for row in batch.inserted if saved else ():
            name = dict(row.spec.tags).get(SCHEDULE_TAG, "")
            if name in saved:
                self._note(name, row.spec.key.partition("@")[2], row.spec.start_at is None)
        for name in saved.keys() - removed:
            self._check(name)

    def _advance(self, stored: StoredSchedule) -> _Tally:
        assert stored.nominal_at is not None
        tally = self._tallies.setdefault(stored.spec.name, _Tally(stored, stored.put_at))
        is_put = stored.put_at != tally.stored.put_at
        if stored.nominal_at < tally.until and not (is_put and stored.put_at >= tally.until):
            tally.is_void = True  # the clock was set back
        if _timing(stored) != _timing(tally.stored):
            tally.count_until(stored.put_at)
        tally.stored = stored
        tally.count_until(stored.nominal_at)
        return tally

    def _note(self, name: str, instant: str, is_by_hand: bool) -> None:
        if len(instant) == len("2026-01-01T00:00:00.000000000Z"):
            return  # a trigger
        self._instants.setdefault(name, set()).add(instant)
        tally = self._tallies.get(name)
        if tally is None or tally.is_void:
            return
        if is_by_hand:
            tally.backfilled.add(instant)
        elif instant in tally.created or instant in tally.backfilled:
            self._broken(ONCE, f"{name}: {instant}")
        else:
            tally.created.add(instant)

    def _check(self, name: str) -> None:
        tally = self._tallies[name]
        stored = tally.stored
        handled = len(tally.created) + stored.skipped + len(stored.owed)
        # An instant whose key exists is neither created nor counted.
        preempted = len(self._instants.get(name, set()) - tally.created)
        if not tally.is_void and not handled <= tally.nominal <= handled + preempted:
            self._broken(
                ACCOUNTED,
                f"{name}: {tally.nominal} instants, {len(tally.created)} created, "
                f"{stored.skipped} skipped, {len(stored.owed)} owed, {preempted} were there",
            )


def _timing(stored: StoredSchedule) -> tuple[object, ...]:
    spec = stored.spec
    return (
        spec.cron,
        spec.zone,
        spec.every,
        stored.anchor_at,
        spec.start_at,
        spec.end_at,
        spec.jitter,
    )
