"""Keeps a schedule's progress through edits, backfills and clock changes.

Progress is a nominal instant, since due instants move when the jitter changes. An edit divides time
at that moment: the old definition has the nominal instants up to it, and the new one those after
it. Occurrences of the old definition that have not been created yet, because of jitter or a pause,
are stored as *owed*. They are then created or counted as skipped, like any other.

A daily schedule at midnight is edited at 02:00:

| edit | today's occurrence was | afterwards |
| --- | --- | --- |
| add jitter, which gives it 04:00 | created at 00:00 | it precedes the edit, and is not repeated |
| remove that jitter | due at 04:00 | it is owed, and due at once |
| shorten the jitter, which gives it 03:00 | due at 04:00 | it is owed, and due at 03:00 |
| move the end to yesterday | due at 04:00 | it is counted as skipped |
"""

from __future__ import annotations

from collections.abc import Set

from msgspec.structs import replace

from cronoq_server.engine.model import SECOND, Instant, Overlap, ScheduleSpec
from cronoq_server.engine.mutations import Anchor, Skip, StoredSchedule
from cronoq_server.engine.schedules.cron import Calendar, CatchUp
from cronoq_server.engine.schedules.skips import with_skip
from cronoq_server.engine.schedules.starts import tolerance_of
from cronoq_server.engine.schedules.table import Schedule
from cronoq_server.engine.schedules.timetable import Timetable, has_local_days, stored_timetable

ON_TIME_OWED_MAX = 10_000
"""How many on-time occurrences a backfill keeps waiting; each is written with the schedule."""

PAST_ANCHORS_MAX = 4
"""How many replaced intervals a schedule remembers."""

PAST_TENANTS_MAX = 4
"""How many replaced tenants a schedule remembers."""

_OFFSET_CHANGES = (1800 * SECOND, 3600 * SECOND)

_Owed = list[tuple[Instant, Instant]]


def new_schedule(
    spec: ScheduleSpec, calendar: Calendar | None, wall: Instant, old: StoredSchedule | None = None
) -> Schedule:
    """A schedule that begins at this instant. An unchanged interval keeps the timing of `old`.

    So does one that a worker brings back, or each restart during a rollout would postpone it.
    """
    anchor_at, counts_local_days = wall if spec.every else 0, has_local_days(spec)
    anchors = _anchors(old) if old else ()
    kept = next((one for one in anchors if one.every == spec.every), None)
    is_from_worker = spec.paused_in_code is not None
    if old and kept and (is_from_worker or old.spec.every == spec.every):
        anchor_at = kept.at
        if (kept.zone, kept.start_at) == (spec.zone, spec.start_at):
            counts_local_days = kept.counts_local_days
    stored = StoredSchedule(
        spec,
        put_at=wall,
        processed_at=wall,
        anchor_at=anchor_at,
        nominal_at=wall,
        counts_local_days=counts_local_days,
        past_anchors=tuple(one for one in anchors if one is not kept)[:PAST_ANCHORS_MAX],
    )
    times = stored_timetable(stored, calendar)
    return Schedule(stored, None) if times is None else continued(stored, times, wall)


def _anchors(stored: StoredSchedule) -> tuple[Anchor, ...]:
    """The anchors of its present and past intervals, latest first."""
    spec = stored.spec
    if not spec.every:
        return stored.past_anchors
    own = Anchor(spec.every, stored.anchor_at, spec.zone, spec.start_at, stored.counts_local_days)
    return own, *stored.past_anchors


def continued(stored: StoredSchedule, times: Timetable, processed: Instant) -> Schedule:
    """A schedule that goes on with this timetable, in which nothing is due by `processed`."""
    changed = replace(
        stored,
        processed_at=processed,
        nominal_at=times.after,
        owed=times.owed,
        next_at=times.next_after(processed),
    )
    return Schedule(changed, times)


def restored(stored: StoredSchedule, times: Timetable | None, wall: Instant) -> Schedule:
    """A schedule as a new leader loads it."""
    if times is not None and stored.next_at is None and times.end_at != stored.spec.end_at:
        # An older server ended such an interval one occurrence early, perhaps long ago.
        left_out = times.next_after(stored.processed_at)
        if left_out is not None:
            processed = left_out if left_out < wall else stored.processed_at
            return continued(stored, times.advanced(processed), processed)
    elif times is not None:
        stored = _with_current_zone_data(stored, times)
    return Schedule(stored, times)


def _with_current_zone_data(stored: StoredSchedule, times: Timetable) -> StoredSchedule:
    """Moves the next occurrence. The latest one may have moved too, and must not be repeated.

    That is guessed here unless the stored offset shows it; see `is_local_repeat`.
    """
    coming = times.next_after(stored.processed_at)
    must_guess = stored.spec.zone != "UTC" and not _shift_s(stored, times)
    if must_guess and coming is not None and coming < (stored.next_at or 0):
        nominal = times.nominal_of(coming)
        shift, gap = nominal - stored.latest_at, (stored.next_at or 0) - coming
        if shift in _OFFSET_CHANGES and shift < gap and _may_repeat_latest(stored, times, nominal):
            stored = replace(stored, latest_at=nominal, latest_offset_s=None)
    return replace(stored, next_at=coming)


def _may_repeat_latest(stored: StoredSchedule, times: Timetable, nominal: Instant) -> bool:
    """False if the stored offset shows that an occurrence has a later local time."""
    if stored.latest_offset_s is None or (offset_s := times.offset_s(nominal)) is None:
        return True
    return nominal + offset_s * SECOND <= stored.latest_at + stored.latest_offset_s * SECOND


def _shift_s(stored: StoredSchedule, times: Timetable) -> int:
    """By how much the current zone data delays the local time of the latest occurrence."""
    if stored.latest_offset_s is None or (offset_s := times.offset_s(stored.latest_at)) is None:
        return 0
    return stored.latest_offset_s - offset_s


def is_local_repeat(stored: StoredSchedule, times: Timetable, nominal: Instant) -> bool:
    """Whether an occurrence's local time has passed already, under earlier zone data.

    If "0,30 9 * * *" has run twice and new data sets the clocks back by an hour, 09:00 and 09:30
    come again, at other instants and so with other keys.
    """
    if nominal <= stored.latest_at or _shift_s(stored, times) <= 0:
        return False
    return _may_repeat_latest(stored, times, nominal)


def edited(old: Schedule, new: Schedule, owed_max: int) -> Schedule:
    """Gives a schedule that was just put the progress and the counts of the one that it replaces.

    Args:
        old: The replaced schedule.
        new: From `new_schedule`.
        owed_max: How many waiting occurrences are kept; catching up would skip earlier ones.
    """
    before, wall, times = old.stored, new.stored.put_at, new.timetable
    # An occurrence that is live now must still break an intact chain if it fails.
    keeps_chain = before.spec.overlap == Overlap.QUEUE_ON_SUCCESS and not before.chain_broken
    keeps_local_times = _local_times(before.spec) == _local_times(new.stored.spec)
    stored = replace(
        new.stored,
        first_task=before.first_task if keeps_chain else 0,
        first_put_at=before.first_put_at or before.put_at,
        last_task=before.last_task,
        latest_at=before.latest_at,
        latest_offset_s=before.latest_offset_s if keeps_local_times else None,
        skipped=before.skipped,
        skipped_at=before.skipped_at,
        skip_reason=before.skip_reason,
        skips=before.skips,
        past_tenants=_past_tenants(before, new.stored.spec.template.tenant),
    )
    if old.timetable is None or times is None:
        return Schedule(stored, times)
    if _timing(before) == _timing(stored):
        remaining = Timetable(stored.spec, times.nominal, before.nominal_at, before.owed)
        return continued(stored, remaining, before.processed_at)
    edit_at, waiting, dropped = _waiting(old.timetable, before.processed_at, wall, owed_max)
    if dropped:
        stored = with_skip(stored, dropped, _too_many(old, waiting, wall))
    owed = [
        (nominal, due if due <= edit_at else max(edit_at, times.due_of(nominal)))
        for nominal, due in waiting
        if _is_within_bounds(times, nominal)
    ]
    if outside := [at for at, _ in waiting if not _is_within_bounds(times, at)]:
        reason = "an edit moved its start or end past an occurrence that was waiting"
        stored = with_skip(stored, len(outside), Skip(outside[0], outside[-1], wall, reason))
    return _owing(stored, times, edit_at, owed)


def edited_timetable(
    old: StoredSchedule, calendar: Calendar | None, new: Schedule, owed_max: int
) -> Timetable | None:
    """The timetable that `new` would have after replacing `old`, which has this calendar."""
    return edited(Schedule(old, stored_timetable(old, calendar)), new, owed_max).timetable


def _past_tenants(before: StoredSchedule, tenant: str) -> tuple[tuple[str, int], ...]:
    """The `past_tenants` after an edit that gives a schedule this tenant."""
    known = (before.spec.template.tenant, before.last_task), *before.past_tenants
    return tuple((name, last) for name, last in known if name != tenant)[:PAST_TENANTS_MAX]


def backfilled(schedule: Schedule, created: Set[Instant], wall: Instant, owed_max: int) -> Schedule:
    """Takes the nominal instants that a backfill created off those that a schedule still owes."""
    stored, times = schedule.stored, schedule.timetable
    assert times is not None
    missed_before = wall - tolerance_of(stored.spec.template)
    # Catching up limits only the missed ones (SC-41).
    on_time = times.count(max(missed_before, stored.processed_at + 1), wall)
    most = owed_max + min(on_time, ON_TIME_OWED_MAX)
    until, waiting, dropped = _waiting(times, stored.processed_at, wall, most)
    owed = [pair for pair in waiting if pair[0] not in created]
    newest = max(created)
    # These are counted now, since the backfill cannot cover a skip that is noted after it.
    if dropped and (skip := _too_many(schedule, waiting, wall)).first <= newest:
        stored = with_skip(stored, dropped, skip)
    elif len(owed) == len(waiting):
        return schedule
    if stored.spec.catch_up == CatchUp.LATEST:
        # Otherwise one of these would pass for the latest, and run after a newer one.
        older = [at for at, due in owed if at < newest and due < missed_before]
        if older:
            reason = "a backfill had created a later occurrence, and catch_up is latest"
            stored = with_skip(stored, len(older), Skip(older[0], older[-1], wall, reason))
            owed = owed[len(older) :]
    return _owing(stored, times, until, owed)


def is_ahead_of(stored: StoredSchedule, wall: Instant) -> bool:
    """Whether a schedule has advanced beyond this instant."""
    return max(stored.processed_at, stored.nominal_at or 0) > wall


def rewound(stored: StoredSchedule, times: Timetable, wall: Instant) -> Schedule:
    """Lets a schedule go on from this instant, to which the clock was set back."""
    after = times.advanced(stored.processed_at).after
    assert after is not None
    owed = [(nominal, min(due, wall)) for nominal, due in times.owed if nominal <= wall]
    if (every := stored.spec.every) and (ahead := (stored.anchor_at - wall) // every) > 0:
        # An interval has no occurrence before its anchor.
        stored = replace(stored, anchor_at=stored.anchor_at - ahead * every)
        times = stored_timetable(stored, None) or times
    remaining = Timetable(times.spec, times.nominal, min(after, wall), tuple(owed))
    # An occurrence that was waiting for its jitter is due after `processed_at`, and so after now.
    return continued(stored, remaining, min(stored.processed_at, _before(owed, wall)))


def _too_many(schedule: Schedule, kept: _Owed, wall: Instant) -> Skip:
    """The waiting occurrences before those that are kept; there must be some."""
    assert schedule.timetable is not None
    times, end = schedule.timetable.advanced(schedule.stored.processed_at), kept[0][0] - 1
    assert times.after is not None
    punctual = Timetable(replace(times.spec, jitter=0), times.nominal, times.after)
    dropped = [at for at, _ in times.owed if at <= end]
    dropped += punctual.between(times.after, end, 1) + punctual.latest(times.after, end, 1)
    reason = "more occurrences were waiting than catch_up may create"
    return Skip(min(dropped, default=0), max(dropped, default=end), wall, reason)


def _waiting(
    times: Timetable, processed: Instant, wall: Instant, most: int
) -> tuple[Instant, _Owed, int]:
    """Finds the occurrences that are not dealt with although their nominal instants have passed.

    Returns:
        The instant up to which they count, which is `wall` unless the last leader's clock was
        ahead; the latest `most` of them; and the number of the earlier ones.
    """
    times = times.advanced(processed)
    assert times.after is not None
    until = max(wall, times.after)
    most = max(most, 1)  # the latest may be on time
    punctual = Timetable(replace(times.spec, jitter=0), times.nominal, times.after)
    latest = punctual.latest(times.after, until, most)
    waiting = [*times.owed, *((nominal, times.due_of(nominal)) for nominal in latest)][-most:]
    return until, waiting, len(times.owed) + punctual.count(times.after, until) - len(waiting)


def _owing(stored: StoredSchedule, times: Timetable, after: Instant, owed: _Owed) -> Schedule:
    remaining = Timetable(stored.spec, times.nominal, after, tuple(owed))
    return continued(stored, remaining, _before(owed, after))


def _before(owed: _Owed, instant: Instant) -> Instant:
    """This instant, or an earlier one at which none of these was due yet."""
    return min(instant, owed[0][1] - 1) if owed else instant


def _is_within_bounds(times: Timetable, nominal: Instant) -> bool:
    is_early = times.spec.start_at is not None and nominal < times.spec.start_at
    return not is_early and (times.end_at is None or nominal <= times.end_at)


def _local_times(spec: ScheduleSpec) -> tuple[object, ...]:
    return spec.cron, spec.zone, spec.every, spec.start_at


def _timing(stored: StoredSchedule) -> tuple[object, ...]:
    """Everything that decides when a schedule is due."""
    spec = stored.spec
    calendar = spec.cron, spec.zone, spec.gap, spec.fold, spec.both_days
    return *calendar, spec.every, spec.start_at, spec.end_at, spec.jitter
