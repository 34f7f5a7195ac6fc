"""Undoes the start of an attempt whose lease came back from a worker that prefetches.

The engine takes `task.attempt > 0` to mean that a task has started, so the number goes back too.
No handler has seen it, and the next lease has it again; lease ids only rise.

| the task | leased | given back | is then stored as |
| --- | --- | --- | --- |
| has never run | attempt 1 | attempt 0 | `READY`, which recovery takes for no change |
| resumes after attempt 2 | attempt 3 | attempt 2 | `READY` with its journal, as after its wait |
| was rejected in attempt 1 | attempt 1 | attempt 1 | an open attempt, as after the rejection |

A stopping worker also gives back leases that were meant for a free slot. The lease of a retry has
dropped its message, and one may have met a fixed start, or an expiry that has passed since. Such an
attempt stays open and is offered again, as after any other nack.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.workers.prefetch import has_fixed_start


def undo_start(unit: UnitOfWork, task: Task) -> bool:
    """Makes a task whose lease has ended what it was before; returns whether that is possible."""
    state = unit.state
    offers, journal = task.offers, state.steps.journals.get(task.id)
    if task.history or has_fixed_start(task.spec) or (offers is not None and offers.is_repeat):
        return False
    # A new leader does not know which leases were repeats, but these cases show an earlier run.
    has_run = task.attempt > 1 if journal is None else journal.progressed
    if has_run:
        return False
    if task.attempt == 1 and task.expires_at is not None:
        if task.expires_at <= unit.now.wall:
            return False
        state.timers.wall.arm(task.expires_at, TimerKind.EXPIRES, task)
    task.attempt -= 1
    if not task.attempt:
        task.started_at = None
        if task.spec.step_key_prefix:
            state.renew_demand(task)
    elif offers is not None and offers.started_before is not None:
        task.started_at = offers.started_before
    return True
