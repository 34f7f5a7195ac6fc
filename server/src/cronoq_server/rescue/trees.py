"""Makes what follows a cancelled task wait for the work that an offline cancel has to leave.

A running handler or a compensation below that task ends only under the next leader. So the task and
the starters between them get the stored branches that a leader would have written
(`engine.trees`). Other trees need none: a leader cancels what is left of them before it serves.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from cronoq_server.engine.filters import SCHEDULE_TAG, is_compensation
from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import RecoveredChunk, StoredBranch, StoredTask
from cronoq_server.engine.sequences.options import name_digest, sequence_of
from cronoq_server.engine.trees.branches import is_by_owner, owner_digests


class UnquietTrees:
    """Learns from one pass over a store which tasks have work below them that may take time."""

    def __init__(self) -> None:
        self._rows: dict[int, StoredBranch] = {}
        self._starters: dict[int, int] = {}  # of subtasks that may have subtasks
        self._busy: set[int] = set()

    def note(self, chunk: RecoveredChunk) -> None:
        """Takes a chunk of the pass."""
        for row in chunk.trees:
            if isinstance(row, StoredBranch):
                self._rows[row.id], self._starters[row.id] = row, row.starter
                self._busy.add(row.id)
        for task in chunk.live:
            if not task.spec.starter:
                continue
            change = task.change
            journal = None if change is None else change.journal
            is_running = change is not None and change.status == Status.RUNNING
            compensates = journal is not None and (journal.compensations or journal.ending)
            if is_running or compensates or is_compensation(task.spec):
                self._busy.add(task.spec.starter)
            if journal is not None:
                self._starters[task.task_id] = task.spec.starter

    def finish(self) -> None:
        """Adds the starters above the busy tasks, once the pass is over."""
        for task_id in list(self._busy):
            above = self._starters.get(task_id, 0)
            while above and above not in self._busy:
                self._busy.add(above)
                above = self._starters.get(above, 0)
        self._starters.clear()

    def starters_above(self, task_id: int) -> Iterator[int]:
        """The starters to which stored branches lead; an ended task has no other link to them."""
        while (row := self._rows.get(task_id)) is not None and row.starter:
            task_id = row.starter
            yield task_id

    def is_busy(self, task_id: int) -> bool:
        """Whether a task has work below it that may take time."""
        return task_id in self._busy

    def is_cancelled_offline(self, task_id: int) -> bool:
        """Whether an earlier run ended this task while it had such work below it."""
        row = self._rows.get(task_id)
        return row is not None and row.is_cancelled_offline

    def has_ended(self, task_id: int) -> bool:
        """Whether the branch of a task records an end, which a redrive may have undone."""
        return task_id in self._rows and bool(self._rows[task_id].owner)

    def is_owned(self, task_id: int, wanted: TaskFilter) -> bool:
        """Whether a filter selects the branch of an ended task, as in `owned_work`."""
        row = self._rows[task_id]
        return (
            is_by_owner(wanted)
            and (not wanted.pools or row.pool in wanted.pools)
            and (not wanted.tenants or any(name_digest(t) in row.owner for t in wanted.tenants))
            and all(name_digest(*pair) in row.owner for pair in wanted.tags)
        )

    def branch(self, task: StoredTask, held_at: int | None) -> StoredBranch | None:
        """The row for a task that is cancelled now; `held_at` is the position of its hold."""
        if task.task_id not in self._busy:
            return None
        spec, row = task.spec, self._row(task)
        if row.position is None and (position := stored_position(task, held_at)) is not None:
            row = replace(row, sequence=name_digest(*sequence_of(spec)), position=position)
        schedule = dict(spec.tags).get(SCHEDULE_TAG)
        digest = name_digest(schedule) if schedule else b""
        return replace(
            row,
            is_undoing=False,
            blocks_followers=True,
            schedule=digest,
            owner=owner_digests(spec),
            is_cancelled_offline=True,
            is_left_to_force=False,
        )

    def is_undoing(self, task: StoredTask) -> bool:
        """Whether a task is live as cancelled work."""
        return self._row(task).is_undoing

    def left_to_force(self, task: StoredTask) -> StoredBranch:
        """The row of a subtask that is left: if recovery cancels it, it does so by force."""
        return replace(self._row(task), is_left_to_force=True)

    def _row(self, task: StoredTask) -> StoredBranch:
        spec = task.spec
        return self._rows.get(task.task_id) or StoredBranch(task.task_id, spec.starter, spec.pool)


def stored_position(task: StoredTask, held_at: int | None) -> int | None:
    """As `sequences.nesting.position_of`; None if the task is in no sequence."""
    change = task.change
    journal = None if change is None else change.journal
    if not task.spec.sequence or (journal and journal.dormant and journal.position is None):
        return None
    if journal is not None and journal.position is not None:
        return journal.position
    return ((change and change.put_back) or task.task_id) if held_at is None else held_at
