"""Result types for stored errors and figures, and for backlogs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec


class TenantErrors(msgspec.Struct, frozen=True, kw_only=True):
    """One tenant's failed attempts, and its tasks that ended with an error."""

    tenant: str
    attempts: int
    failed: int


class ErrorGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The errors of one kind that have the same signature, whatever became of their tasks.

    Attributes:
        attempts: Attempts that failed with it.
        failed: Tasks that ended with it.
        redriven: Those of them that were redriven.
        recovered: Tasks that succeeded after this was their last error.
        tenants: The worst hit first.
        example_ids: Some of the tasks; they may have expired or been deleted.
    """

    pool: str
    kind: str
    signature: str
    attempts: int
    failed: int
    redriven: int
    recovered: int
    first_at: datetime
    last_at: datetime
    tenants: Sequence[TenantErrors]
    tenants_omitted: int
    example_ids: Sequence[int]


class ErrorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The largest groups of a window, which the server has widened to whole intervals.

    Attributes:
        partial: Errors of the selected tenants or kinds may be missing, since some count as
            `(other)`.
    """

    groups: Sequence[ErrorGroup]
    groups_omitted: int
    partial: bool = False
    since: datetime
    before: datetime
    unavailable_shards: Sequence[str]


class Times(msgspec.Struct, frozen=True, kw_only=True):
    """A distribution of times. Percentiles are within 5 % or 0.1 ms; all are 0 if the count is."""

    count: int
    mean_s: float
    p50_s: float
    p95_s: float
    p99_s: float
    max_s: float


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """What happened within a window.

    Attributes:
        ended: Tasks by the lower-case name of their status.
        wait: From ready to started.
        run: Of the attempts that succeeded, suspended or timed out.
    """

    submitted: int
    ended: Mapping[str, int]
    failed_attempts: int
    redriven: int
    wait: Times
    run: Times


class KindFigures(msgspec.Struct, frozen=True, kw_only=True):
    """One kind in two windows; `slowdown` is the ratio of its median run times, if known."""

    pool: str
    kind: str
    figures: Figures
    earlier: Figures
    slowdown: float | None


class FiguresReport(msgspec.Struct, frozen=True, kw_only=True):
    """The kinds of a window, which the server has widened; the most slowed comes first."""

    kinds: Sequence[KindFigures]
    omitted: int
    since: datetime
    before: datetime
    unavailable_shards: Sequence[str]


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a pool keeps up, judged by its ready tasks over the last five minutes.

    Attributes:
        trend: `keeping_up`, `draining`, `steady`, `growing`, `stalled`, `paused` or `unknown`.
        growth_per_s: Change of `ready`; negative while it shrinks.
        drained_in_s: When no task will be ready; None unless it is `draining`.
    """

    pool: str
    trend: str
    ready: int
    retrying: int
    oldest_ready_s: float
    submitted_per_s: float
    ended_per_s: float
    growth_per_s: float
    drained_in_s: float | None
