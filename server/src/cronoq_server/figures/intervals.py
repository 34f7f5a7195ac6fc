"""The figures and the errors of one interval, each with bounded size.

Intervals can be added: sixty minutes give an hour, and a window is the sum of its intervals. What
passes a limit is counted under the name `(other)`, so totals stay right. These structs are stored,
so a new field goes last and has a default.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.marks import split
from cronoq_server.figures.times import Times

OTHER: Final = "(other)"
ERASED: Final = "(erased)"

GROUPS_MAX: Final = 200
TENANTS_MAX: Final = 1000
"""Tenants that all groups of an interval name together, beyond `TENANTS_MIN` each."""

TENANTS_MIN: Final = 5
EXAMPLES_MAX: Final = 3
VARIED_EXAMPLES_MAX: Final = 5
"""Beyond `EXAMPLES_MAX`, a task is added only if it lacks a tag that all examples have.

Erasure by that tag then sees that the error has hit someone else.
"""

Series: TypeAlias = tuple[str, str]
"""A pool and a kind."""

Group: TypeAlias = tuple[str, str, str]
"""A pool, a kind and a signature."""


class Counts(msgspec.Struct, array_like=True, gc=False):
    """What happened to the tasks of one series; `ended` is by the number of the status."""

    submitted: int = 0
    failed_attempts: int = 0
    redriven: int = 0
    ended: dict[int, int] = {}
    wait: Times = msgspec.field(default_factory=Times)
    run: Times = msgspec.field(default_factory=Times)

    def add(self, other: Counts) -> None:
        """Adds the counts of another interval or series."""
        self.submitted += other.submitted
        self.failed_attempts += other.failed_attempts
        self.redriven += other.redriven
        for status, count in other.ended.items():
            self.ended[status] = self.ended.get(status, 0) + count
        self.wait.add(other.wait)
        self.run.add(other.run)


class Sample(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """A pool's ready tasks at a wall instant. Of two samples, the higher or else later is more."""

    ready: int
    at: int


class Level(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The highest and the last sample of a pool."""

    peak: Sample
    last: Sample


class Figures(msgspec.Struct, array_like=True):
    """Counts by series, and levels by pool."""

    series: dict[Series, Counts] = {}
    levels: dict[str, Level] = {}

    def __bool__(self) -> bool:
        return bool(self.series or self.levels)

    def count(self, series: Series, counts: Counts, series_max: int) -> None:
        """Adds to one series."""
        if series not in self.series and len(self.series) >= series_max:
            series = (series[0], OTHER)
        if series not in self.series:
            self.series[series] = Counts()
        self.series[series].add(counts)

    def level(self, pool: str, level: Level) -> None:
        """Adds samples of one pool."""
        known = self.levels.get(pool, level)
        last = level.last if level.last.at >= known.last.at else known.last
        self.levels[pool] = Level(max(known.peak, level.peak), last)

    def add(self, other: Figures, series_max: int) -> None:
        """Adds another interval."""
        for series, counts in other.series.items():
            self.count(series, counts, series_max)
        for pool, level in other.levels.items():
            self.level(pool, level)


class Hits(msgspec.Struct, array_like=True, gc=False):
    """How an error hit one tenant; see `ErrorGroup` in the contract.

    A redrive or a recovery is counted in the interval of its error, which may have been stored long
    ago. Until they are added to that interval, such hits have no `first_at`. `marks` tell whose
    each example is; see `owners`.
    """

    attempts: int = 0
    failed: int = 0
    redriven: int = 0
    recovered: int = 0
    first_at: int = 0
    last_at: int = 0
    examples: list[int] = []
    marks: dict[int, bytes] = {}

    def add(self, other: Hits, examples_max: int = EXAMPLES_MAX) -> None:
        """Adds other hits."""
        self.attempts += other.attempts
        self.failed += other.failed
        self.redriven += other.redriven
        self.recovered += other.recovered
        self.first_at = min(self.first_at or other.first_at, other.first_at or self.first_at)
        self.last_at = max(self.last_at, other.last_at)
        for task_id in other.examples:
            marks = other.marks.get(task_id, b"")
            has_room = len(self.examples) < examples_max or self._adds_variety(marks)
            if has_room and task_id not in self.examples:
                self.examples.append(task_id)
                if marks:
                    self.marks[task_id] = marks

    def _adds_variety(self, marks: bytes) -> bool:
        if not 0 < len(self.marks) == len(self.examples) < VARIED_EXAMPLES_MAX:
            return False
        first, *others = self.marks.values()
        lacking = (one for one in split(first) if one not in marks)
        return any(all(one in other for other in others) for one in lacking)


class Errors(msgspec.Struct, array_like=True):
    """Hits by group and tenant; `named` is how many there are."""

    groups: dict[Group, dict[str, Hits]] = {}
    named: int = 0

    def __bool__(self) -> bool:
        return bool(self.groups)

    def count(
        self,
        group: Group,
        tenant: str,
        hits: Hits,
        *,
        may_create: bool = True,
        limits: tuple[int, int] = (GROUPS_MAX, TENANTS_MAX),
    ) -> None:
        """Adds to one tenant of one group; `limits` are the most groups and tenants."""
        groups_max, tenants_max = limits
        if group not in self.groups and len(self.groups) >= groups_max:
            group = (group[0], OTHER, OTHER)
        tenants = self.groups.get(group, {})
        is_full = self.named >= tenants_max and len(tenants) >= TENANTS_MIN
        if tenant and tenant not in tenants and is_full:
            tenant = OTHER
        if tenant not in tenants:
            if not may_create:
                return
            tenants[tenant] = Hits()
            self.groups[group] = tenants
            self.named += 1
        tenants[tenant].add(hits)

    def add(self, other: Errors) -> None:
        """Adds another interval. The outcome of an error that was lost or erased is dropped."""
        for group, tenants in other.groups.items():
            for tenant, hits in tenants.items():
                self.count(group, tenant, hits, may_create=bool(hits.first_at))

    def examples(self) -> Iterator[tuple[int, bytes]]:
        """All examples, with their marks."""
        for by_tenant in self.groups.values():
            for hits in by_tenant.values():
                yield from ((task_id, hits.marks.get(task_id, b"")) for task_id in hits.examples)

    def erase(self, tenants: Container[str], ids: Container[int]) -> bool:
        """Removes the names of tenants and tasks, but not their counts; true if there were any.

        A signature may quote a customer, so it is kept only with an example that was not erased.
        """
        is_changed = False
        for group, by_tenant in list(self.groups.items()):
            for tenant, hits in list(by_tenant.items()):
                kept = [] if tenant in tenants else [i for i in hits.examples if i not in ids]
                if kept == hits.examples:
                    continue
                is_changed, hits.examples = True, kept
                hits.marks = {i: marks for i, marks in hits.marks.items() if i in kept}
                if not kept:
                    del by_tenant[tenant]
                    erased = self.groups.setdefault((*group[:2], ERASED), {})
                    erased.setdefault("", Hits()).add(hits)
            if not by_tenant:
                del self.groups[group]
        return is_changed
