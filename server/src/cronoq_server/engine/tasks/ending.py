"""Moves a task to a terminal status and propagates the result.

`finish` removes the task from every index, notifies waiters, resolves its children's edges, and
keeps a compact record. Skips cascade iteratively, so chains can be arbitrarily long. One task and a
batch take the same path, `_end_all`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from msgspec.structs import astuple, replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import FailedWithInfo, Finished, NotTaken, Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.resolution import child_ended, parent_ended
from cronoq_server.engine.effects import Result
from cronoq_server.engine.model import (
    EdgeCondition,
    ErrorReason,
    FailureInfo,
    Overlap,
    Status,
    no_task_with,
)
from cronoq_server.engine.mutations import OutputStored
from cronoq_server.engine.schedules.redriven import pass_turns
from cronoq_server.engine.sequences.members import member_ended, with_superseder
from cronoq_server.engine.sequences.nesting import is_member, position_of
from cronoq_server.engine.steps.closing import close_journal, defer_end
from cronoq_server.engine.steps.waits import subtask_ended
from cronoq_server.engine.trees.branches import task_ended

_READY = Status.READY
_RUNNING = Status.RUNNING
_BLOCKED = Status.BLOCKED
_COMPLETED = Cause.COMPLETED


def finish(
    unit: UnitOfWork,
    task: Task,
    cause: Cause,
    message: str = "",
    failure: FailureInfo | None = None,
) -> None:
    """Ends a live task without an output, or has it compensate first.

    Args:
        unit: The step.
        task: A task that holds no lease any more.
        cause: Why it ends; must lead to a terminal status.
        message: Human-readable reason.
        failure: The code and details that its handler gave.
    """
    if failure is not None:
        unit.failures[task.id] = failure
    _skip(unit, _end_one(unit, task, cause, message))


def succeed(unit: UnitOfWork, tasks: Sequence[Task], outputs: Sequence[OutputStored]) -> None:
    """Ends running tasks that hold no lease any more, each with its output."""
    unit.outputs += outputs
    _skip(unit, _end_all(unit, tasks, _COMPLETED, "", outputs))


def _skip(unit: UnitOfWork, children: list[tuple[Task, str]]) -> None:
    """Ends the children that can no longer run, and then theirs."""
    skipped = deque(children)
    while skipped:
        child, reason = skipped.popleft()
        if child.status == _BLOCKED:
            skipped += _end_one(unit, child, Cause.PARENT_IMPOSSIBLE, reason)


def _end_one(unit: UnitOfWork, task: Task, cause: Cause, message: str) -> list[tuple[Task, str]]:
    """Stops a task's waiting and ends it, unless it compensates first."""
    state = unit.state
    if task.status == _READY:
        state.placement.withdraw(task)
    elif task.id in state.starts.held:
        state.placement.unhold(task)
    if state.starts.held:
        state.starts.unhold(task)
    state.trees.undefer(task)
    if task.status != _RUNNING:
        state.disarm(task)
    if defer_end(unit, task, cause, message):
        state.unbook(task)
        return []
    return _end_all(unit, (task,), cause, message, (None,))


def _end_all(
    unit: UnitOfWork,
    tasks: Sequence[Task],
    cause: Cause,
    message: str,
    outputs: Sequence[OutputStored | None],
) -> list[tuple[Task, str]]:
    """Ends tasks together, then passes each end on; returns the children that can no longer run."""
    state, wall, mono = unit.state, unit.now.wall, unit.now.mono
    booked, occurrences, changed = state.starts.booked, state.schedules.live, unit.changed
    for task in tasks:
        if booked:
            state.unbook(task)
        if occurrences and task.id in occurrences:
            _end_occurrence(unit, task, cause)
        task.message = message
        task.retry_at = None
        changed[task.id] = task
    unit.transition_all(tasks, cause)
    status, has_output = tasks[0].status, outputs[0] is not None
    state.tally.ended(tasks, status, message, wall)
    records = [
        Finished(
            task.id,
            (spec := task.spec).key,
            spec.pool,
            status,
            task.attempt,
            wall,
            message,
            has_output,
            mono,
            spec.tenant,
        )
        for task in tasks
    ]
    if state.sequences.superseded:
        records = [with_superseder(unit, ended) for ended in records]
    first = tasks[0]  # skips come one by one
    if status == Status.SKIPPED and first.id in unit.not_taken:
        records = [NotTaken(*astuple(records[0]))]
    failure = unit.failures.get(tasks[0].id)  # failures come one by one too
    if failure is not None:
        records = [FailedWithInfo.of(records[0], failure)]
    state.retire_all(tasks, records)
    if state.schedules.redriven:
        pass_turns(unit, tasks)
    journals, branches = state.steps.journals, state.trees.branches
    has_trees = bool(journals or branches)
    waiters, children = state.calls.waiters, state.graph.children
    results, newcomers = unit.results, unit.superseded
    skipped: list[tuple[Task, str]] = []
    for task, output in zip(tasks, outputs, strict=True):
        task_id = task.id
        if has_trees and (task.spec.starter or task_id in journals or task_id in branches):
            _leave_tree(unit, task, output)
        elif task.spec.sequence:
            member_ended(unit, task, position_of(state, task) if task.spec.hold_on_failure else 0)
        if task_id in waiters:
            if output is None:
                newcomer = newcomers.get(task_id, 0)
                result = Result(task_id, status, message, superseded_by=newcomer, failure=failure)
            else:
                result = Result(task_id, status, message, output.output, output.content_type)
            for call in state.calls.take_waiters(task_id):
                results[call].append(result)
        if task.spec.dependencies:
            child_ended(unit, task)
        if task_id in children:
            skipped += parent_ended(unit, task)
    return skipped


def _leave_tree(unit: UnitOfWork, task: Task, output: OutputStored | None) -> None:
    """Passes the end of a task on to its subtasks, its sequence and its starter, in this order."""
    state, task_id = unit.state, task.id
    position = position_of(state, task) if task.spec.sequence and is_member(state, task) else None
    if task_id in state.steps.journals:
        close_journal(unit, task)
    if task_id in state.trees.branches:
        task_ended(unit, task, position)
    if task.spec.sequence:
        member_ended(unit, task, position)
    if task_id in state.steps.subtasks:
        subtask_ended(unit, task_id, task.status, task.message, output)


def _end_occurrence(unit: UnitOfWork, task: Task, cause: Cause) -> None:
    """An occurrence that does not succeed breaks the chain of its schedule, if it has one."""
    schedule = unit.state.schedules.by_name.get(task.schedule)
    if schedule is None or cause == _COMPLETED or schedule.stored.chain_broken:
        return
    stored = schedule.stored
    if stored.spec.overlap != Overlap.QUEUE_ON_SUCCESS:
        return
    if stored.first_task:
        breaks_chain = stored.first_task <= task.id
    else:  # The first occurrence after a put would have waited for this one.
        has_failed = cause in (Cause.FAILED_PERMANENTLY, Cause.ATTEMPTS_USED_UP)
        breaks_chain = has_failed and task.id <= stored.last_task and _is_awaited(unit, task)
    if breaks_chain:
        schedule.stored = replace(stored, chain_broken=True, broken_at=unit.now.wall)
        unit.saved[task.schedule] = schedule


def _is_awaited(unit: UnitOfWork, task: Task) -> bool:
    """Whether all other live occurrences need the success of the one before them."""
    live = unit.state.tasks.live
    others = unit.state.schedules.occurrences.get(task.schedule, ())
    return all(
        any(edge.condition == EdgeCondition.ON_SUCCESS for edge in live[other].spec.dependencies)
        for other in others
        if other != task.id
    )


def refuse_unknown(unit: UnitOfWork, call: int, target: int | str) -> None:
    """Refuses a call about a task that does not exist or is not visible to the caller."""
    unit.refuse(call, ErrorReason.TASK_UNKNOWN, no_task_with(target))
