"""Keeps a redriven occurrence behind those of its schedule that were live at its redrive.

The order follows from ids and `put_back`, so nothing is stored for it. Occurrences that come later
need no rule here: they are skipped or chained, as behind any live one.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Overlap


def forbids_overlap(state: State, name: str) -> bool:
    """Whether a schedule keeps its occurrences apart; one that was removed may have done so."""
    schedule = state.schedules.by_name.get(name)
    return bool(name) if schedule is None else schedule.stored.spec.overlap != Overlap.ALLOW


def precedes_chain(state: State, name: str, task_id: int) -> bool:
    """Whether `queue_on_success` has gone on without an occurrence, after a repair."""
    if (schedule := state.schedules.by_name.get(name)) is None:
        return False
    stored = schedule.stored
    return stored.spec.overlap == Overlap.QUEUE_ON_SUCCESS and task_id < stored.first_task


def needs_turn(state: State, task: Task) -> bool:
    """Whether a task is a redriven occurrence that has yet to go on, and only on its turn.

    A tree with a sequence does not wait: the occurrence before it may be waiting for this very
    redrive to lift a hold.
    """
    return (
        _has_yet_to_go_on(state, task.id)
        and forbids_overlap(state, task.schedule)
        and not uses_sequence(state, (task.id,))
    )


def _has_yet_to_go_on(state: State, task_id: int) -> bool:
    return task_id in state.schedules.redriven and (
        task_id in state.trees.deferred or not state.tasks.live[task_id].attempt
    )


def uses_sequence(state: State, task_ids: Iterable[int]) -> bool:
    """Whether a live one of these tasks, or of the subtasks that they wait for, has a sequence."""
    queue = list(task_ids)
    for task_id in queue:
        if (task := state.tasks.live.get(task_id)) is not None and task.spec.sequence:
            return True
        if (journal := state.steps.journals.get(task_id)) is not None:
            queue += [wait.subtask for wait in journal.waits.values() if wait.subtask]
    return False


def occurrence_before(state: State, task: Task) -> int:
    """The first of the occurrences that a redriven one waits for; 0 = none."""
    if not needs_turn(state, task):
        return 0
    first = next(iter(state.schedules.occurrences[task.schedule]))
    return 0 if first == task.id else first


def pass_turns(unit: UnitOfWork, ended: Iterable[Task]) -> None:
    """Moves on the redriven occurrences that are first, now that these tasks have ended."""
    schedules = unit.state.schedules
    for task in ended:
        first = next(iter(schedules.occurrences.get(task.schedule, ())), 0)
        if _has_yet_to_go_on(unit.state, first):
            unit.give_turn(unit.state.tasks.live[first])


def release_all(unit: UnitOfWork, name: str) -> None:
    """Moves on the redriven occurrences of a schedule that allows overlap."""
    schedules, live = unit.state.schedules, unit.state.tasks.live
    if schedules.redriven:
        alive = schedules.occurrences.get(name, ())
        unit.unblocked += [live[each] for each in alive if _has_yet_to_go_on(unit.state, each)]
