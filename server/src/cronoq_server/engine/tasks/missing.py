"""Ends a task whose time to start is over.

If the store has lost commits, an attempt may be among them. Nothing tells such a task from one that
never started and must not run late, so it ends like that one, but its failure states the doubt.
"""

from __future__ import annotations

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import FailureInfo, Instant, MissPolicy, Status
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.tasks.ending import finish

_MAY_HAVE_RUN = FailureInfo("may_have_run")


def expire(unit: UnitOfWork, task: Task) -> None:
    """Ends a task that has no attempt at its expiry."""
    end_unstarted(unit, task, Cause.MISSED, "expired: it had not started in time")


def is_expired(stored: StoredTask, wall: Instant) -> bool:
    """Whether an ended task has never started, and is past its expiry or missed its start."""
    expires_in, has_run = stored.spec.expires_in, stored.change and stored.change.attempt
    status = stored.change and stored.change.status
    fails_if_late = stored.spec.on_miss == MissPolicy.FAIL
    if not has_run and (status == Status.MISSED or (status == Status.FAILED and fails_if_late)):
        return True
    return expires_in is not None and not has_run and stored.created_at + expires_in <= wall


def end_unstarted(unit: UnitOfWork, task: Task, cause: Cause, message: str) -> None:
    """Ends a task with `message`, unless it could have started in lost commits."""
    lost_until = unit.state.settings.lost_until
    if lost_until is not None and _earliest_start(task) <= lost_until:
        message = "may have run in commits that the store lost, and it is too late to start it"
        finish(unit, task, cause, message, _MAY_HAVE_RUN)
    else:
        finish(unit, task, cause, message)


def _earliest_start(task: Task) -> Instant:
    """Precedes the creation of an occurrence or an outbox row's task that is created again."""
    spec = task.spec
    if spec.start_at is not None and task.due_at is not None:
        return task.due_at
    submitted_at = task.created_at if spec.inherited is None else spec.inherited.created_at
    # The delay of a row that expired in the outbox is not its own.
    if task.due_at is None or spec.expires_in == 0:
        return submitted_at
    return max(submitted_at, task.due_at)
