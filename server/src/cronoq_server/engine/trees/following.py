"""Which tree a dependant, an occurrence or a redriven task has to wait for."""

from __future__ import annotations

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import Overlap
from cronoq_server.engine.schedules.cron import is_trigger_key
from cronoq_server.engine.schedules.redriven import needs_turn
from cronoq_server.engine.sequences.options import name_digest
from cronoq_server.engine.trees.table import Branch


def awaited_tree(state: State, task: Task) -> Branch | None:
    """A tree that keeps a task from its first start, or from the first since its redrive."""
    trees = state.trees
    if task.id in trees.deferred:
        last_run = trees.branches.get(task.id)
        if last_run is not None and last_run.blocks:
            return last_run
        # It goes on where it was, whatever its parents do. If it waited for their trees, those
        # would pass it in its sequence, and run beside its compensations.
        journal = state.steps.journals.get(task.id)
        if journal is not None and (journal.suspended or journal.waits or journal.compensations):
            return _tree_of_schedule(state, task)
    elif task.attempt:
        return None
    if not trees.ended:
        return None
    for parent in state.graph.parents.get(task.id, ()):
        if parent in trees.ended:
            return trees.ended[parent]
    return _tree_of_schedule(state, task)


def _tree_of_schedule(state: State, task: Task) -> Branch | None:
    trees = state.trees
    if trees.occurrences and _avoids_overlap(state, task):
        return next(iter(trees.occurrences.get(name_digest(task.schedule), {}).values()), None)
    return None


def _avoids_overlap(state: State, task: Task) -> bool:
    if task.spec.starter:  # it may have the tags of the occurrence that waits for it
        return False
    if task.put_back:
        return needs_turn(state, task)
    schedule = state.schedules.by_name.get(task.schedule)
    if schedule is None:
        return bool(task.schedule)  # it was removed, and its overlap is unknown
    if schedule.stored.spec.overlap == Overlap.ALLOW:
        return False
    is_manual = is_trigger_key(task.spec.key) and not task.spec.dependencies
    return not (is_manual and schedule.stored.spec.overlap == Overlap.SKIP)
