"""Remembers what a schedule has skipped, until backfills have covered it.

A range may be wider than what was skipped, but never narrower, so no skip is cleared too early.
"""

from __future__ import annotations

from itertools import pairwise

from msgspec.structs import replace

from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import Skip, StoredSchedule
from cronoq_server.engine.schedules.timetable import Timetable

RANGES_MAX = 8
"""They are written with every occurrence. Beyond this number, the closest two are merged."""


def with_skip(stored: StoredSchedule, count: int, skip: Skip) -> StoredSchedule:
    """Counts and notes skipped occurrences."""
    skips = list(stored.skips)
    if stored.skipped_at and not skips:  # an older server did not note which
        skips.append(Skip(0, stored.skipped_at, stored.skipped_at, stored.skip_reason))
    return _with_ranges(replace(stored, skipped=stored.skipped + count), [*skips, skip])


def covered(
    stored: StoredSchedule, times: Timetable, start: Instant, end: Instant
) -> StoredSchedule:
    """Clears the skips in a range, all of whose occurrences exist now."""
    if stored.spec.start_at is not None:
        start = max(start, stored.spec.start_at)
    if times.end_at is not None:
        end = min(end, times.end_at)
    left: list[Skip] = []
    for skip in stored.skips:
        if max(start, skip.first) > min(end, skip.last):
            left.append(skip)
            continue
        if skip.first < start:
            before = times.nominal.latest(skip.first, start - 1, 1)
            left.append(replace(skip, last=before[0] if before else start - 1))
        if end < skip.last:
            after = times.nominal.between(end + 1, skip.last, 1)
            left.append(replace(skip, first=after[0] if after else end + 1))
    return stored if tuple(left) == stored.skips else _with_ranges(stored, left)


def _with_ranges(stored: StoredSchedule, skips: list[Skip]) -> StoredSchedule:
    while len(skips) > RANGES_MAX:
        merged = [
            replace(later, first=min(one.first, later.first), last=max(one.last, later.last))
            for one, later in pairwise(skips)
        ]
        _, index = min((one.last - one.first, index) for index, one in enumerate(merged))
        skips[index : index + 2] = [merged[index]]
    at, reason = (skips[-1].at, skips[-1].reason) if skips else (0, "")
    return replace(stored, skips=tuple(skips), skipped_at=at, skip_reason=reason)
