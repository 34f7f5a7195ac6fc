"""Records calls and disruptions, to find calls that failed without an excuse.

A disruption excuses calls by their entry shard and the shard of their task.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

NEVER_YET = float("inf")
FRONT = ""
"""The entry of a call through the common address."""

SPANS = "find"
"""The kind of call that asks every shard about one task."""
READS = frozenset({SPANS, "list", "snapshot"})
"""Calls that span shards, and so wait for one whose outage is not yet noticed."""

MARKER = "marker"
"""The kind of the tasks, one in each shard, by which an answer shows that it has a shard."""

Excuse = Callable[[str, str], bool]


@dataclass(frozen=True, slots=True)
class Call:
    """A call to the shard `entry` (or `FRONT`) about the shard `subject`; `error` may be empty."""

    what: str
    entry: str
    subject: str
    began: float
    ended: float
    error: str = ""

    @property
    def took_ms(self) -> float:
        """How long the caller has waited."""
        return 1e3 * (self.ended - self.began)


@dataclass(slots=True)
class Disruption:
    """A fault's timeline, and which calls it excuses by entry and subject.

    It `began`, was `noticed` by all servers, was `undone`, and `ended` for all servers; instants
    that have not come are infinite. If it `is_leaky`, some answers may still arrive in time.
    """

    kind: str
    excuses: Excuse
    began: float = field(default_factory=time.monotonic)
    noticed: float = NEVER_YET
    undone: float = NEVER_YET
    ended: float = NEVER_YET
    is_leaky: bool = False

    def overlaps(self, began: float, ended: float) -> bool:
        """Whether it was there at any time within a period."""
        return self.began <= ended and began <= self.ended


class Record:
    """All calls of a scenario in order of completion, and all disruptions in order of start."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.disruptions: list[Disruption] = []

    @contextmanager
    def disruption(self, kind: str, excuses: Excuse) -> Iterator[Disruption]:
        """Records a disruption that lasts as long as the block."""
        disruption = Disruption(kind, excuses)
        self.disruptions.append(disruption)
        try:
            yield disruption
        finally:
            disruption.ended = time.monotonic()

    def during(self, began: float, ended: float) -> list[Disruption]:
        """The disruptions that overlap a period."""
        return [one for one in self.disruptions if one.overlaps(began, ended)]

    def unexcused(self) -> list[Call]:
        """The calls that failed although no disruption excuses them."""
        return [
            call
            for call in self.calls
            if call.error
            and not any(
                one.excuses(call.entry, call.subject) for one in self.during(call.began, call.ended)
            )
        ]

    def latencies(self) -> dict[str, list[float]]:
        """Sorted latencies (ms) of unaffected direct calls, by concurrent disruption or `none`."""
        found: dict[str, list[float]] = {}
        for call in self.calls:
            if call.entry == FRONT or call.error or call.what in READS:
                continue
            there = self.during(call.began, call.ended)
            if any(one.excuses(call.entry, call.subject) for one in there):
                continue
            kind = there[0].kind if there else "none"
            found.setdefault(kind, []).append(call.took_ms)
        return {kind: sorted(values) for kind, values in found.items()}

    def errors(self) -> Counter[str]:
        """Counts the failed calls by error."""
        return Counter(call.error for call in self.calls if call.error)


def quantile(ordered: Sequence[float], share: float) -> float:
    """The value below which this share of an ascending list lies."""
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]
