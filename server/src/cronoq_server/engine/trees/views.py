"""What readers see of trees."""

from __future__ import annotations

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.schedules.redriven import occurrence_before
from cronoq_server.engine.trees.following import awaited_tree
from cronoq_server.engine.trees.table import Branch, Role, walk


def cancelled_work(root: Branch) -> str:
    """One piece of the work that keeps a tree from being quiet, in words."""
    tree = f"the tree of task {root.task_id}"
    for branch in walk(root, lambda each: not each.is_quiet):
        if branch.handlers and (branch.hung_at or not root.blocks):
            handler = f"an aborted handler of task {branch.task_id} has not returned"
            return handler if branch is root else f"{tree}: {handler}"
        if branch is not root and branch.role == Role.UNDOING and not branch.blocks:
            return f"{tree}: subtask {branch.task_id} is compensating"
    return tree


def waiting_for_trees(state: State, task: Task) -> tuple[str, ...]:
    """What keeps a blocked task from going on, besides its sequence and its live parents."""
    if state.steps.is_dormant(task.id):
        return (f"the turn of its starter, task {task.spec.starter}",)
    if ahead := occurrence_before(state, task) or _queued_behind(state, task):
        return (f"schedule {task.schedule}: behind task {ahead}",)
    branch = awaited_tree(state, task)
    if branch is not None:
        return (cancelled_work(branch),)
    if any(task.id in fence.waiting for fence in state.fences.by_id.values()):
        return ("a bulk cancel that may select it is under way",)
    return ()


def _queued_behind(state: State, task: Task) -> int:
    """The occurrence that a queued one waits for in place of its dependency; 0 = none."""
    if task.id not in state.schedules.live or not task.unmet:
        return 0
    added = state.graph.parents.get(task.id, ())[len(task.spec.dependencies) :]
    return next((parent for parent in reversed(added) if parent in state.tasks.live), 0)
