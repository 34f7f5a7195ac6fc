"""What the end of a task does to its journal. With compensations, the end is put off."""

from __future__ import annotations

from cronoq_server.engine.core.lifecycle import Cause, next_status
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import EntryState, Status
from cronoq_server.engine.mutations import Ending
from cronoq_server.engine.sequences.undoing import owes_turn
from cronoq_server.engine.steps.waits import drop_waits
from cronoq_server.engine.trees.branches import task_compensates

ENDS_AFTER_COMPENSATION = {
    Status.FAILED: Cause.FAILED_PERMANENTLY,
    Status.DEAD_LETTERED: Cause.ATTEMPTS_USED_UP,
    Status.CANCELLED: Cause.CANCELLED,
}
"""The ways in which a task that has started can end without success."""


def defer_end(unit: UnitOfWork, task: Task, cause: Cause, message: str) -> bool:
    """Keeps a task live if compensations need it; returns whether it does.

    The task must hold no lease and no place in a queue. `compensation.advance` takes it from here.
    """
    state = unit.state
    journal = state.steps.journals.get(task.id)
    if journal is None or journal.ending or task.id in unit.forced:
        return False
    if not (journal.compensations or (journal.dormant and owes_turn(state, task))):
        return False
    status = next_status(task.status, cause)
    if status not in ENDS_AFTER_COMPENSATION:
        return False
    journal.ending = Ending(status, message, failure=unit.failures.pop(task.id, None))
    reason = f"its starter, task {task.id}, will not succeed"
    drop_waits(unit, task, EntryState.FAILED, reason)
    task_compensates(unit, task, reason)
    if not journal.suspended:
        journal.suspended = True
        state.capacity.pools[task.spec.pool].suspended += 1
    elif task.due_at is not None:
        state.timers.wall.disarmed()
    task.due_at = task.miss_at = task.retry_at = None
    task.offers = None
    task.message = message
    if task.status != Status.BLOCKED:
        unit.transition(task, Cause.COMPENSATES)
    unit.changed[task.id] = unit.waits_changed[task.id] = task
    return True


def close_journal(unit: UnitOfWork, task: Task) -> None:
    """A task has ended: its open waits fail, and its live subtasks are due to be cancelled."""
    state = unit.state
    journal = state.steps.journals[task.id]
    if journal.waits:
        if cut_short := sum(wait.compensates for wait in journal.waits.values()):
            state.totals.compensations["failed"] += cut_short
        drop_waits(unit, task, EntryState.FAILED, f"its starter, task {task.id}, has ended")
    if journal.compensations and task.id in unit.forced:
        state.totals.compensations["skipped"] += journal.compensations
    if journal.suspended:
        state.capacity.pools[task.spec.pool].suspended -= 1
        if task.due_at is not None:
            state.timers.wall.disarmed()
    journal.ending = None
    journal.restarting = journal.dormant = False
    journal.position, journal.joined = None, 0
    unit.waits_changed.pop(task.id, None)
    unit.closed_journals[task.id] = state.steps.remove(task)
