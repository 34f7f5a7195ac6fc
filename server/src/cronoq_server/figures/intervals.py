"""The figures and the errors of one interval, each with bounded size.

Intervals can be added: sixty minutes give an hour, and a window is the sum of its intervals. What
passes a limit is counted under the name `(other)`, so totals stay right. These structs are stored,
so a new field goes last and has a default.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.marks import UNKNOWN, split
from cronoq_server.figures.owners import NOBODY, Customer
from cronoq_server.figures.times import Times

OTHER: Final = "(other)"
ERASED: Final = "(erased)"

GROUPS_MAX: Final = 200
TENANTS_MAX: Final = 1000
"""Tenants that all groups of an interval name together, beyond `TENANTS_MIN` each."""

TENANTS_MIN: Final = 5
EXAMPLES_MAX: Final = 3
OTHERS_MAX: Final = 16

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
    """The highest and the last sample of a pool, and when it was last empty, if it was."""

    peak: Sample
    last: Sample
    empty_at: int = 0


class Figures(msgspec.Struct, array_like=True):
    """Counts by series; by pool, levels and the last count of its pending tasks.

    With `is_sampled`, a pool without a level had no ready tasks. Otherwise they are unknown.
    `recorded_since` is when the first of its leaders began to record, perhaps long before.
    """

    series: dict[Series, Counts] = {}
    levels: dict[str, Level] = {}
    pending: dict[str, int] = {}
    is_sampled: bool = False
    recorded_since: int | None = None

    def __bool__(self) -> bool:
        return bool(self.series or self.levels or self.pending or self.is_sampled)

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
        self.levels[pool] = Level(
            max(known.peak, level.peak), last, max(known.empty_at, level.empty_at)
        )

    def note_recording(self, since: int) -> None:
        """Notes the wall instant at which a leader began to record."""
        if self.recorded_since is None or since < self.recorded_since:
            self.recorded_since = since

    def add(self, other: Figures, series_max: int) -> None:
        """Adds a later interval."""
        self.pending |= other.pending
        self.is_sampled |= other.is_sampled
        if other.recorded_since is not None:
            self.note_recording(other.recorded_since)
        for series, counts in other.series.items():
            self.count(series, counts, series_max)
        for pool, level in other.levels.items():
            self.level(pool, level)


class Hits(msgspec.Struct, array_like=True, gc=False):
    """How an error hit one tenant; see `ErrorGroup` in the contract.

    A redrive or a recovery is counted in the interval of its error, which may have been stored long
    ago. Until they are added to that interval, such hits have no `first_at`.

    `marks` tell whose each example is; see `owners`. `others` has the distinct marks of further
    tasks. Only these two keep a signature through an erasure, since only they can be erased later.
    Beyond `OTHERS_MAX`, and up to twice that, a task is added if it lacks a mark that all others
    have: after the orders 1 to 100 of one customer, that is the first of another. Of the remaining
    tasks, `rest` has only the marks that they share; it is None if there are no such tasks.

    `unstarted` are those of `failed` whose error is no attempt's. Each can recover, as can each of
    `attempts`.
    """

    attempts: int = 0
    failed: int = 0
    redriven: int = 0
    recovered: int = 0
    first_at: int = 0
    last_at: int = 0
    examples: list[int] = []
    marks: dict[int, bytes] = {}
    others: list[bytes] = []
    rest: bytes | None = None
    unstarted: int = 0

    def add(self, other: Hits, examples_max: int = EXAMPLES_MAX) -> None:
        """Adds other hits."""
        self.attempts += other.attempts
        self.failed += other.failed
        self.unstarted += other.unstarted
        self.redriven += other.redriven
        self.recovered += other.recovered
        self.first_at = min(self.first_at or other.first_at, other.first_at or self.first_at)
        self.last_at = max(self.last_at, other.last_at)
        for task_id in other.examples:
            if task_id in self.examples:
                continue
            marks = other.marks.get(task_id, b"")
            if len(self.examples) >= examples_max:
                self._add_other(marks)
                continue
            self.examples.append(task_id)
            if marks:
                self.marks[task_id] = marks
        for marks in other.others:
            self._add_other(marks)
        if other.rest is not None:
            self._add_rest(other.rest)

    def _add_other(self, marks: bytes) -> None:
        if marks in self.others:
            return
        # A task with unknown marks may be anybody's, so it must not keep a signature.
        if UNKNOWN not in marks and self._has_room_for(marks):
            self.others.append(marks)
        else:
            self._add_rest(marks)

    def _has_room_for(self, marks: bytes) -> bool:
        if len(self.others) < OTHERS_MAX:
            return True
        lacking = (one for one in split(self.others[0]) if one not in marks)
        return len(self.others) < 2 * OTHERS_MAX and any(
            all(one in other for other in self.others) for one in lacking
        )

    def _add_rest(self, marks: bytes) -> None:
        shared = split(marks if self.rest is None else self.rest)
        self.rest = b"".join(one for one in shared if one in marks)

    def forget(self, customer: Customer, ids: Container[int], *, is_whole: bool) -> bool:
        """Forgets a customer's tasks and these, or with `is_whole` all; true if there were any."""
        before = self.examples, self.others, self.rest
        self.examples = [i for i in self.examples if not is_whole and i not in ids]
        self.marks = {i: marks for i, marks in self.marks.items() if i in self.examples}
        self.others = [one for one in self.others if not is_whole and not customer.owns(one)]
        if is_whole or customer.owns(self.rest or b""):
            self.rest = None
        return before != (self.examples, self.others, self.rest)

    def forget_missing(self, missing: Container[int]) -> bool:
        """Forgets these examples, and the marks of further tasks; true if there were any."""
        has_further = bool(self.others or self.rest)
        if has_further:
            self.others, self.rest = [], b""
        return self.forget(NOBODY, missing, is_whole=False) or has_further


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
        """Adds to one tenant of one group; `limits` are the most groups and tenants.

        Without `may_create`, hits for a name that is missing go to `(other)`, if that exists.
        """
        groups_max, tenants_max = limits
        if group not in self.groups and (len(self.groups) >= groups_max or not may_create):
            group = (group[0], OTHER, OTHER)
        tenants = self.groups.get(group, {})
        is_full = self.named >= tenants_max and len(tenants) >= TENANTS_MIN
        if tenant and tenant not in tenants and (is_full or not may_create):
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

    def limit_to(self, errors: Errors) -> None:
        """Drops those of these outcomes whose errors a crash has lost from their interval.

        A longer interval cannot tell, and would credit them to other errors of their signature.
        """
        for group, tenants in self.groups.items():
            known = errors.groups.get(group, {})
            nameless = (*group[:2], ERASED), (group[0], OTHER, OTHER)
            if OTHER in known or OTHER in tenants or any(one in errors.groups for one in nameless):
                continue  # The errors may be counted there.
            for tenant, hits in tenants.items():
                own = known.get(tenant) or Hits()
                hits.redriven = max(0, min(hits.redriven, own.failed - own.redriven))
                unrecovered = own.attempts + own.unstarted - own.recovered
                hits.recovered = max(0, min(hits.recovered, unrecovered))

    def examples(self) -> Iterator[tuple[int, bytes]]:
        """All examples, with their marks."""
        for by_tenant in self.groups.values():
            for hits in by_tenant.values():
                yield from ((task_id, hits.marks.get(task_id, b"")) for task_id in hits.examples)

    def erase(
        self, customer: Customer, ids: Container[int], doubtful: Container[int] = ()
    ) -> dict[Group, bool]:
        """Removes what names a customer or these tasks, but no count.

        A signature may quote a customer, so it is kept only if it is known to have hit someone
        else. `doubtful` are those of the ids that may not be the customer's. Returns the groups
        that have changed, each with whether someone else may have lost its signature.
        """
        changed: dict[Group, bool] = {}
        for group, by_tenant in list(self.groups.items()):
            for tenant, hits in list(by_tenant.items()):
                is_doubtful = any(task_id in doubtful for task_id in hits.examples)
                if not hits.forget(customer, ids, is_whole=tenant in customer.whole_tenants):
                    continue
                changed.setdefault(group, False)
                if not hits.examples and not hits.others:
                    changed[group] |= is_doubtful or hits.rest is not None
                    self._keep_only_counts(group, tenant)
        return changed

    def erase_missing(self, missing: Container[int]) -> dict[Group, bool]:
        """Like `erase`, for tasks that are gone, whoever's they were.

        Only examples have ids, so only they can show that a signature hit a task that exists.
        """
        changed: dict[Group, bool] = {}
        for group, by_tenant in list(self.groups.items()):
            for tenant, hits in list(by_tenant.items()):
                if hits.forget_missing(missing):
                    changed.setdefault(group, False)
                    if not hits.examples:
                        changed[group] = True
                        self._keep_only_counts(group, tenant)
        return changed

    def _keep_only_counts(self, group: Group, tenant: str) -> None:
        hits = self.groups[group].pop(tenant)
        hits.rest = None
        erased = self.groups.setdefault((*group[:2], ERASED), {})
        erased.setdefault("", Hits()).add(hits)
        if not self.groups[group]:
            del self.groups[group]
