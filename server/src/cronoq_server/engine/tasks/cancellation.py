"""Cancels live tasks. One with compensations stays live until those have run, unless forced."""

from __future__ import annotations

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done, FromStore, Wanted
from cronoq_server.engine.events import Cancel
from cronoq_server.engine.insight.queries import is_hidden
from cronoq_server.engine.model import ErrorReason, Outcome, Status
from cronoq_server.engine.steps import compensation
from cronoq_server.engine.tasks.ending import finish, refuse_unknown
from cronoq_server.engine.trees.branches import abandon_all, handler_released
from cronoq_server.engine.trees.table import Branch, walk
from cronoq_server.engine.workers.attempts import end_from_outside


def cancel(unit: UnitOfWork, event: Cancel) -> None:
    """Ends a task now, or as soon as its compensations have run.

    A forced cancel of an ended task releases its tree, unless a forced cancel ended it: this may be
    that call again, whose answer was lost. `release` says so explicitly, and is safe to repeat.
    """
    state, force = unit.state, event.force or event.release
    found = state.tasks.resolve(event.target, event.scope)
    if isinstance(found, Task) and event.if_ended:
        message = f"nothing was changed, because task {found.id} has not ended or was redriven"
        unit.refuse(event.call, ErrorReason.NOT_TERMINAL, message)
    elif isinstance(found, Task):
        cancel_task(unit, found, force=force)
        if force and (branch := state.trees.branches.get(found.id)) is not None:
            branch.forced_at = unit.now.wall
            state.trees.touch(branch)
        journal = state.steps.journals.get(found.id)
        ending = None if journal is None else journal.ending
        status = found.status if ending is None else ending.status
        branch = state.trees.branches.get(found.id) if event.release else None
        releases = branch is not None and not branch.is_quiet
        if branch is not None and releases:
            release_tree(unit, branch)
        is_cancelled, is_compensating = status == Status.CANCELLED, ending is not None
        unit.reply(event.call, Done(is_cancelled, compensating=is_compensating, released=releases))
    elif force and (branch := _unquiet_tree(state, found, event)) is not None:
        releases = event.release or not branch.forced_at
        if releases:
            release_tree(unit, branch)
        is_cancelled = found is None or found.status == Status.CANCELLED
        unit.reply(event.call, Done(is_cancelled, released=releases))
    elif found is not None:
        unit.reply(event.call, Done(found.status == Status.CANCELLED))
    elif is_hidden(state, event.target):
        refuse_unknown(unit, event.call, event.target)
    else:
        unit.reply(event.call, FromStore(event.target, Wanted.CANCELLED, event.scope))


def _unquiet_tree(state: State, ended: Finished | None, event: Cancel) -> Branch | None:
    """The tree of a task that has ended; by its id, also of one that is forgotten or deleted."""
    target = event.target if ended is None else ended.task_id
    branch = state.trees.branches.get(target) if isinstance(target, int) else None
    if branch is None or branch.is_quiet:
        return None
    return branch if event.scope is None or branch.pool in event.scope else None


def cancel_task(
    unit: UnitOfWork, task: Task, message: str = "cancelled by a client", *, force: bool = False
) -> None:
    """Cancels a live task; a running handler is told to stop.

    `force` skips its compensations and those of its subtasks.
    """
    if force:
        unit.forced.add(task.id)
    journal = unit.state.steps.journals.get(task.id)
    if journal is not None and journal.ending is not None:
        if task.id in unit.forced:
            compensation.end(unit, task, journal, "a forced cancel skipped its compensations")
    elif task.status == Status.RUNNING:
        attempt = unit.state.workers.sessions[task.session].leases[task.lease]
        end_from_outside(unit, attempt, Outcome.CANCELLED_BY_CLIENT, message, Cause.CANCELLED)
    else:
        finish(unit, task, Cause.CANCELLED, message)


def cancel_abandoned(unit: UnitOfWork) -> None:
    """Cancels the tasks in `unit.abandoned`, and then their subtasks."""
    while unit.abandoned:
        task_id, reason = unit.abandoned.pop()
        task = unit.state.tasks.live.get(task_id)
        if task is not None:
            cancel_task(unit, task, reason)


def release_tree(unit: UnitOfWork, root: Branch) -> None:
    """Makes the tree of an ended task quiet by force. Its aborted handlers keep their permits."""
    abandon_all(unit, root)
    cancel_abandoned(unit)
    for branch in walk(root):
        for held in list(branch.handlers):
            handler_released(unit, held)
            if held.needs:
                unit.state.trees.add_released(branch, held)
