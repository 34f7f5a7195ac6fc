"""What the byte limit refuses, and the room that far-future tasks leave for today's work.

A call is checked against what was used before it, so the limit may be passed by one call. Nothing
here parks or sheds: a parked call takes memory itself, and a shed task leaves a record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from cronoq_server.engine.core.records import Pool
from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.memory.table import FAR_FUTURE
from cronoq_server.engine.model import (
    FAR_FUTURE_DETAIL,
    FAR_FUTURE_PERCENT,
    NO_WAIT_DETAIL,
    ErrorReason,
    Instant,
    Refusal,
    Status,
    TaskSpec,
)
from cronoq_server.engine.schedules.starts import start_of
from cronoq_server.engine.sequences.superseding import replacing

FINISHED_PERCENT: Final = 25
"""Share of the limit beyond which finished records are forgotten early; they must not fill it."""

FINISHED_MIN_PERCENT: Final = 1
"""Share that they keep beside any backlog, so that reading a recent end needs no look-up."""

CEILING_PERCENT: Final = 150
CEILING_CAP_PERCENT: Final = 85
"""Shares of the limit and of the process's cap up to which admitted work may grow."""

_HEAVY_TASK_BYTES = 16 * 1024  # That of one with many long tags.
_FAR = "tasks that start more than an hour later"


def limit(state: State) -> int:
    """The byte limit: the configured one, or less if the process would get near its cap."""
    configured, allowed = state.settings.max_memory_bytes, state.memory.pressure.limit
    return configured if configured < allowed else allowed


def ceiling(state: State) -> int:
    """The estimate beyond which nothing is added that can wait or be refused."""
    configured = state.settings.max_memory_bytes * CEILING_PERCENT // 100
    return min(configured, state.memory.pressure.bound(CEILING_CAP_PERCENT))


def is_full(state: State) -> bool:
    """Whether the byte limit is reached, or the real memory is used up."""
    return state.memory.used >= limit(state) or state.memory.pressure.is_exhausted


def is_overdrawn(state: State) -> bool:
    """Whether the ceiling is reached."""
    return state.memory.used >= ceiling(state)


def payload_budget(state: State) -> int | None:
    """Bytes of live tasks beyond which payloads are left to the store; None = they never are."""
    budget, pressure = state.settings.payload_budget, state.memory.pressure
    if budget is None:
        return None
    return 0 if pressure.is_high else min(budget, pressure.limit // 4)


def recovery_budget(state: State) -> int | None:
    """The same while the store is loaded; more would load what the last leader had left there."""
    budget = state.settings.payload_budget
    return None if budget is None else min(budget, state.memory.pressure.expected_limit // 4)


def history_budget(state: State) -> int | None:
    """Like `payload_budget`, for the histories of live tasks."""
    budget = payload_budget(state)
    return None if budget is None else budget // 2


def cache_budget(state: State) -> int:
    """Bytes of journal rows that may be cached."""
    return 0 if state.memory.pressure.is_high else limit(state) // 8


def full_refusal(state: State) -> Refusal:
    """The answer to a call for which there is no memory."""
    message = f"the server's memory for tasks is full ({_named(state)})"
    return Refusal(ErrorReason.QUEUE_FULL, message, (NO_WAIT_DETAIL,))


def shortage(state: State) -> str:
    """For people: which submits are refused for lack of memory; empty if none are."""
    if is_full(state):
        more = "; schedules and waits are held back too" if is_overdrawn(state) else ""
        return f"It is full, so submits are refused{more} ({_named(state)})."
    if not _has_far_bytes(state, 0):
        return f"Over {FAR_FUTURE_PERCENT} % is used, so {_FAR} are refused ({_named(state)})."
    return ""


def _named(state: State) -> str:
    configured, pressure = state.settings.max_memory_bytes, state.memory.pressure
    named = f"limits.max_memory_bytes {configured}"
    if pressure.is_exhausted:
        return (
            f"its cgroup or resource limit leaves no room beyond the {pressure.taken} bytes that "
            "the process takes"
        )
    if pressure.limit < configured:
        named += f", lowered to {pressure.limit} as the process nears its cap of {pressure.cap}"
    return named


def finished_that_fit(state: State) -> int:
    """How many finished records of the present mean size fit their share."""
    most, size = limit(state), state.memory.finished
    share = most * FINISHED_PERCENT // 100
    if state.settings.store_remembers:
        if state.memory.pressure.is_high:
            share //= 10
        # The store has these records, so they must not take the room that a backlog leaves.
        room = most - (state.memory.used - size)
        share = min(share, max(room // 2, most * FINISHED_MIN_PERCENT // 100))
    return share * len(state.tasks.finished) // size if size else share


def takes_far_future(state: State, pool_name: str, count: int) -> bool:
    """Whether so many far-future tasks surely leave room for others, so that none needs a check."""
    pool, weight = state.capacity.pools.get(pool_name), (count - 1) * _HEAVY_TASK_BYTES
    return pool is not None and _has_far_bytes(state, -weight) and _has_far_room(pool, count)


def memory_refusal(
    state: State, plan: Sequence[PlannedTask], wall: Instant, counted: int = 0
) -> Refusal | None:
    """Why there is no room for these new tasks; `counted` is their weight as a parked call."""
    exempt = replacing(state, plan)
    specs = [planned.spec for planned in plan if planned.index not in exempt]
    is_exhausted = state.memory.pressure.is_exhausted
    if specs and (is_exhausted or state.memory.used - counted >= limit(state)):
        return full_refusal(state)
    for name, count in Counter(spec.pool for spec in specs if _is_far(spec, wall)).items():
        pool = state.capacity.pools[name]
        if not _has_far_bytes(state, counted):
            return _far_refusal(
                f"no memory is left for {_FAR} ({FAR_FUTURE_PERCENT} % of {_named(state)})"
            )
        if not _has_far_room(pool, count):
            return _far_refusal(
                f"pool {name!r} has no room for more {_FAR} "
                f"({FAR_FUTURE_PERCENT} % of the default max_pending {pool.settings.max_pending})"
            )
    return None


def _far_refusal(message: str) -> Refusal:
    return Refusal(ErrorReason.QUEUE_FULL, message, (FAR_FUTURE_DETAIL,))


def _has_far_bytes(state: State, counted: int) -> bool:
    used = state.memory.used - counted
    return used * 100 < limit(state) * FAR_FUTURE_PERCENT


def _has_far_room(pool: Pool, count: int) -> bool:
    """Ready tasks do not count: they make room by themselves."""
    most = pool.settings.max_far_future
    return most is None or pool.pending - pool.counts[Status.READY] + count <= most


def _is_far(spec: TaskSpec, wall: Instant) -> bool:
    due = start_of(spec, wall)
    if due is None:
        due = wall + (spec.delay or 0) if spec.not_before is None else spec.not_before
        if spec.max_delay is not None:
            due = min(due, wall + spec.max_delay)
    return due > wall + FAR_FUTURE
