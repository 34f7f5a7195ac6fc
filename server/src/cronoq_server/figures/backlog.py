"""Judges whether a pool keeps up, from its ready tasks over the last minutes.

The trend is measured on the backlog itself, not as submits less ends, since tasks that are
scheduled, blocked or retrying are no work for the pool yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from cronoq_server.engine import SECOND, PoolView, Status
from cronoq_server.figures.intervals import Sample

LOOKS_BACK_S: Final = 300
KEEPS_UP_WITHIN: Final = 10 * SECOND
MEASURED_OVER_MIN: Final = 15 * SECOND
PEAK_AGE_MIN: Final = 60 * SECOND
"""A burst is measured from its peak. One that recurs every minute never has a peak this old."""

STEADY_SHARE: Final = 0.05
"""A backlog is steady if it changes by less than this share of the pool's throughput."""


class Trend(StrEnum):
    """See `Backlog.trend` in the contract."""

    KEEPING_UP = "keeping_up"
    DRAINING = "draining"
    STEADY = "steady"
    GROWING = "growing"
    STALLED = "stalled"
    PAUSED = "paused"
    UNKNOWN = "unknown"


class Outlook(NamedTuple):
    """A trend, the backlog's change per second, and the seconds until it is gone."""

    trend: Trend
    growth_per_s: float = 0.0
    drained_in_s: float | None = None


def outlook(
    pool: PoolView, now: Sample, past: Sequence[Sample], ended_per_s: float, has_started: bool
) -> Outlook:
    """Judges a pool by its recent samples; `has_started` is whether an attempt lately did."""
    growth = _growth(now, past)
    startable = now.ready - pool.unstartable
    if pool.paused or 0 < now.ready == pool.of_paused_kinds:
        trend = Trend.PAUSED
    elif pool.is_down and (now.ready or pool.busy or pool.by_status[Status.RETRYING]):
        trend = Trend.STALLED  # probes start attempts and renew waits, but are no progress
    elif pool.oldest_ready_at is None or now.at - pool.oldest_ready_at < KEEPS_UP_WITHIN:
        trend = Trend.KEEPING_UP
    elif pool.busy <= pool.hung and not (has_started and pool.capacity > pool.hung and startable):
        trend = Trend.STALLED
    elif growth is None:
        trend = Trend.UNKNOWN
    elif abs(growth) <= STEADY_SHARE * ended_per_s:
        trend = Trend.STEADY
    elif growth > 0:
        trend = Trend.GROWING
    elif not startable:
        return Outlook(Trend.STEADY)
    elif pool.refilled_in is None:
        trend = Trend.DRAINING
    else:
        return Outlook(Trend.DRAINING, growth, max(startable / -growth, pool.refilled_in / SECOND))
    return Outlook(trend, growth or 0.0)


def _growth(now: Sample, past: Sequence[Sample]) -> float | None:
    """The change per second since the backlog was last empty, or last turned.

    With samples a minute apart, `0 900 700 500` is measured from 900. In `900 100 200 300` that
    peak has been worked off and says nothing about the rise, which is measured from 100.

    In `9000 30 20 10`, as after a bulk cancel, the rate since the peak would long have drained
    the 30. It no longer holds, so the change is measured from there.
    """
    if not now.ready:
        return None
    emptied_at = max((one.at for one in past if not one.ready), default=0)
    samples = [one for one in (*past, now) if one.at >= emptied_at]
    base = min(samples, key=lambda one: (one.at, one.ready))
    while now.at - (peak := _peak(samples, now)).at >= PEAK_AGE_MIN:
        base = peak
        later = (one for one in samples if one.at > peak.at)
        low = min(later, key=lambda one: (one.ready, -one.at), default=now)
        if now.at - low.at < PEAK_AGE_MIN:
            break
        base, samples = low, [one for one in samples if one.at >= low.at]
    if now.at - base.at < MEASURED_OVER_MIN:
        return None
    for one in sorted(samples, key=lambda one: one.at):
        age = now.at - one.at
        is_overdue = one.ready + _rate(base, now) * age / SECOND < 0
        if one.at > base.at and age >= PEAK_AGE_MIN and is_overdue:
            base = one
    return _rate(base, now)


def _peak(samples: Sequence[Sample], now: Sample) -> Sample:
    """The latest of the highest samples. A recent one is as old as the backlog has stood at it."""
    peak = max(samples)
    if now.at - peak.at >= PEAK_AGE_MIN:
        return peak
    for one in sorted(samples, key=lambda one: (one.at, one.ready), reverse=True):
        if one.at < peak.at:
            if one.ready != peak.ready:
                break
            peak = one
    return peak


def _rate(base: Sample, now: Sample) -> float:
    return (now.ready - base.ready) * SECOND / (now.at - base.at)
