"""Moves a task to a terminal status and propagates the result.

`finish` removes the task from every index, notifies waiters, resolves its children's edges, and
keeps a compact record. Skips cascade iteratively, so chains can be arbitrarily long. Successes that
affect no other task take an equivalent fast path (`runs`).
"""

from __future__ import annotations

from collections import deque

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.resolution import child_ended, parent_ended
from cronoq_server.engine.effects import Result
from cronoq_server.engine.model import ErrorReason, Overlap, Status, no_task_with
from cronoq_server.engine.mutations import OutputStored
from cronoq_server.engine.steps.closing import close_journal, defer_end
from cronoq_server.engine.steps.guardians import awaited_ended
from cronoq_server.engine.steps.waits import subtask_ended

_READY = Status.READY
_RUNNING = Status.RUNNING
_BLOCKED = Status.BLOCKED
_COMPLETED = Cause.COMPLETED


def finish(
    unit: UnitOfWork,
    task: Task,
    cause: Cause,
    message: str = "",
    output: OutputStored | None = None,
) -> None:
    """Ends a live task, or has it compensate first.

    Args:
        unit: The step.
        task: A task that holds no lease any more.
        cause: Why it ends; must lead to a terminal status.
        message: Human-readable reason.
        output: What it returned, if it succeeded.
    """
    first = _end_one(unit, task, cause, message, output)
    if not first:
        return
    skipped = deque(first)
    while skipped:
        child, reason = skipped.popleft()
        if child.status == _BLOCKED:
            skipped += _end_one(unit, child, Cause.PARENT_IMPOSSIBLE, reason, None)


def _end_one(
    unit: UnitOfWork, task: Task, cause: Cause, message: str, output: OutputStored | None
) -> list[tuple[Task, str]]:
    """Ends one task; returns its children that can no longer run."""
    state, now = unit.state, unit.now
    spec = task.spec
    task_id = task.id
    if task.status == _READY:
        state.placement.withdraw(task)
    elif task_id in state.starts.held:
        state.placement.unhold(task)
    if state.starts.held:
        state.starts.unhold(task)
    state.unbook(task)
    if task.status != _RUNNING:
        state.disarm(task)
    if cause != _COMPLETED and defer_end(unit, task, cause, message):
        return []
    if task.schedule:
        _end_occurrence(unit, task, cause)
    task.message = message
    task.retry_at = None
    unit.transition(task, cause)
    unit.changed[task_id] = task
    if output is not None:
        unit.outputs.append(output)
    status = task.status
    has_output = output is not None
    ended = Finished(
        task_id,
        spec.key,
        spec.pool,
        status,
        task.attempt,
        now.wall,
        message,
        has_output,
        now.mono,
        spec.tenant,
    )
    state.retire(task, ended)
    if state.steps.journals:
        if task_id in state.steps.journals:
            close_journal(unit, task)
        if task_id in state.steps.subtasks:
            subtask_ended(unit, task_id, status, message, output)
        elif task_id in state.steps.awaited:
            awaited_ended(unit, task_id)
    if task_id in state.calls.waiters:
        _answer_waiters(unit, task, output)
    if spec.dependencies:
        child_ended(unit, task)
    if task_id in state.graph.children:
        return parent_ended(unit, task)
    return []


def _end_occurrence(unit: UnitOfWork, task: Task, cause: Cause) -> None:
    """An occurrence that does not succeed breaks the chain of its schedule, if it has one."""
    schedule = unit.state.schedules.by_name.get(task.schedule)
    if schedule is None or cause == _COMPLETED or schedule.stored.chain_broken:
        return
    stored = schedule.stored
    if stored.spec.overlap == Overlap.QUEUE_ON_SUCCESS and 0 < stored.first_task <= task.id:
        schedule.stored = replace(stored, chain_broken=True)
        unit.saved[task.schedule] = schedule


def _answer_waiters(unit: UnitOfWork, task: Task, output: OutputStored | None) -> None:
    if output is None:
        result = Result(task.id, task.status, task.message)
    else:
        result = Result(task.id, task.status, task.message, output.output, output.content_type)
    for call in unit.state.calls.take_waiters(task.id):
        unit.add_result(call, result)


def refuse_unknown(unit: UnitOfWork, call: int, target: int | str) -> None:
    """Refuses a call about a task that does not exist or is not visible to the caller."""
    unit.refuse(call, ErrorReason.TASK_UNKNOWN, no_task_with(target))
