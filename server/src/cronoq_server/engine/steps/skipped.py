"""Finds the finished steps, owed compensations and holds of subtasks that a redrive leaves.

Those subtasks have lost a `first`, are forgotten, or keep their failure, so their effects remain.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from cronoq_server.engine.events import Histories
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    EntryKind,
    EntryState,
    Refusal,
    Rewind,
    Status,
)
from cronoq_server.engine.mutations import JournalEntry, StoredTask
from cronoq_server.engine.steps.fold import fold
from cronoq_server.engine.steps.registrations import listed
from cronoq_server.engine.steps.repair import (
    WITH_GONE,
    Repair,
    failed_compensations,
    finished_steps,
    not_redrivable,
)


def subtasks_of(entries: Iterable[JournalEntry]) -> list[int]:
    """The subtasks of these entries, however they ended."""
    return [entry.subtask for entry in entries if entry.kind == EntryKind.SUBTASK and entry.subtask]


def unsuccessful(entries: Iterable[JournalEntry]) -> list[int]:
    """The subtasks of these entries that had not succeeded when their waits ended."""
    return subtasks_of(entry for entry in entries if entry.state != EntryState.DONE)


def rows_to_check(task: StoredTask, *, any_end: bool) -> int:
    """How many journal rows a task has, if it has ended: without success, unless `any_end`."""
    end = task.change
    if end is None or end.status < FIRST_TERMINAL:
        return 0
    if end.status == Status.SUCCEEDED and not any_end:
        return 0
    return end.journal.rows if end.journal else 0


def _walk(
    subtasks: Iterable[int], histories: Histories, *, any_end: bool = False
) -> Iterator[tuple[int, Sequence[JournalEntry]]]:
    """These subtasks and their unsuccessful ones, or all with `any_end`, each with its entries."""
    queue = list(subtasks)
    for task_id in queue:
        stored = histories.subtasks.get(task_id)
        count = rows_to_check(stored, any_end=any_end) if stored else 0
        entries = fold(histories.journals.get(task_id, ()) if count else ())
        yield task_id, entries
        queue += subtasks_of(entries) if any_end else unsuccessful(entries)


def repeated_below(repair: Repair, histories: Histories) -> Iterator[str]:
    """Names the finished steps of unsuccessful subtasks that the handler will start anew."""
    for task_id, entries in _walk(_started_anew(repair), histories):
        yield from (f"{name} of task {task_id}" for name in finished_steps(entries))


def dropped_below(repair: Repair, histories: Histories) -> Iterator[str]:
    """Names the signals that those subtasks had taken; their replacements need them again."""
    for task_id, entries in _walk(_started_anew(repair), histories):
        yield from (f"{entry.signal} of task {task_id}" for entry in entries if entry.signal_row)


def gone_warning(repair: Repair, histories: Histories) -> str:
    """Names the subtasks whose steps `repeated_below` cannot know."""
    tree = _walk(_started_anew(repair), histories) if histories.gone else ()
    if not (gone := [str(task_id) for task_id, _ in tree if task_id in histories.gone]):
        return ""
    return (
        "forgotten subtasks were pruned or deleted, so any steps that they had finished are not "
        f"listed, and run again with new idempotency keys: {listed(gone)}"
    )


def gone_refusal(root: int, repair: Repair, rewind: Rewind, histories: Histories) -> Refusal | None:
    """Refuses to repeat the unknown steps of a subtask that the operator has not named."""
    is_unchecked = root in histories.unchecked
    for task_id, _ in _walk(repair.unconfirmed, histories):
        if task_id in histories.gone or (is_unchecked and task_id not in histories.subtasks):
            was = "was" if task_id in histories.gone else "may have been"
            message = (
                f"subtask {task_id}, which failed beside that entry, {was} pruned or deleted; a "
                "new one would repeat its finished steps with new idempotency keys; check what it "
                f"did, then confirm with a redrive from {WITH_GONE + rewind.entry!r}"
            )
            return not_redrivable(task_id, "subtask_gone", message)
    return None


def _started_anew(repair: Repair) -> list[int]:
    abandoned = set(repair.abandoned)
    return [each for each in unsuccessful(repair.forgotten) if each in abandoned]


def hold_warning(subtasks: Iterable[int], histories: Histories, holds: Container[int]) -> str:
    """Names those of these subtasks, and of theirs, whose hold would block their replacement."""
    held = [str(task_id) for task_id, _ in _walk(subtasks, histories) if task_id in holds]
    if not held:
        return ""
    return (
        "a replacement would join at the tail, and subtasks that do not run again hold their "
        f"sequences until a release: {listed(held)}"
    )


def owed_compensations(
    entries: Sequence[JournalEntry], histories: Histories, live: Container[int]
) -> str:
    """Lists those that have failed and not succeeded since, each with what to do; empty if none."""
    failed = set(failed_compensations(entries)) - histories.repaired
    parts = []
    for is_live, advice in (
        (False, "redrive them first, or submit them again"),
        (True, "these have been redriven and run first, so submit them again only if they fail"),
    ):
        owed = [e for e in entries if e.subtask in failed and (e.subtask in live) == is_live]
        if names := [f"{e.name} (task {e.subtask})" for e in owed]:
            parts.append(f"{listed(names)}; {advice}")
    return "; also ".join(parts)


def unrepaired_warning(forgotten: Iterable[int], histories: Histories, live: Container[int]) -> str:
    """Names the compensations of these subtasks, and of theirs, that are still failed."""
    tree = _walk(forgotten, histories, any_end=True)
    entries = [e for _, own in tree for e in own if not _is_skipped(e)]
    owed = owed_compensations(entries, histories, live)
    if not owed:
        return ""
    return (
        "forgotten subtasks have compensations that had failed or were cancelled, "
        f"and cannot be redriven afterwards: {owed}"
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
