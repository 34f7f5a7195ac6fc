"""What a task waits for before it compensates.

A compensation must not overtake the effect that it undoes. So the nearest starter with
compensations, a task's *guardian*, waits for the aborted handlers below it and for its cancelled
subtasks that compensate themselves. A task with compensations is its own guardian.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import HeldPermits, Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork


def guardian_of(unit: UnitOfWork, task: Task) -> Task | None:
    """The live task whose compensation has to wait for this one."""
    state = unit.state
    found: Task | None = task
    while found is not None:
        journal = state.steps.journals.get(found.id)
        if journal and (journal.compensations or journal.ending) and found.id in state.tasks.live:
            return found
        link = state.steps.subtasks.get(found.id)
        found = unit.guardians.get(found.id) if link is None else link[0]
    return None


def abandon(unit: UnitOfWork, starter: Task, subtask: int, reason: str) -> None:
    """Has a subtask that nobody waits for any more cancelled at the end of the step."""
    unit.abandoned.append((subtask, reason))
    if starter.id in unit.forced:
        unit.forced.add(subtask)
    guardian = guardian_of(unit, starter)
    if guardian is not None:
        unit.guardians[subtask] = guardian


def await_subtask(unit: UnitOfWork, subtask: Task) -> None:
    """Makes the guardian of an abandoned subtask wait until that has compensated."""
    state, guardian = unit.state, unit.guardians.get(subtask.id)
    if guardian is not None and guardian.id not in state.tasks.live:
        guardian = guardian_of(unit, guardian)
    if guardian is None or subtask.id in state.steps.awaited:
        return
    state.steps.await_subtask(guardian, subtask.id)
    unit.changed[guardian.id] = guardian


def awaited_ended(unit: UnitOfWork, subtask: int) -> None:
    """An abandoned subtask has finished compensating."""
    guardian = unit.state.steps.release_subtask(subtask)
    unit.changed[guardian.id] = unit.waits_changed[guardian.id] = guardian


def await_handler(unit: UnitOfWork, guardian: Task) -> None:
    """Makes a guardian wait for one more aborted handler."""
    unit.state.steps.count_handler(guardian.id, 1)
    unit.changed[guardian.id] = guardian


def awaited_handler_ended(unit: UnitOfWork, guardian_id: int) -> None:
    """An aborted handler has returned or lost its lease."""
    state = unit.state
    state.steps.count_handler(guardian_id, -1)
    if guardian_id in state.steps.journals and guardian_id not in state.steps.lingering:
        unit.changed[guardian_id] = unit.waits_changed[guardian_id] = state.tasks.live[guardian_id]


def await_unknown_handlers(unit: UnitOfWork, guardian: Task) -> None:
    """Waits one lease TTL for the handlers that an earlier leader had aborted."""
    pool = guardian.spec.pool
    held = HeldPermits(pool=pool, session=0, lease=0, needs=(), guardian=guardian.id)
    unit.state.capacity.pools[pool].leases.renew(held, unit.lease_now)
    unit.state.steps.count_handler(guardian.id, 1)
