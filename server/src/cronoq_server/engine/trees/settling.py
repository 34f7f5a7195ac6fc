"""Settles, at the end of a step, what its events left open in trees, waits and sequences.

Each of these may cause the others, to any depth, so they take turns and do not recurse.
"""

from __future__ import annotations

from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.sequences.deadlocks import watch_deadlocks
from cronoq_server.engine.steps.compensation import is_compensating
from cronoq_server.engine.steps.deferral import resume_deferred
from cronoq_server.engine.steps.subtasks import fail_if_deadlocked
from cronoq_server.engine.steps.suspension import settle_waits
from cronoq_server.engine.tasks.cancellation import cancel_abandoned
from cronoq_server.engine.tasks.readiness import settle_unblocked
from cronoq_server.engine.tasks.selection import save_kept
from cronoq_server.engine.trees.branches import starters_from
from cronoq_server.engine.trees.table import Branch


def settle(unit: UnitOfWork) -> None:
    """Moves on every task that can. Cancels come first, since the rest waits for their work."""
    state, trees = unit.state, unit.state.trees
    while True:
        if unit.abandoned or unit.to_supersede:
            unit.abandoned += unit.to_supersede
            unit.to_supersede.clear()
            cancel_abandoned(unit)
        elif trees.changed:
            _settle_branch(unit, trees.take_changed())
        elif state.sequences.moved:
            if is_compensating(state, task_id := state.sequences.take_moved()):
                unit.waits_changed[task_id] = state.tasks.live[task_id]
        elif unit.waits_changed:
            settle_waits(unit)
        elif unit.unblocked:
            if trees.deferred:
                resume_deferred(unit)
            settle_unblocked(unit)
        elif unit.newly_awaited:
            _break_deadlocks(unit)
        elif not (_may_deadlock(state) and watch_deadlocks(unit)):
            break
    if state.fences.by_id:
        save_kept(unit)


def _may_deadlock(state: State) -> bool:
    if state.sequences.holds and state.trees.deferred:
        return True
    watch, undoing = state.sequences.watch, state.sequences.undoing
    is_watching = watch.check_at or watch.until_expiry
    return bool(watch.dependants or watch.nested or undoing or is_watching or state.trees.ended)


def _break_deadlocks(unit: UnitOfWork) -> None:
    """Checks the members of sequences in the trees of `unit.newly_awaited`, each once."""
    state = unit.state
    queue, unit.newly_awaited = unit.newly_awaited, []
    if not state.sequences.by_owner:
        return
    seen: set[int] = set()
    for task_id in queue:  # it grows by the tasks below each
        if task_id in seen:
            continue
        seen.add(task_id)
        if task_id in state.tasks.live:
            fail_if_deadlocked(unit, state.tasks.live[task_id])
            cancel_abandoned(unit)
        if task_id in state.steps.journals:
            queue += [w.subtask for w in state.steps.journals[task_id].waits.values() if w.subtask]
        if task_id in state.trees.branches:
            queue += state.trees.branches[task_id].below


def _settle_branch(unit: UnitOfWork, branch: Branch) -> None:
    state, task_id = unit.state, branch.task_id
    if not state.settings.store_trees:
        _save_with_journals(unit, task_id)
    if not branch.blocks:
        unit.unblocked += state.trees.release_followers(branch)
    if not branch.is_quiet:
        return
    if branch.sequence is not None:
        unit.give_turn(state.sequences.unclaim(branch.sequence, task_id))
        branch.sequence = branch.position = None
    journal = state.steps.journals.get(task_id)
    if journal is not None and journal.ending is not None:
        unit.waits_changed[task_id] = state.tasks.live[task_id]
    if not (branch.role or branch.below or branch.released):
        state.trees.remove(branch)


def _save_with_journals(unit: UnitOfWork, task_id: int) -> None:
    """Without stored branches, a task with compensations notes the cancelled work below it."""
    state = unit.state
    for starter in starters_from(state, task_id):
        journal = state.steps.journals.get(starter)
        if journal is not None and (journal.compensations or journal.ending):
            unit.changed[starter] = state.tasks.live[starter]
