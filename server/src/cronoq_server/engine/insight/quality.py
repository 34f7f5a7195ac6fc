"""Scheduling quality metrics of a pool, over a sliding window.

| figure | formula |
| --- | --- |
| priority adherence | dispatches before which no higher-scored task was passed over / dispatches |
| fixed-start hit rate | fixed starts that began within their tolerance / fixed starts decided |
| schedule efficiency | slots busy / slots that could have been busy = min(capacity, busy + ready) |
| waits | quantiles of the time from becoming ready to being dispatched |
| cost | slot-seconds that attempts have used under this leadership |

The window holds about the last `WINDOW` dispatches. Shares are 1 where nothing has been counted. A
task is passed over when one that was dispatched later in the same step, in the same pool, had a
higher score: fair shares, held slots and resources make that happen, a bug in the queue would too.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import groupby

import msgspec

from cronoq_server.engine.model import MILLISECOND, SECOND, Duration

WINDOW = 1000
"""Dispatches that the figures look back on."""

LATENCIES: tuple[Duration, ...] = tuple(
    [step * MILLISECOND for step in (1, 2, 5, 10, 20, 50, 100, 200, 500)]
    + [step * SECOND for step in (1, 2, 5, 10, 30, 60, 120, 300, 900, 3600, 21_600, 86_400)]
)
"""Upper bounds of the histogram buckets for waits and run times: a millisecond to a day."""


class Spread(msgspec.Struct, frozen=True, gc=False):
    """What a histogram holds at one moment.

    Attributes:
        bounds: Upper bound of each bucket, ascending; the last bucket has none.
        counts: How many values fell into each bucket, one more than there are bounds.
        total: The sum of all values.
    """

    bounds: tuple[int, ...] = ()
    counts: tuple[int, ...] = (0,)
    total: int = 0


class Histogram:
    """Counts values by size, for as long as this leadership lasts."""

    __slots__ = ("_bounds", "_counts", "_total")

    def __init__(self, bounds: Sequence[int] = LATENCIES) -> None:
        self._bounds = tuple(bounds)
        self._counts = [0] * (len(self._bounds) + 1)
        self._total = 0

    def count(self, value: int, times: int = 1) -> None:
        """Adds a value; one that equals a bound is within it."""
        self._counts[bisect_left(self._bounds, value)] += times
        self._total += value * times

    def count_all(self, values: list[int]) -> None:
        """Adds values, of which neighbours are often equal."""
        if len(values) == 1:
            self.count(values[0])
            return
        for value, equal in groupby(values):
            self.count(value, len(list(equal)))

    def spread(self) -> Spread:
        """All that has been counted."""
        return Spread(self._bounds, tuple(self._counts), self._total)


class Share:
    """A decaying hit ratio: when the window is full, both counts are halved."""

    __slots__ = ("_counted", "_hits")

    def __init__(self) -> None:
        self._hits = 0.0
        self._counted = 0.0

    def count(self, hits: int, of: int) -> None:
        """Adds `hits` of `of`."""
        self._hits += hits
        self._counted += of
        if self._counted > 2 * WINDOW:
            self._hits /= 2
            self._counted /= 2

    def retract_hit(self) -> None:
        """Takes one back, unless only an earlier leader has counted any."""
        if self._hits >= 1:
            self.count(-1, -1)

    @property
    def value(self) -> float:
        """The share, 1.0 if nothing has been counted."""
        return self._hits / self._counted if self._counted else 1.0


class Quality:
    """The figures of one pool.

    Attributes:
        adherence: Dispatches in order of score.
        starts: Fixed starts that were met.
        waits: Times from ready to dispatched of the last dispatches, nanoseconds.
        waited: The same of all dispatches, by size.
        ran: How long leases were out, by size, nanoseconds.
        lagged: How long after their instants occurrences were created, by size, nanoseconds.
        woke: Times from the end of a suspension to the next start, by size, nanoseconds.
    """

    __slots__ = ("adherence", "lagged", "ran", "starts", "waited", "waits", "woke")

    def __init__(self) -> None:
        self.adherence = Share()
        self.starts = Share()
        self.waits: deque[Duration] = deque(maxlen=WINDOW)
        self.waited = Histogram()
        self.ran = Histogram()
        self.lagged = Histogram()
        self.woke = Histogram()

    def count_waits(self, waits: list[Duration]) -> None:
        """Records the queue waits of dispatches."""
        self.waits.extend(waits)
        self.waited.count_all(waits)

    def wait_quantiles(self) -> tuple[float, float, float]:
        """Median, 90th and 99th percentile of the waits, in seconds; 0 without any."""
        waits = sorted(self.waits)
        if not waits:
            return 0.0, 0.0, 0.0
        # By nearest rank, like the stored figures.
        p50, p90, p99 = (waits[(len(waits) * share - 1) // 100] / SECOND for share in (50, 90, 99))
        return p50, p90, p99


def efficiency(capacity: int, busy: int, ready: int) -> float:
    """Busy slots divided by the slots that could be busy."""
    usable = min(capacity, busy + ready)
    return min(1.0, busy / usable) if usable > 0 else 1.0
