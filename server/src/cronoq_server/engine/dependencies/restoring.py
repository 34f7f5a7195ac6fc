"""Rebuilds the edges of a recovered task, and checks those of a task to be redriven."""

from __future__ import annotations

from cronoq_server.engine.core.policies import remaining
from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.planning import resolve_parent
from cronoq_server.engine.dependencies.resolution import (
    ahead_of,
    edge_holds,
    is_not_taken,
    pin_parents,
    queue_behind,
    skip_message,
)
from cronoq_server.engine.events import Found
from cronoq_server.engine.model import (
    Duration,
    EdgeCondition,
    ErrorReason,
    Refusal,
    Status,
    TaskRef,
)
from cronoq_server.engine.mutations import StatusChanged, StoredTask


def has_started(change: StatusChanged | None) -> bool:
    """Whether a live task has had an attempt since its submit or last redrive."""
    if change is None:
        return False
    return change.status != Status.READY or (change.journal is not None and change.journal.started)


def restore_edges(
    unit: UnitOfWork, task: Task, change: StatusChanged | None, redrive_ids: dict[int, int]
) -> str | None:
    """Reconnects a task to its parents; returns why it can never run, if so.

    The edges of a task that has started stay satisfied. Those of a redriven task were checked at
    the redrive, so it waits only for live parents. A task that was waiting when its parent was
    redriven has already seen that parent end: its edge stays satisfied.

    Args:
        unit: The step.
        task: The child.
        change: Its last change.
        redrive_ids: The id allocated at each task's last redrive.
    """
    state = unit.state
    came = task.put_back or task.id
    parents: dict[TaskRef, None] = {}
    awaited: set[TaskRef] = set()
    unsatisfiable_reason: str | None = None
    for edge in task.spec.dependencies:
        target, condition = edge.target, edge.condition
        parent = resolve_parent(state, task.spec, target)
        if parent is None:
            if change is None and _still_awaits(unit, task):
                state.graph.await_key(str(target), task, condition)
                task.unmet += 1
                awaited.add(target)
            parents[str(target)] = None
            continue
        if parent > came and _came_too_late(unit, parent, task):
            parents[target] = None
            continue
        parents[parent] = None
        if came < redrive_ids.get(parent, 0):
            continue
        ended = state.tasks.finished.get(parent)
        if parent in state.tasks.live and not has_started(change):
            state.graph.add_edge(parent, task, condition)
            task.unmet += 1
        elif change is None and ended is not None and not edge_holds(condition, ended.status):
            if is_not_taken(state, parent, condition):
                unit.not_taken.add(task.id)
            unsatisfiable_reason = unsatisfiable_reason or skip_message(
                parent, condition, ended.status
            )
    if awaited:
        order = (one if isinstance(one, int) or one in awaited else 0 for one in parents)
        state.graph.keep_order(task.id, order)
        parents = {one: None for one in parents if one not in awaited}
    pin_parents(state, task, _ids(parents))
    if change is None and not task.unmet and unsatisfiable_reason is None:
        ahead = ahead_of(state, task)
        if ahead:
            queue_behind(state, task, ahead)
            task.unmet = 1
    return unsatisfiable_reason


def _ids(parents: dict[TaskRef, None]) -> tuple[int, ...]:
    """A key without a task becomes 0: if it were left out, a join would miss an input unnoticed.

    So does an id outside the child's scope, which is given as text.
    """
    return tuple(one if isinstance(one, int) else 0 for one in parents)


def _came_too_late(unit: UnitOfWork, other: int, task: Task) -> bool:
    """Whether a task reused a parent's key after that parent was evicted.

    A redriven child awaits no key. Otherwise, in a pool that awaits unknown keys, the task may be
    the awaited parent.
    """
    if task.put_back:
        return True
    live = unit.state.tasks.live.get(other)
    awaits = _await_limit(unit.state, task)
    return live is not None and not awaits and live.created_at > task.created_at


def _await_limit(state: State, task: Task) -> Duration:
    """The pool's limit for unknown keys; if it no longer has one, that at the task's submit."""
    pool = state.capacity.pools[task.spec.pool]
    return pool.settings.await_unknown_dependencies or task.spec.await_limit


def _still_awaits(unit: UnitOfWork, task: Task) -> bool:
    """Whether a key that nobody has submitted may still come for this task."""
    longest = _await_limit(unit.state, task)
    if not longest or task.spec.parent_scope is not None:  # a hidden task could take the key
        return False
    left = remaining(task.created_at + longest, unit.now.wall, longest)
    if task.id not in unit.state.graph.awaiting:
        unit.state.timers.mono.arm(unit.now.mono + left, TimerKind.AWAIT, task)
    return True


def show_as_child(state: State, stored: StoredTask) -> None:
    """Lists a finished task among the children of those parents that are remembered."""
    for edge in stored.spec.dependencies:
        parent = (
            state.tasks.keys.get(edge.target, 0) if isinstance(edge.target, str) else edge.target
        )
        # A newer task may have taken over the parent's key.
        if parent < stored.task_id and (
            parent in state.tasks.live or parent in state.tasks.finished
        ):
            state.graph.show_child(parent, stored.task_id)


def check_edges(
    state: State, stored: StoredTask, found: Found
) -> tuple[list[tuple[int, int]], tuple[int, ...]] | Refusal:
    """Looks at a task's edges again: returns the open ones, and all parents."""
    live: list[tuple[int, int]] = []
    parents: dict[TaskRef, None] = {}
    journal = None if stored.change is None else stored.change.journal
    was_not_taken = journal is not None and journal.not_taken
    for edge in stored.spec.dependencies:
        target = edge.target
        parent, known = _parent(state, stored, target, found)
        if parent == stored.task_id:
            continue
        if parent is not None and parent in state.tasks.live:
            live.append((parent, edge.condition))
            parents[parent] = None
            continue
        if parent is None or not (status := _ended_status(state, parent, known)):
            if was_not_taken and edge.condition == EdgeCondition.ON_FAILURE:
                message = f"dependencies: task {target!r} is not stored, and may not have failed"
                return Refusal(ErrorReason.DEPENDENCY_UNKNOWN, message)
            parents[str(target) if parent is None else target] = None
            continue
        parents[parent] = None
        if not edge_holds(edge.condition, status):
            return Refusal(
                ErrorReason.DEPENDENCY_IMPOSSIBLE,
                f"dependencies: task {parent} ended {Status(status).name.lower()}, so that "
                "this task could not run",
            )
    return live, _ids(parents)


def unchecked_conditions(state: State, stored: StoredTask, found: Found) -> set[int]:
    """The conditions that `check_edges` lets pass because the parent's end is not known."""
    conditions: set[int] = set()
    for edge in stored.spec.dependencies:
        parent, known = _parent(state, stored, edge.target, found)
        if parent in state.tasks.live:
            continue
        if parent is None or not _ended_status(state, parent, known):
            conditions.add(edge.condition)
    return conditions


def _parent(
    state: State, child: StoredTask, target: TaskRef, found: Found
) -> tuple[int | None, StoredTask | None]:
    """The id of a parent, and what the store holds under its name."""
    known = found.get(target) if found else None
    return resolve_parent(state, child.spec, target, found), known


def _ended_status(state: State, parent: int, known: StoredTask | None) -> int:
    """The terminal status of a finished parent; 0 = no longer known.

    Args:
        state: What the engine remembers, which takes precedence.
        parent: Its id.
        known: What the store holds under the parent's name.
    """
    ended = state.tasks.finished.get(parent)
    if ended is not None:
        return ended.status
    if (
        known is None
        or known.change is None
        or known.task_id != parent
        or parent in state.tasks.deleted
    ):
        return 0
    return known.change.status


def has_failure_branch(state: State, parent: StoredTask) -> bool:
    """Whether a child that the parent's failure has released is unfinished."""
    stored = parent.change.children if parent.change else ()
    children = (*stored, *state.graph.child_ids.get(parent.task_id, ()))
    return any(
        edge.condition == EdgeCondition.ON_FAILURE
        and edge.target in (parent.task_id, parent.spec.key)
        for child in filter(None, map(state.tasks.live.get, children))
        for edge in child.spec.dependencies
    )
