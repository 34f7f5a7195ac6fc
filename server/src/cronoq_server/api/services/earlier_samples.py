"""Turns stored figures into samples, so that the charts reach back before a restart or failover."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from msgspec.structs import replace

from cronoq_server.api.services.history import ENDS, PoolSample, Sample
from cronoq_server.engine import SECOND, Instant
from cronoq_server.figures.archive import DAY, HOUR, MINUTE, Window
from cronoq_server.figures.intervals import Figures
from cronoq_server.figures.recorder import Recorder

STORED_EPOCH: Final = -1
"""No leadership has it, so these samples' counters are never compared with those of a leader."""

COARSE_S: Final = 10 * MINUTE
FINE_FOR_S: Final = 6 * HOUR
"""Charts that reach back further have no point shorter than a few minutes."""

_EMPTY: Final = PoolSample(0, 0, 0, 0, 0, 0, 0.0, 0.0, 0.0)


async def earlier_samples(recorder: Recorder, before: Instant) -> list[Sample]:
    """Samples of the whole minutes in the day before an instant, from the first with figures.

    Raises:
        StoreError: The figures can't be read.
    """
    end = before // SECOND // MINUTE * MINUTE
    middle = (end - FINE_FOR_S) // COARSE_S * COARSE_S
    samples: list[Sample] = []
    for window, span in (
        (Window((end - DAY) // COARSE_S * COARSE_S, middle), COARSE_S),
        (Window(middle, end), MINUTE),
    ):
        added, pending = await _read(recorder, window, span)
        for start in range(*window, span):
            if not samples:
                if start not in added:
                    continue
                samples.append(Sample(start * SECOND, STORED_EPOCH, {}, 0.0, 0.0))
            pools = dict(samples[-1].pools)
            for name, more in added.get(start, {}).items():
                pools[name] = _sum(pools.get(name, _EMPTY), more)
            # A backlog stays as it was while nothing is recorded, such as without a leader.
            for name, count in pending.get(start, {}).items():
                pools[name] = replace(pools.get(name, _EMPTY), pending=count)
            samples.append(Sample((start + span) * SECOND, STORED_EPOCH, pools, 0.0, 0.0))
    for sample in samples:
        for name in samples[-1].pools:
            sample.pools.setdefault(name, _EMPTY)
    return samples


def own_baseline(recorder: Recorder, stored: Sample, own: Sample) -> Sample:
    """The leader's counters just after the last stored sample, with the epoch and pools of `own`.

    Its next sample comes up to two seconds later, and schedules fire in between.
    """
    pools = dict.fromkeys(own.pools, _EMPTY)
    for start, figures in recorder.first_minutes.items():
        if start * SECOND < stored.at:
            _add(pools, figures)
    return Sample(stored.at + 1, own.epoch, pools, 0.0, 0.0)


async def _read(
    recorder: Recorder, window: Window, span: int
) -> tuple[dict[int, dict[str, PoolSample]], dict[int, dict[str, int]]]:
    """What was counted in each interval and pool, and the pending tasks at its end."""
    added: defaultdict[int, dict[str, PoolSample]] = defaultdict(dict)
    pending: defaultdict[int, dict[str, int]] = defaultdict(dict)

    def take(start: int, figures: Figures) -> None:
        if not (figures.series or figures.levels or figures.pending):
            return
        start -= start % span
        _add(added[start], figures)
        pending[start] |= figures.pending

    await recorder.archive.read(Figures, window, recorder.wall // SECOND, take, span)
    return added, pending


def _add(pools: dict[str, PoolSample], figures: Figures) -> None:
    for (name, _), counts in figures.series.items():
        ended = tuple(counts.ended.get(status, 0) for status in ENDS)
        more = replace(
            _EMPTY, dispatched=counts.wait.count, waited_s=counts.wait.total, ended=ended
        )
        pools[name] = _sum(pools.get(name, _EMPTY), more)


def _sum(total: PoolSample, more: PoolSample) -> PoolSample:
    return replace(
        total,
        dispatched=total.dispatched + more.dispatched,
        waited_s=total.waited_s + more.waited_s,
        ended=tuple(a + b for a, b in zip(total.ended, more.ended, strict=True)),
    )
