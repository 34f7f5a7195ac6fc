"""A model of the store, without clock or IO.

It applies a driver's batches, checks what stores may rely on, and returns what a new leader would
recover.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable

from msgspec.structs import replace

from cronoq_server.engine.events import Histories
from cronoq_server.engine.model import FIRST_TERMINAL, Instant, Status, TaskRef
from cronoq_server.engine.mutations import (
    RESIZE_ENDED,
    BucketLevel,
    BucketsSaved,
    ChildLinked,
    DeclarationRow,
    DeclarationsChanged,
    Hold,
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    JournalEntry,
    KeysReplaced,
    Mutation,
    Output,
    OutputStored,
    PoolPaused,
    RecoveredChunk,
    ResourceResized,
    ScheduleRemoved,
    ScheduleSaved,
    StatusChanged,
    StoredAttempts,
    StoredSchedule,
    StoredTask,
    TaskDeleted,
    TaskInserted,
    Tombstone,
    TreeRow,
    TreesChanged,
    made_whole,
)
from cronoq_server.stores.base import Batch
from cronoq_server.stores.parent_keys import spec_with_ids

WRITTEN = (Status.RUNNING, Status.RETRYING, *(s for s in Status if s >= FIRST_TERMINAL))
"""Statuses that are written; the others are derived. `READY` says that a task was redriven."""


class Ledger:
    """Everything committed so far.

    Attributes:
        position: Number of the last batch.
        high_water: Highest id in any batch.
        rows: Tasks as they were inserted, in order.
        changes: The last change of each task.
        outputs: Outputs by task.
        ends: Position of the batch that ended each finished task.
        schedules: Schedules by name.
        paused: Pools that are paused, in order.
        resized: Resources that were resized, by name.
        buckets: The stored levels of token buckets, by name.
        trees: Branches and fences, by id.
        holds: The holds of sequences, by task.
    """

    def __init__(self) -> None:
        self.position = 0
        self.high_water = 0
        self.rows: dict[int, TaskInserted] = {}
        self.changes: dict[int, StatusChanged] = {}
        self.outputs: dict[int, OutputStored] = {}
        self.journals: dict[int, tuple[JournalEntry, ...]] = {}
        self.ends: dict[int, int] = {}
        self.schedules: dict[str, StoredSchedule] = {}
        self.paused: dict[str, None] = {}
        self.resized: dict[str, ResourceResized] = {}
        self.buckets: dict[str, BucketLevel] = {}
        self.trees: dict[int, TreeRow] = {}
        self.declarations: dict[str, DeclarationRow] = {}
        self.holds: dict[int, Hold] = {}

    def copy(self) -> Ledger:
        """The same content, going its own way from here."""
        other = copy.copy(self)
        for name, value in vars(self).items():
            if isinstance(value, dict):
                setattr(other, name, dict(value))
        return other

    def commit(self, mutations: Iterable[Mutation]) -> None:
        """Writes one step as a batch of its own; an empty one is no batch."""
        batch = Batch(self.position + 1)
        for mutation in mutations:
            if isinstance(mutation, JournalAppended):
                rows = () if mutation.row == 1 else self.journals.get(mutation.task_id, ())
                assert mutation.row == len(rows) + 1, "journals are appended to"
                self.journals[mutation.task_id] = (*rows, mutation.entry)
            else:
                batch.add((mutation,))
        if not len(batch):
            return
        for row in batch.inserted:
            assert row.task_id > self.high_water, "ids rise and are never used twice"
            self.high_water = row.task_id
            self.rows[row.task_id] = row
        for task_id, change in batch.changed.items():
            self._change(task_id, change)
        for task_id, output in batch.outputs.items():
            assert self.changes[task_id].has_output, "an output comes with its success"
            self.outputs[task_id] = output
        for mutation in batch.others:
            self._note(mutation)
        self.position = batch.position

    def _note(self, mutation: Mutation) -> None:
        match mutation:
            case ScheduleSaved(stored):
                self.schedules[stored.spec.name] = stored
            case ScheduleRemoved(name):
                self.schedules.pop(name, None)
            case PoolPaused(pool, paused):
                self.paused.pop(pool, None)
                if paused:
                    self.paused[pool] = None
            case ResourceResized() if mutation.configured == RESIZE_ENDED:
                self.resized.pop(mutation.name, None)
            case ResourceResized():
                self.resized[mutation.name] = mutation
            case BucketsSaved(levels, full):
                assert not {level.name for level in levels} & set(full), "no name occurs twice"
                self.buckets.update((level.name, level) for level in levels)
                for name in full:
                    del self.buckets[name]
            case TreesChanged(saved, removed):
                assert not {row.id for row in saved}.intersection(removed)
                self.trees.update((row.id, row) for row in saved)
                for row_id in removed:
                    self.trees.pop(row_id, None)
            case DeclarationsChanged(rows, keys):
                assert not {row.key for row in rows}.intersection(keys)
                self.declarations.update((row.key, row) for row in rows)
                for key in keys:
                    del self.declarations[key]
            case HoldSaved(hold):
                self.holds[hold.task_id] = hold
            case HoldRemoved(task_id):
                del self.holds[task_id]
            case Tombstone():
                assert mutation.task_id in self.rows, "it comes before the deletion"
            case ChildLinked(parent, _):
                assert parent in self.rows, "a link without its parent would never be removed"
            case KeysReplaced(children, parents):
                for child in children:
                    row = self.rows[child]
                    self.rows[child] = replace(row, spec=spec_with_ids(row.spec, dict(parents)))
            case TaskDeleted(task_id):
                del self.ends[task_id], self.rows[task_id], self.changes[task_id]
                self.outputs.pop(task_id, None)
                self.journals.pop(task_id, None)
            case _:
                raise AssertionError(mutation)

    def _change(self, task_id: int, change: StatusChanged) -> None:
        assert task_id in self.rows, "only what was inserted changes"
        before = self.changes.get(task_id)
        if change.history and isinstance(change.history[0], StoredAttempts):
            change = made_whole(change, before)
        if self.ends.pop(task_id, None) is not None:
            assert before is not None
            assert change.attempts_max > before.attempt, "a redriven task has a budget"
            assert change.put_back > before.put_back, "each redrive has a number of its own"
        elif change.journal is None and not _undoes_start(before, change):
            assert change.status in WRITTEN, "derived statuses are never written"
        if before is not None:
            may_be_undone = before.status == Status.RUNNING and not change.history
            # Only a first start has its limit in `retry_at`, and that may have skipped numbers.
            undone = 0 if before.retry_at is not None else before.attempt - 1
            is_undone = may_be_undone and change.attempt == undone
            assert change.attempt >= before.attempt or is_undone, "attempt numbers rise"
        assert change.attempt <= change.attempts_max, "a budget is kept"
        assert len(self.journals.get(task_id, ())) == (change.journal.rows if change.journal else 0)
        self.changes[task_id] = change
        if change.status >= FIRST_TERMINAL:
            self.ends[task_id] = self.position + 1

    def stored(self, task_id: int) -> StoredTask:
        """One task as the store holds it."""
        row = self.rows[task_id]
        change, position = self.changes.get(task_id), self.ends.get(task_id, 0)
        return StoredTask(task_id, row.created_at, row.spec, change, position)

    def find(self, ids: Iterable[int], keys: Iterable[str]) -> dict[TaskRef, StoredTask]:
        """Finished tasks by id or key, as the driver looks them up before a submit enters."""
        found: dict[TaskRef, StoredTask] = {i: self.stored(i) for i in ids if i in self.ends}
        wanted = set(keys)
        for task_id in self.ends:
            key = self.rows[task_id].spec.key
            if key in wanted:
                found[key] = self.stored(task_id)
        return found

    def histories(self) -> Histories:
        """Every journal, subtask and output; the driver loads those that a redrive needs."""
        subtasks = {i: self.stored(i) for i, row in self.rows.items() if row.spec.starter}
        outputs = {i: Output(row.output, row.content_type) for i, row in self.outputs.items()}
        starters = {i: self.stored(i) for i in self.journals}
        return Histories(dict(self.journals), subtasks, outputs, starters)

    def recovered(self, horizon: Instant) -> list[RecoveredChunk]:
        """What a new leader gets: live tasks, their ended parents, and recent ends."""
        live = [self.stored(i) for i in self.rows if i not in self.ends]
        by_key = {self.rows[i].spec.key: i for i in self.ends}
        needed: dict[int, None] = {}
        for task in live:
            for edge in task.spec.dependencies:
                target = edge.target
                parent = by_key.get(target) if isinstance(target, str) else target
                if parent in self.ends:
                    needed[parent] = None
        recent = [i for i in self.ends if self.changes[i].at >= horizon]
        recent.sort(key=lambda i: (self.changes[i].at, i), reverse=True)
        half = len(live) // 2
        return [
            RecoveredChunk(
                live=tuple(live[:half]),
                schedules=tuple(self.schedules[name] for name in sorted(self.schedules)),
                paused_pools=tuple(self.paused),
                resized=tuple(self.resized.values()),
                holds=tuple(self.holds.values()),
                buckets=tuple(self.buckets.values()),
                trees=tuple(self.trees.values()),
                declarations=tuple(self.declarations.values()),
            ),
            RecoveredChunk(live=tuple(live[half:]), parents=tuple(map(self.stored, needed))),
            RecoveredChunk(finished=tuple(map(self.stored, recent))),
        ]


def _undoes_start(before: StatusChanged | None, change: StatusChanged) -> bool:
    """Whether a change takes back the first lease of a task."""
    was_first = before is not None and (before.status, before.attempt) == (Status.RUNNING, 1)
    return was_first and (change.status, change.attempt) == (Status.READY, 0)
