"""Lets a task become scheduled or ready only on its turn.

It is a task's turn while it is the head of its sequence, no aborted handler of the sequence may
still run, it waits for no tree or earlier occurrence, and no bulk cancel is about to reach it.
Until then it is blocked: in no queue, with no timer for its start and no booking. Whoever removes
one of these obstacles puts the task into `unit.unblocked`, and it is checked again.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.schedules.redriven import occurrence_before
from cronoq_server.engine.schedules.starts import book_again
from cronoq_server.engine.sequences.nesting import let_tree_pass
from cronoq_server.engine.tasks.fences import Fence
from cronoq_server.engine.tasks.selection import fence_before, fence_sparing
from cronoq_server.engine.trees.following import awaited_tree

_BLOCKED = Status.BLOCKED


def has_turns(state: State) -> bool:
    """Whether any task may have to wait for its turn."""
    return bool(state.sequences.by_owner) or _has_obstacles(state)


def _has_obstacles(state: State) -> bool:
    trees = state.trees
    return bool(trees.ended or trees.deferred or state.fences.by_id or state.schedules.redriven)


def on_their_turn(unit: UnitOfWork, tasks: Iterable[Task]) -> list[Task]:
    """Blocks the tasks whose turn has not come, and returns the others."""
    state = unit.state
    booked, has_obstacles = state.starts.booked, _has_obstacles(state)
    passing: list[Task] = []
    blocked: list[Task] = []
    for task in tasks:
        if not (has_obstacles or task.spec.sequence):
            passing.append(task)
            continue
        if take_turn(unit, task) if has_obstacles else _is_first(state, task):
            passing.append(task)
            is_unbooked = task.miss_at is not None and not (task.attempt or task.id in booked)
            if is_unbooked and (task.status == _BLOCKED or task.spec.sequence):
                book_again(state, task)
            continue
        if booked:
            state.unbook(task)
        if task.id in state.starts.held:
            state.starts.unhold(task)
            state.placement.unhold(task)
        if not task.status:
            blocked.append(task)
        elif task.status != _BLOCKED:
            unit.transition(task, Cause.WAITS_FOR_TURN)
    if blocked:
        unit.transition_all(blocked, Cause.WAITS_FOR_TURN)
    return passing


def _is_first(state: State, task: Task) -> bool:
    sequence = state.sequences.of(task.spec)
    return sequence.head is task and not sequence.handlers


def take_turn(unit: UnitOfWork, task: Task) -> bool:
    """Returns whether it is a task's turn. If so, a redriven one is no longer deferred."""
    state = unit.state
    is_deferred = task.id in state.trees.deferred
    if is_deferred and state.steps.is_dormant(task.id):
        return False
    if task.spec.sequence and not _is_first(state, task):
        return False
    if task.put_back and occurrence_before(state, task):
        return False
    if is_deferred:
        unit.newly_awaited.append(task.id)
    if (branch := awaited_tree(state, task)) is not None:
        branch.waiting[task.id] = task
        if task.spec.sequence:
            let_tree_pass(unit, task, branch)
        return False
    if state.fences.by_id and (fence := _fence_of(unit, task)):
        fence.keep_blocked(task)
        return False
    if is_deferred:
        state.trees.undefer(task)
        if task.id in state.steps.journals:
            unit.changed[task.id] = task
    return True


def _fence_of(unit: UnitOfWork, task: Task) -> Fence | None:
    """The fence that keeps a task blocked, or blocks one that was just redriven."""
    if task.status == _BLOCKED:
        return fence_before(unit.state, task) or fence_sparing(unit.state, task, unit.now.wall)
    for fence in unit.state.fences.by_id.values():
        if task.id in fence.kept:
            return fence
    # A redriven task has no status yet, or counts as running if it has had an attempt.
    if not task.put_back or (task.status and task.status != Status.RUNNING):
        return None
    # An older redrive is being recovered: the task keeps its place, see `workers.withholding`.
    if all(task.put_back <= fence.last_id for fence in unit.state.fences.by_id.values()):
        return None
    is_due = task.due_at is None or task.due_at <= unit.now.wall
    return fence_before(unit.state, task, Status.READY if is_due else Status.SCHEDULED)


def inherit_ages(unit: UnitOfWork, tasks: Iterable[Task]) -> None:
    """Gives tasks that become ready the queue age of those that they superseded."""
    to_mono = unit.now.mono - unit.now.wall
    for task in tasks:
        inherited = task.spec.inherited
        if inherited and inherited.ready_at is not None and not (task.attempt or task.put_back):
            task.since = min(task.since, inherited.ready_at + to_mono)
