"""Finds the settings of a schedule that have no effect, or probably not the intended one."""

from __future__ import annotations

from cronoq_server.engine.model import (
    SECOND,
    Duration,
    Instant,
    Overlap,
    Refusal,
    TaskSpec,
)
from cronoq_server.engine.mutations import StoredSchedule
from cronoq_server.engine.schedules.cron import Fold, Gap
from cronoq_server.engine.schedules.cron_pattern import pitfalls, read_pattern
from cronoq_server.engine.schedules.timetable import has_local_days, stored_timetable


def schedule_warnings(stored: StoredSchedule) -> list[str]:
    """Returns a note for each such setting."""
    spec, template = stored.spec, stored.spec.template
    found = pitfalls(spec.cron, both_days=spec.both_days) if spec.cron else []
    if spec.every and spec.zone != "UTC" and not stored.counts_local_days:
        remedy = "use whole days or a cron expression"
        if has_local_days(spec):
            remedy = "change its start, or remove it and put it again"
        found.append(
            f"this interval counts elapsed time and ignores clock changes in {spec.zone}; "
            f"to keep the local time, {remedy}"
        )
    if (spec.gap, spec.fold) != (Gap.RUN_AFTER, Fold.FIRST) and _follows_real_time(stored):
        found.append("`gap` and `fold` have no effect, because this schedule follows real time")
    if _misses_its_start(stored):
        found.append(
            "nothing runs at the start, which is in the second pass of a repeated hour; "
            "set `fold` to `last`, or start an hour earlier"
        )
    if template.supersede and spec.overlap == Overlap.SKIP:
        found.append(
            "`supersede` cannot replace the previous occurrence, because overlap `skip` creates "
            "none while that one is live; set overlap to `allow`"
        )
    if template.delay:
        found.append(
            "the task's `delay` has no effect on occurrences, which start when they are due; "
            "it delays only triggers and backfills. Move the schedule, or use `jitter`"
        )
    return found


def outlasts_limits(spec: TaskSpec, lateness: Duration) -> bool:
    """Whether an occurrence would have ended by now, had it been created on time."""
    limits = (spec.expires_in, spec.deadline_in)
    return lateness > SECOND and any(limit is not None and limit < lateness for limit in limits)


def backfill_warnings(
    stored: StoredSchedule,
    created: int,
    foreign_keys: int,
    *,
    may_repeat: bool,
    is_past_retention: bool,
) -> list[str]:
    """Returns notes on the occurrences that do not run despite a backfill, or because of it."""
    found = _overlap_warnings(stored, created)
    if created > 1 and stored.spec.template.supersede:
        found.append(
            "with `supersede`, these occurrences can cancel each other; make one at a time"
        )
    if is_past_retention and stored.last_task:
        found.append(
            "some occurrences are older than the retention, so any that have run, run again"
        )
    if foreign_keys:
        found.append("occurrences were left out because tasks of another tenant have their keys")
    if may_repeat:
        found.append(
            "the database may have lost commits, and occurrences that ran in them run again with "
            "new step keys; check their effects"
        )
    return found


def range_warnings(stored: StoredSchedule, start: Instant, end: Instant) -> list[str]:
    """Returns notes on the parts of a backfill's range in which the schedule has no occurrences."""
    spec, found = stored.spec, []
    if spec.start_at is not None:
        # An interval loses an occurrence only if a whole period lies before its first.
        if start < spec.start_at and start <= spec.start_at - spec.every:
            found.append("the range begins before the schedule's start, so that part was left out")
    elif spec.every and start <= stored.anchor_at // SECOND * SECOND:
        found.append(
            "the range begins before this interval was put, so that part was left out; "
            "to include it, give the schedule an earlier start"
        )
    if spec.end_at is not None and end - 1 > spec.end_at:
        found.append("the range goes beyond the schedule's end, so that part was left out")
    return found


def _overlap_warnings(stored: StoredSchedule, created: int) -> list[str]:
    """Returns a note if a backfill's occurrences are skipped, or cause others to be."""
    if stored.spec.overlap == Overlap.QUEUE_ON_SUCCESS and stored.chain_broken:
        if not created:
            return [
                "`queue_on_success` has stopped this schedule, and a backfill does not repeat "
                "occurrences that ended as skipped; pause it, redrive them, and repair its chain"
            ]
        return [
            "`queue_on_success` has stopped this schedule, so backfilled occurrences end as "
            "skipped and run only if redriven; repair its chain before a backfill"
        ]
    is_active = stored.next_at is not None and not stored.paused
    if created and stored.spec.overlap == Overlap.SKIP and is_active:
        return [
            "overlap is `skip`, so occurrences that come due before the backfilled ones have "
            "ended are skipped; backfill those afterwards, or set overlap to `queue`"
        ]
    return []


def _misses_its_start(stored: StoredSchedule) -> bool:
    """Whether `fold` moves the first occurrence of an interval to before its start."""
    start = stored.spec.start_at
    if start is None or start <= stored.anchor_at or stored.spec.fold != Fold.FIRST:
        return False
    times = stored_timetable(stored, None) if stored.counts_local_days else None
    return times is not None and not times.nominal.between(start, start + SECOND, 1)


def _follows_real_time(stored: StoredSchedule) -> bool:
    if stored.spec.every:
        return not stored.counts_local_days
    pattern = read_pattern(stored.spec.cron)
    return not isinstance(pattern, Refusal) and pattern.follows_real_time
