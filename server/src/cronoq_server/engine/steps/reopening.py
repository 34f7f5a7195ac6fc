"""Applies a planned repair to the journal of a task that is being redriven."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from cronoq_server.engine.changes.tried import tried_after_redrive
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import EntryKind, EntryState, Instant, Rewind, Status
from cronoq_server.engine.mutations import (
    JournalEntry,
    JournalState,
    OpenWait,
    Output,
    OutputStored,
)
from cronoq_server.engine.steps.fold import first_attempt, keeps_older_key, marker
from cronoq_server.engine.steps.journal import Journal
from cronoq_server.engine.steps.repair import Repair, to_abandon
from cronoq_server.engine.steps.restart import is_unfinished, rewrite
from cronoq_server.engine.steps.waits import expire_waits, mark_lost, open_wait, subtask_ended
from cronoq_server.engine.trees.branches import abandon
from cronoq_server.engine.trees.table import Role


def reopen_journal(
    unit: UnitOfWork,
    task: Task,
    stored: JournalState,
    rows: Sequence[JournalEntry],
    repair: Repair,
    rewind: Rewind | None,
) -> Journal:
    """Gives a redriven task its journal back, without what the repair forgets."""
    generation = stored.generation + (rewind is not None)
    from_start = rewind is not None and not rewind.entry
    if rewind is not None:  # a handler that resumed from it would skip the forgotten steps
        task.progress = None
    if from_start:
        extended = repair.restart is not None
    else:
        steps = (entry for entry in repair.forgotten if entry.kind == EntryKind.STEP)
        extended = stored.extended or (
            rewind is None and any(keeps_older_key(step, generation) for step in steps)
        )
    forgotten = (*(stored.forgotten or ()), *repair.abandoned)
    kept = JournalState(
        stored.rows,
        stored.size,
        stored.used,
        unread=stored.unread,
        unread_sizes=stored.unread_sizes,
        signal_ids=tuple(each for each in stored.signal_ids if each not in repair.resendable),
        generation=generation,
        extended=extended,
        compensations=repair.compensations,
        forgotten=(min(forgotten), max(forgotten)) if forgotten else None,
        tried=() if rewind else tried_after_redrive(stored, repair.forgotten),
        has_change=stored.has_change and not from_start,
    )
    journal = unit.state.restore_journal(task, kept)
    if generation:
        journal.began_in = _began_in(repair)
    if from_start or is_unfinished(rows):
        head = repair.restart or marker(unit.now.wall, task.attempt, generation)
        rewrite(unit, task, journal, replace(head, generation=generation), rows)
    else:
        unit.append(task, journal, marker(unit.now.wall, task.attempt, generation, repair.rows))
    reason = f"its starter, task {task.id}, was redriven from an earlier entry"
    for subtask in to_abandon(repair, unit.state.tasks.live):
        abandon(unit, task, subtask, reason)
    return journal


def _began_in(repair: Repair) -> int | None:
    """See `Journal.began_in`."""
    if repair.restart is not None:
        return repair.restart.opened_in
    stay = (e for e in repair.kept if e.kind != EntryKind.STEP or e.state != EntryState.OPEN)
    return min(map(first_attempt, (*stay, *repair.reopened)), default=None)


def contenders(
    repair: Repair, stored: JournalState | None, outputs: Mapping[int, Output], wall: Instant
) -> tuple[JournalEntry, ...]:
    """The waits that a redrive reopens: of a `first` that has a winner already, only that one.

    `outputs` are those of the subtasks that have succeeded. Such a subtask wins, since it can no
    longer be cancelled; the caller refuses a `first` with several.
    """
    if succeeded := winners(repair, outputs):
        return succeeded[:1]
    unread = {name for _, name, _ in stored.unread} if stored else set()
    for entry in repair.reopened:
        limit_at = _opened(entry, wall).limit_at
        has_expired = limit_at is not None and limit_at <= wall
        if entry.first and (entry.signal in unread or has_expired):
            return (entry,)
    return repair.reopened


def winners(repair: Repair, outputs: Mapping[int, Output]) -> tuple[JournalEntry, ...]:
    """The subtasks of a reopened `first` that have succeeded since."""
    return tuple(entry for entry in repair.reopened if entry.first and entry.subtask in outputs)


def reopen_waits(
    unit: UnitOfWork,
    task: Task,
    journal: Journal,
    forgotten: Sequence[JournalEntry],
    waits: Sequence[JournalEntry],
    outputs: Mapping[int, Output],
) -> None:
    """Opens the contenders among forgotten waits again.

    A subtask that has succeeded ends its wait at once. The other parts of a decided `first` are
    recorded as lost, so that their subtasks keep their ids through a further redrive.
    """
    journal.first, trees = waits[0].first, unit.state.trees
    for entry in forgotten:
        if len(waits) < len(forgotten) and entry not in waits:
            unit.append(task, journal, _lost(entry, task, unit.now.wall))
            if entry.subtask:
                mark_lost(unit, entry.subtask)
                abandon(unit, task, entry.subtask, f"its starter, task {task.id}, has gone on")
            continue
        wait = _opened(entry, unit.now.wall)
        if entry.limit_in and task.id in trees.deferred:
            wait = replace(wait, limit_at=None, limit_in=entry.limit_in)
        if entry.subtask in trees.branches:
            trees.set_role(trees.branches[entry.subtask], Role.NONE)
        open_wait(unit, task, journal, wait, entry.limit_in, entry.opened_in or entry.attempt)
        output = outputs.get(entry.subtask)
        if output is not None:
            stored = OutputStored(entry.subtask, output.content, output.content_type)
            subtask_ended(unit, entry.subtask, Status.SUCCEEDED, "", stored)
    expire_waits(unit, task)


def _lost(entry: JournalEntry, task: Task, wall: Instant) -> JournalEntry:
    return JournalEntry(
        entry.kind,
        entry.name,
        EntryState.LOST,
        wall,
        task.attempt,
        limit_at=entry.limit_at,
        signal=entry.signal,
        subtask=entry.subtask,
        first=entry.first,
        limit_in=entry.limit_in,
        opened_in=entry.opened_in or entry.attempt,
    )


def _opened(entry: JournalEntry, wall: Instant) -> OpenWait:
    limit_at = entry.limit_at if entry.limit_in is None else wall + entry.limit_in
    return OpenWait(entry.name, limit_at, entry.signal, entry.subtask)
