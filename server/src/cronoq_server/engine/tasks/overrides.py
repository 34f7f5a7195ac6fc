"""Applies what a reschedule has put in place of a spec's priority and first start.

A task's row is written once, so the new values are stored in the state of its journal, which needs
no rows for that. They also last through a redrive, the start only if it is still ahead.

The new start of a later attempt is kept in the same field, for a redrive of the task or a subtask.
"""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import TaskSpec
from cronoq_server.engine.mutations import JournalState, StoredTask


def current_spec(stored: StoredTask) -> TaskSpec:
    """The spec of a stored task, with the priority that it had last."""
    journal = None if stored.change is None else stored.change.journal
    if journal is None or not journal.priority:
        return stored.spec
    return replace(stored.spec, priority=journal.priority)


def apply_overrides(state: State, task: Task, stored: JournalState | None) -> None:
    """Applies them to a recovered or redriven task that is in the tables and has no status yet."""
    if stored is None:
        return
    if stored.priority:
        state.set_priority(task, stored.priority)
    if stored.not_before is not None:
        task.due_at, task.miss_at = stored.not_before, None


def keep_overrides(state: State, task: Task, stored: JournalState | None) -> None:
    """Carries them over into the new journal of a redriven task."""
    if stored is not None and (stored.priority or stored.not_before is not None):
        journal = state.steps.journal(task)
        journal.priority = stored.priority
        journal.not_before = stored.not_before


def forget_start(state: State, task: Task) -> None:
    """Drops the new start of a later attempt, which has come."""
    if (journal := state.steps.journals.get(task.id)) is not None:
        journal.not_before = None
