"""Checks that decoded rows are safe for the engine to use.

A damaged row may still decode: an unknown status, a negative wait, policy number 77. The engine
relies on admission's checks, so such rows are quarantined like undecodable ones. The bounds are
those of admission or wider, so anything ever admitted is valid.
"""

from __future__ import annotations

from math import isfinite

from msgspec.structs import astuple, replace

from cronoq_server.engine.model import (
    MILLISECOND,
    YEAR,
    Dependency,
    EdgeCondition,
    EntryKind,
    EntryState,
    MissPolicy,
    Overlap,
    PastAttempt,
    Priority,
    Progress,
    RetryPolicy,
    ScheduleSpec,
    Status,
    Supersede,
    TaskSpec,
)
from cronoq_server.engine.mutations import (
    JournalEntry,
    JournalState,
    ResourceResized,
    StoredSchedule,
)

INSTANT_MAX = (1 << 63) - 1 - 2 * YEAR
"""Bound on instants, both ways: the latest that admission accepts, with room for sums."""

ID_BOUND = 1 << 64
COUNT_BOUND = 1 << 53
POLICIES = {"gap": 2, "fold": 3, "catch_up": 3}
"""The number of values of each schedule policy; stores do not import the enums."""


def is_instant(instant: int | None) -> bool:
    """Whether this may be a wall instant, or none."""
    return instant is None or -INSTANT_MAX <= instant <= INSTANT_MAX


def is_valid_spec(spec: TaskSpec) -> bool:
    """Whether a stored spec is valid. Recovery asks this of every task with a spec of its own."""
    durations = (
        spec.deadline_in,
        spec.start_in,
        spec.tolerance,
        spec.duration_hint,
        spec.timeout,
        spec.delay,
        spec.expires_in,
        spec.max_delay,
    )
    for length in durations:
        if length is not None and not 0 <= length <= YEAR:
            return False
    for instant in (spec.deadline_at, spec.start_at, spec.not_before):
        if instant is not None and not is_instant(instant):
            return False
    return (
        spec.priority in _PRIORITIES
        and spec.on_miss in _MISS_POLICIES
        and spec.supersede in _SUPERSEDES
        and bool(spec.pool)
        and spec.starter >= 0
        and (spec.inherited is None or all(map(is_instant, astuple(spec.inherited))))
        and (spec.retry is None or _is_policy(spec.retry))
        and (not spec.resources or all(0 < amount < 1 << 32 for _, amount in spec.resources))
        and (not spec.dependencies or all(map(_is_edge, spec.dependencies)))
    )


_PRIORITIES = frozenset(Priority)
_MISS_POLICIES = frozenset(MissPolicy)
_SUPERSEDES = frozenset(Supersede)
_CONDITIONS = frozenset(EdgeCondition)


def _is_edge(edge: Dependency) -> bool:
    return edge.condition in _CONDITIONS and (
        isinstance(edge.target, str) or 0 < edge.target < ID_BOUND
    )


def _is_policy(retry: RetryPolicy) -> bool:
    return (
        0 <= retry.max_attempts < 1 << 32
        and 0 <= retry.initial_backoff <= YEAR
        and 0 <= retry.max_backoff <= YEAR
        and isfinite(retry.multiplier)
        and retry.multiplier >= 0
    )


def is_valid_history(history: tuple[PastAttempt, ...], progress: Progress | None) -> bool:
    """Whether a stored attempt history is valid."""
    if progress is not None and progress.fraction is not None and not isfinite(progress.fraction):
        return False
    return all(
        0 <= past.number < COUNT_BOUND and is_instant(past.started_at) and is_instant(past.ended_at)
        for past in history
    )


_COMPENSATED_ENDS = (Status.FAILED, Status.DEAD_LETTERED, Status.CANCELLED)


def is_valid_journal(state: JournalState) -> bool:
    """Whether this may be the state of a journal."""
    return (
        0 <= state.rows < 1 << 31
        and 0 <= state.size < COUNT_BOUND
        and all(is_instant(wait.limit_at) and wait.subtask >= 0 for wait in state.waits)
        and all(1 <= row <= state.rows for row, _, _ in state.unread)
        and all(0 <= count < 1 << 32 for count in (state.generation, state.compensations))
        and all(is_instant(wait.limit_in) for wait in state.waits)
        and (state.position or 0) >= 0
        and (not state.priority or state.priority in _PRIORITIES)
        and is_instant(state.not_before)
        and (state.ending is None or state.ending.status in _COMPENSATED_ENDS)
    )


def is_valid_entry(entry: JournalEntry) -> bool:
    """Whether this may be a row of a journal."""
    return (
        0 <= entry.kind <= len(EntryKind)
        and 0 <= entry.state <= len(EntryState)
        and 0 <= entry.status <= len(Status)
        and min(entry.attempt, entry.signal_row, entry.subtask) >= 0
        and is_instant(entry.at)
        and is_instant(entry.limit_at)
        and is_instant(entry.began_at)
        and all(0 <= count < 1 << 32 for count in (entry.generation, entry.tries))
        and min(entry.overlaps, entry.withheld) >= 0
        # A compensation may leave its pool and its priority to its starter.
        and (entry.spec is None or is_valid_spec(replace(entry.spec, pool="-", priority=1)))
    )


def is_valid_schedule(stored: StoredSchedule) -> bool:
    """Whether a stored schedule is valid."""
    spec: ScheduleSpec = stored.spec
    return (
        bool(spec.name)
        and 1 <= spec.overlap <= len(Overlap)
        and all(1 <= getattr(spec, name) <= most for name, most in POLICIES.items())
        and is_valid_spec(spec.template)
        and is_instant(stored.put_at)
        and is_instant(stored.processed_at)
        and is_instant(stored.next_at)
        and is_instant(stored.nominal_at)
        and all(
            is_instant(at) and is_instant(due) and at % MILLISECOND == 0 for at, due in stored.owed
        )
        and is_instant(stored.skipped_at)
        and all(is_instant(at) for one in stored.skips for at in (one.first, one.last, one.at))
        and 0 <= stored.last_task < ID_BOUND
        and 0 <= stored.first_task < ID_BOUND
        and 0 <= stored.skipped < COUNT_BOUND
    )


def is_valid_size(resized: ResourceResized) -> bool:
    """Whether a resource may have this size."""
    return bool(resized.name) and all(
        0 <= number < ID_BOUND for number in (resized.permits, resized.rate, resized.burst)
    )
