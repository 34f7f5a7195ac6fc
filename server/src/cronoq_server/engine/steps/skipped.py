"""Finds the skipped compensations and the holds of subtasks that a redrive leaves behind.

Those subtasks have lost a `first`, are forgotten, or keep their failure, so their effects remain.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from cronoq_server.engine.events import Histories
from cronoq_server.engine.model import FIRST_TERMINAL, EntryKind, EntryState, Status
from cronoq_server.engine.mutations import JournalEntry, StoredTask
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.steps.registrations import listed


def unsuccessful(entries: Iterable[JournalEntry]) -> list[int]:
    """The subtasks of these entries that had not succeeded when their waits ended."""
    waits = (entry for entry in entries if entry.kind == EntryKind.SUBTASK)
    return [wait.subtask for wait in waits if wait.subtask and wait.state != EntryState.DONE]


def rows_to_check(task: StoredTask) -> int:
    """How many journal rows a task has, if it has ended without success."""
    end = task.change
    if end is None or end.status < FIRST_TERMINAL or end.status == Status.SUCCEEDED:
        return 0
    return end.journal.rows if end.journal else 0


def _walk(subtasks: Iterable[int], histories: Histories) -> Iterator[tuple[int, list[str]]]:
    """These subtasks and their unsuccessful ones, each with its skipped compensations."""
    queue = list(subtasks)
    for task_id in queue:
        stored = histories.subtasks.get(task_id)
        rows = histories.journals.get(task_id, ()) if stored and rows_to_check(stored) else ()
        entries = fold(rows)
        yield task_id, [each.name for each in entries if _is_skipped(each)]
        queue += unsuccessful(entries)


def hold_warning(subtasks: Iterable[int], histories: Histories, holds: Container[int]) -> str:
    """Names those of these subtasks, and of theirs, whose hold would block their replacement."""
    held = [str(task_id) for task_id, _ in _walk(subtasks, histories) if task_id in holds]
    if not held:
        return ""
    return f"subtasks that do not run again hold their sequences until a release: {listed(held)}"


def left_behind_warnings(root: int, subtasks: Iterable[int], histories: Histories) -> Iterator[str]:
    """Names the skipped compensations of these subtasks of a tree, and of theirs."""
    found = _walk(subtasks, histories)
    names = [f"{name!r} of task {task_id}" for task_id, skipped in found for name in skipped]
    if names:
        yield (
            "a forced cancel skipped compensations of subtasks that do not run again; "
            f"undo their work yourself: {listed(names)}"
        )
    if root in histories.unchecked:
        yield (
            "the subtasks that do not run again are too many or too large to check them all "
            "for compensations that a forced cancel skipped"
        )


def _is_skipped(entry: JournalEntry) -> bool:
    """Whether a compensation was only registered, or its wait was dropped without an outcome."""
    is_dropped = entry.state == EntryState.FAILED and bool(entry.subtask) and not entry.status
    return entry.kind == EntryKind.COMPENSATION and (entry.spec is not None or is_dropped)
