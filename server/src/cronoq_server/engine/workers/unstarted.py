"""Undoes the start of an attempt whose lease came back unused.

That is done if its worker prefetches or is a webhook, if the task must not start late, or if its
worker drains and the start would keep older workers away.

The engine takes `task.attempt > 0` to mean that a task has started, so the number goes back too.
No handler has seen it, and the next lease has it again; lease ids only rise.

| the task | leased | given back | is then stored as |
| --- | --- | --- | --- |
| has never run | attempt 1 | attempt 0 | `READY`, which recovery takes for no change |
| has a start limit and skipped a number | attempt 2 | attempt 0 | the same |
| resumes after attempt 2 | attempt 3 | attempt 2 | `READY` with its journal, as after its wait |
| was rejected in attempt 1 | attempt 1 | attempt 1 | an open attempt, as after the rejection |

A stopping worker also gives back leases that were meant for a free slot. The lease of a retry has
dropped its message, and one may have met a fixed start that may run late. Such an
attempt stays open and is offered again, as after any other nack; for the fixed start, see
`needs_undo`.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Session, Task, TimerKind
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import SECOND, Instant, MissPolicy
from cronoq_server.engine.schedules.starts import hold_if_on_time, start_missed
from cronoq_server.engine.steps.keys import binds_keys
from cronoq_server.engine.tasks.missing import expire
from cronoq_server.engine.workers.prefetch import has_fixed_start

SEND_GRACE = SECOND
"""Time that any lease has for its commit, so that a limit of zero can be met."""


def has_start_limit(task: Task) -> bool:
    """Whether a leased task would have ended, had it got no lease in time."""
    return _is_first(task) and (task.expires_at is not None or _ends_on_miss(task))


def _is_first(task: Task) -> bool:
    return task.attempt == (1 if task.offers is None else task.offers.first_number)


def is_undo_wanted(task: Task, session: Session) -> bool:
    """Whether it matters that a lease which a worker gives back was never started."""
    return bool(session.prefetch) or needs_undo(task, session)


def needs_undo(task: Task, session: Session) -> bool:
    """Whether a start that stayed would lift a limit, or keep a stopping worker's successor away.

    After a rollback, that successor is an older worker.
    """
    return has_start_limit(task) or (session.is_draining and binds_keys(task, session))


def send_limit(task: Task, wall: Instant) -> Instant | None:
    """Until when a first lease made at `wall` may be sent; a stalled store can hold it up."""
    limits = (task.expires_at, task.miss_at if _ends_on_miss(task) else None)
    limit = min((at for at in limits if at is not None), default=None)
    return None if limit is None else max(limit, wall + SEND_GRACE)


def _ends_on_miss(task: Task) -> bool:
    return task.miss_at is not None and task.spec.on_miss in (MissPolicy.SKIP, MissPolicy.FAIL)


def undo_start(unit: UnitOfWork, task: Task, session: Session) -> bool:
    """Makes a task whose lease has ended what it was before; returns whether that is possible."""
    state = unit.state
    offers, journal = task.offers, state.steps.journals.get(task.id)
    if task.history or (offers is not None and offers.is_repeat):
        return False
    if has_fixed_start(task.spec) and not needs_undo(task, session):
        return False
    # A new leader knows repeats only of tasks with a limit, but these cases show an earlier run.
    has_run = not _is_first(task) if journal is None else journal.progressed
    if has_run:
        return False
    if offers is not None and _is_first(task):  # its next start skips those numbers again
        task.attempts_max -= offers.first_number - 1
        task.attempt = offers.first_number = 1
    task.attempt -= 1
    if not task.attempt:
        if task.miss_at is not None:  # it is counted again when it starts or misses
            state.capacity.pools[task.spec.pool].quality.starts.retract_hit()
        task.started_at = None
        if task.spec.step_key_prefix:
            state.renew_demand(task)
    elif offers is not None and offers.started_before is not None:
        task.started_at = offers.started_before
    return True


def restore_start_limits(unit: UnitOfWork, task: Task) -> None:
    """Applies expiry, miss policy and hold again to a queued task whose first start was undone.

    A timer that is due would fire only in the next step, after a free slot had taken the task.
    """
    expires_at, miss_at, wall = task.expires_at, task.miss_at, unit.now.wall
    if expires_at is not None:
        unit.state.timers.wall.arm(expires_at, TimerKind.EXPIRES, task)
    if miss_at is not None:
        unit.state.timers.wall.arm(miss_at, TimerKind.MISS, task)
        if _ends_on_miss(task) and miss_at < min(wall, expires_at or wall):
            start_missed(unit, task)
            return
    if expires_at is not None and expires_at <= wall:
        expire(unit, task)
    else:
        hold_if_on_time(unit, task)
