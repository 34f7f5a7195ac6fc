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
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Result
from cronoq_server.engine.model import EdgeCondition, ErrorReason, Overlap, Status, no_task_with
from cronoq_server.engine.mutations import OutputStored
from cronoq_server.engine.steps.closing import close_journal, defer_end
from cronoq_server.engine.steps.guardians import awaited_ended
from cronoq_server.engine.steps.waits import subtask_ended

_READY = Status.READY
_RUNNING = Status.RUNNING
_SUCCEEDED = Status.SUCCEEDED
_BLOCKED = Status.BLOCKED
_FAILURES = (Status.FAILED, Status.DEAD_LETTERED)
_COMPLETED = Cause.COMPLETED


def edge_holds(condition: int, parent_status: int) -> bool:
    """Whether a parent's terminal status satisfies an edge."""
    if condition == EdgeCondition.ON_COMPLETE:
        return True
    if condition == EdgeCondition.ON_FAILURE:
        return parent_status in _FAILURES
    return parent_status == _SUCCEEDED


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
    elif task_id in state.held:
        state.placement.unhold(task)
    state.held.discard(task_id)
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
    state.retire(task)
    status = task.status
    has_output = output is not None
    state.finished[task_id] = Finished(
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
    state.retention.append((now.mono, task_id))
    if state.journals:
        if task_id in state.journals:
            close_journal(unit, task)
        if task_id in state.subtasks:
            subtask_ended(unit, task_id, status, message, output)
        elif task_id in state.awaited_subtasks:
            awaited_ended(unit, task_id)
    if task_id in state.waiters:
        _tell_waiters(unit, task, output)
    if spec.dependencies:
        _leave_parents(unit, task)
    if task_id in state.children:
        return _resolve_children(unit, task)
    return []


def _end_occurrence(unit: UnitOfWork, task: Task, cause: Cause) -> None:
    """An occurrence that does not succeed breaks the chain of its schedule, if it has one."""
    schedule = unit.state.schedules.get(task.schedule)
    if schedule is None or cause == _COMPLETED or schedule.stored.chain_broken:
        return
    stored = schedule.stored
    if stored.spec.overlap == Overlap.QUEUE_ON_SUCCESS and 0 < stored.first_task <= task.id:
        schedule.stored = replace(stored, chain_broken=True)
        unit.saved[task.schedule] = schedule


def _tell_waiters(unit: UnitOfWork, task: Task, output: OutputStored | None) -> None:
    if output is None:
        result = Result(task.id, task.status, task.message)
    else:
        result = Result(task.id, task.status, task.message, output.output, output.content_type)
    for call in unit.state.waiters.pop(task.id):
        unit.tell(call, result)


def _leave_parents(unit: UnitOfWork, task: Task) -> None:
    """Removes a finished child from its parents' lists, and unpins them."""
    state = unit.state
    if task.unmet:
        for edge in task.spec.dependencies:
            target = edge.target
            if isinstance(target, str):
                waiting = state.awaited.get(target)
                if waiting is not None:
                    waiting.pop(task.id, None)
                    if not waiting:
                        del state.awaited[target]
        for parent in state.parents.get(task.id, ()):
            state.child_left(parent)
    state.unpin(state.parents.pop(task.id, ()), unit.now.mono)


def _resolve_children(unit: UnitOfWork, parent: Task) -> list[tuple[Task, str]]:
    """Passes a parent's end on: satisfied edges count down, impossible ones skip the child."""
    skipped: list[tuple[Task, str]] = []
    status = parent.status
    unit.state.children_gone.pop(parent.id, None)
    for child, condition in unit.state.children.pop(parent.id):
        if child.status != _BLOCKED:
            continue
        if edge_holds(condition, status):
            ahead = ahead_of(unit.state, child) if child.schedule == parent.schedule else 0
            if ahead:
                queue_behind(unit.state, child, ahead)
                continue
            child.unmet -= 1
            if not child.unmet:
                unit.unblocked.append(child)
        else:
            skipped.append((child, impossible(parent.id, condition, status)))
    return skipped


def ahead_of(state: State, task: Task) -> int:
    """An earlier occurrence of the same schedule that still lives; 0 = none, or no chain.

    A queued occurrence that is cancelled or missed releases nothing while earlier ones are live.
    """
    if not task.schedule or len(task.spec.dependencies) != 1:
        return 0
    first = next(iter(state.occurrences[task.schedule]))
    return first if first < task.id else 0


def queue_behind(state: State, task: Task, ahead: int) -> None:
    """Makes a chained occurrence wait for a different predecessor."""
    state.children.setdefault(ahead, []).append((task, EdgeCondition.ON_COMPLETE))
    parents = state.parents.get(task.id, ())
    if ahead not in parents:
        state.set_parents(task, (*parents, ahead))


def impossible(parent: int, condition: int, status: int) -> str:
    """The message that explains why a child is skipped."""
    return (
        f"dependency on task {parent} ({EdgeCondition(condition).name.lower()}) can no longer "
        f"hold: it ended {Status(status).name.lower()}"
    )


def refuse_unknown(unit: UnitOfWork, call: int, target: int | str) -> None:
    """Refuses a call about a task that does not exist or is not visible to the caller."""
    unit.refuse(call, ErrorReason.TASK_UNKNOWN, no_task_with(target))
