"""Finds the skipped or failed compensations and the holds of subtasks that a redrive leaves.

Those subtasks have lost a `first`, are forgotten, or keep their failure, so their effects remain.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from cronoq_server.engine.events import Histories
from cronoq_server.engine.model import FIRST_TERMINAL, EntryKind, EntryState, Status
from cronoq_server.engine.mutations import JournalEntry, StoredTask
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.steps.registrations import listed
from cronoq_server.engine.steps.repair import failed_compensations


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


def _walk(
    subtasks: Iterable[int], histories: Histories
) -> Iterator[tuple[int, Sequence[JournalEntry]]]:
    """These subtasks and their unsuccessful ones, each with its entries."""
    queue = list(subtasks)
    for task_id in queue:
        stored = histories.subtasks.get(task_id)
        rows = histories.journals.get(task_id, ()) if stored and rows_to_check(stored) else ()
        entries = fold(rows)
        yield task_id, entries
        queue += unsuccessful(entries)


def hold_warning(subtasks: Iterable[int], histories: Histories, holds: Container[int]) -> str:
    """Names those of these subtasks, and of theirs, whose hold would block their replacement."""
    held = [str(task_id) for task_id, _ in _walk(subtasks, histories) if task_id in holds]
    if not held:
        return ""
    return f"subtasks that do not run again hold their sequences until a release: {listed(held)}"


def unrepaired_warning(forgotten: Iterable[int], histories: Histories) -> str:
    """Names the compensations of these subtasks, and of theirs, that are still failed."""
    entries = [e for _, own in _walk(forgotten, histories) for e in own if not _is_skipped(e)]
    failed = set(failed_compensations(entries)) - histories.repaired
    owed = [f"{e.name} (task {e.subtask})" for e in entries if e.subtask in failed]
    if not owed:
        return ""
    return (
        "forgotten subtasks have compensations that had failed or were cancelled, "
        f"and cannot be redriven afterwards: {listed(owed)}; "
        "redrive them first, or submit them again"
    )


def left_behind_warnings(root: int, subtasks: Iterable[int], histories: Histories) -> Iterator[str]:
    """Names the skipped compensations of these subtasks of a tree, and of theirs."""
    names = [
        f"{entry.name!r} of task {task_id}"
        for task_id, entries in _walk(subtasks, histories)
        for entry in entries
        if _is_skipped(entry)
    ]
    if names:
        yield (
            "a forced cancel skipped compensations of subtasks that do not run again; "
            f"undo their work yourself: {listed(names)}"
        )
    if root in histories.unchecked:
        yield (
            "the subtasks that do not run again are too many or too large to check them all "
            "for compensations that failed or that a forced cancel skipped"
        )


def _is_skipped(entry: JournalEntry) -> bool:
    """Whether a compensation was only registered, or its wait was dropped without an outcome."""
    is_dropped = entry.state == EntryState.FAILED and bool(entry.subtask) and not entry.status
    return entry.kind == EntryKind.COMPENSATION and (entry.spec is not None or is_dropped)
