"""Cancels the live tasks that match a filter, with their subtasks.

Each commit leaves a store that a server can open, so a run may be interrupted and repeated. The
ends are written here, and so is what recovery cannot derive: a cancelled subtask's outcome in the
journal of its starter, a broken chain of occurrences, a change of a hold, and a tree that is not
quiet. The next leader does the rest: it skips dependants, passes turns on, and cancels subtasks
that had to be left.

Subtasks have higher ids than their starters, so one pass in id order meets a tree from the top.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.dependencies.restoring import has_started
from cronoq_server.engine.filters import SCHEDULE_TAG, is_compensation, passes
from cronoq_server.engine.model import (
    DEFAULT_RETRY,
    FIRST_TERMINAL,
    EntryState,
    Instant,
    Overlap,
    RetryPolicy,
    Status,
    TaskFilter,
    TaskRef,
)
from cronoq_server.engine.mutations import (
    DeclaredPool,
    Hold,
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    JournalEntry,
    JournalState,
    OpenWait,
    ScheduleSaved,
    StatusChanged,
    StoredSchedule,
    StoredTask,
    TreesChanged,
)
from cronoq_server.engine.sequences.options import sequence_of
from cronoq_server.engine.steps.compensation import end_message
from cronoq_server.engine.steps.journal import kind_of, size_of
from cronoq_server.engine.trees.branches import is_by_owner
from cronoq_server.rescue.backlog import Backlog
from cronoq_server.rescue.children import LiveChildren
from cronoq_server.rescue.trees import UnquietTrees, stored_position
from cronoq_server.stores.base import ChangeStore, FinishedQuery

CANCELLED: Final = "cancelled by an operator while no server ran"
SKIPPED: Final = "a forced cancel skipped its compensations while no server ran"
KEEP_FAILURE: Final = "some tasks were compensating for a failure, and end with that failure"

RUNNING: Final = "they may still be running"
COMPENSATES: Final = "they have compensations to run, or are part of one; --force skips those"
SERVES: Final = "they compensate for a task that is not cancelled; select that too"
REDRIVEN: Final = "a redriven task depends on them or is their subtask; cancel that first"

_STARTERS_AT_ONCE: Final = 100
_PAYLOADS_AT_ONCE: Final = 20


class Cancelling:
    """One run of the command."""

    def __init__(
        self,
        backlog: Backlog,
        wanted: TaskFilter,
        now: Instant,
        retries: Mapping[str, RetryPolicy],
        *,
        force: bool = False,
    ) -> None:
        """`retries` has the retry policy of the file's pools; `force` skips compensations."""
        self._backlog = backlog
        self._wanted = wanted
        self._now = now
        self._retries = dict(retries)
        self._force = force
        self._schedules: dict[str, StoredSchedule] = {}
        self._holds: dict[int, int] = {}  # positions, by task
        self._trees = UnquietTrees()
        self._children = LiveChildren()
        self._awaited: set[TaskRef] = set()
        self._ended_starters: set[int] = set()
        self._revived: set[int] = set()  # live, though their branches record an end
        self._selected: set[int] = set()  # ended starters whose trees the filter covers
        self._compensating: set[int] = set()  # starters that are part of a compensation
        self._outcomes: defaultdict[int, set[int]] = defaultdict(set)  # subtasks, by starter
        self._ends: dict[int, StatusChanged] = {}  # of those subtasks
        self._losers: set[int] = set()  # marked after their chunk may have been read

    async def run(self) -> None:
        """Raises `StoreError`; what was committed until then stays."""
        await self._survey()
        async for chunk in self._backlog.chunks():
            await self._find_ended_starters(chunk.live)
            for task in chunk.live:
                self._visit(task)
                if self._backlog.is_full or len(self._outcomes) >= _STARTERS_AT_ONCE:
                    await self._commit()
            await self._commit()

    async def _survey(self) -> None:
        starters: set[int] = set()  # of redriven tasks
        async for chunk in self._backlog.chunks():
            self._schedules |= {each.spec.name: each for each in chunk.schedules}
            self._holds |= {hold.task_id: hold.position for hold in chunk.holds}
            self._trees.note(chunk)
            self._children.note(chunk.live)
            for row in chunk.declarations:
                if isinstance(row, DeclaredPool):
                    self._retries.setdefault(row.settings.name, row.settings.retry)
            for task in chunk.live:
                # Recovery neither skips nor cancels a redriven task for the end of another.
                if task.change is not None and task.change.put_back:
                    edges = () if has_started(task.change) else task.spec.dependencies
                    self._awaited.update(edge.target for edge in edges)
                    starters.add(task.spec.starter)
        self._trees.finish()
        for starter in starters:
            self._awaited.update((starter, *self._trees.starters_above(starter)))

    async def _find_ended_starters(self, tasks: Sequence[StoredTask]) -> None:
        """Finds those that an interrupted run has cancelled before it reached their subtasks."""
        starters = {each for task in tasks for each in self._starters_of(task)}
        unknown = sorted(starters - self._ended_starters - {0})
        for start in range(0, len(unknown), _STARTERS_AT_ONCE):
            query = FinishedQuery(ids=tuple(unknown[start : start + _STARTERS_AT_ONCE]))
            page = await self._backlog.store.find_finished(query)
            self._ended_starters.update(ended.task_id for ended in page.tasks)
            self._selected.update(
                ended.task_id
                for ended in page.tasks
                if (is_by_owner(self._wanted) or self._trees.is_cancelled_offline(ended.task_id))
                and passes(ended.spec, Status.CANCELLED, self._wanted)
            )
        # Of a starter that was deleted or has expired, only the branch is left.
        self._revived.update(filter(self._trees.has_ended, (task.task_id for task in tasks)))
        for gone in filter(self._trees.has_ended, starters - self._ended_starters - self._revived):
            self._ended_starters.add(gone)
            if self._trees.is_owned(gone, self._wanted):
                self._selected.add(gone)

    def _starters_of(self, task: StoredTask) -> tuple[int, ...]:
        return task.spec.starter, *self._trees.starters_above(task.spec.starter)

    def _is_redriven_below_compensation(self, task: StoredTask) -> bool:
        change = task.change
        if change is None or not change.put_back:
            return False
        is_ending = change.journal is not None and change.journal.ending is not None
        is_below_live_one = not self._compensating.isdisjoint(self._starters_of(task))
        return is_below_live_one or (self._trees.is_undoing(task) and not is_ending)

    def _visit(self, task: StoredTask) -> None:
        spec, change = task.spec, task.change
        journal = None if change is None else change.journal
        is_starter = journal is not None and any(wait.subtask for wait in journal.waits)
        is_below_end = spec.starter in self._ended_starters
        is_orphan = is_below_end and not (change and change.put_back)
        is_reached = is_orphan or (is_below_end and self._force and is_by_owner(self._wanted))
        serves = is_compensation(spec) or spec.starter in self._compensating
        serves = serves or (not self._force and self._is_redriven_below_compensation(task))
        if serves and (is_starter or (not self._force and task.task_id in self._awaited)):
            self._compensating.add(task.task_id)
        status, message = (Status.READY, "") if change is None else (change.status, change.message)
        is_selected = passes(spec, status, self._wanted, message) or (
            is_reached and not self._selected.isdisjoint(self._starters_of(task))
        )
        compensates = journal is not None and (journal.compensations or journal.ending is not None)
        # Any leader would cancel an orphan too, but would let its compensations run.
        if not is_selected and (not is_orphan or compensates or serves):
            return
        if status == Status.RUNNING:
            self._backlog.left[RUNNING] += 1
        elif (compensates or serves) and not self._force:
            self._backlog.left[COMPENSATES] += 1
        elif serves and not is_reached:
            self._backlog.left[SERVES] += 1
        elif task.task_id in self._awaited or (spec.key and spec.key in self._awaited):
            self._backlog.left[REDRIVEN] += 1
        else:
            end = self._cancel(task)
            if is_selected and self._trees.is_busy(task.task_id):
                self._selected.add(task.task_id)
            if is_starter or self._trees.is_busy(task.task_id):  # its waits may be closed
                self._ended_starters.add(task.task_id)
            if spec.starter and spec.starter not in self._ended_starters:
                self._outcomes[spec.starter].add(task.task_id)
                self._ends[task.task_id] = end
            return
        if self._force and is_selected and spec.starter and (is_reached or not serves):
            self._backlog.write([TreesChanged((self._trees.left_to_force(task),))])

    def _cancel(self, task: StoredTask) -> StatusChanged:
        change = self._change(task)
        if task.task_id in self._losers:
            change = _as_loser(change)
        ending = None if change.journal is None else change.journal.ending
        if change.journal is not None:
            rows = [self._row(change, wait, EntryState.FAILED) for wait in change.journal.waits]
            journal = self._append(change, rows, ()).journal
            assert journal is not None
            journal = replace(journal, ending=None, restarting=False, awaited=(), lingering=False)
            change = replace(change, journal=replace(journal, dormant=False, position=None))
        end = replace(
            change,
            status=Status.CANCELLED,
            at=self._now,
            retry_at=None,
            message=CANCELLED,
            children=self._children.of(task),
        )
        if ending is not None:
            message = end_message(ending, SKIPPED)
            end = replace(end, status=ending.status, message=message, failure=ending.failure)
        if has_failed := end.status != Status.CANCELLED:
            self._backlog.warnings.add(KEEP_FAILURE)
        self._backlog.write([end])
        self._backlog.count(task.spec)
        if (branch := self._trees.branch(task, self._holds.get(task.task_id))) is not None:
            self._backlog.write([TreesChanged((branch,))])
        position = stored_position(task, self._holds.get(task.task_id))
        if has_failed and task.spec.hold_on_failure and position is not None:
            hold = Hold(task.task_id, *sequence_of(task.spec), self._now, position)
            self._backlog.write([HoldSaved(hold)])
        elif task.task_id in self._holds:
            self._backlog.write([HoldRemoved(task.task_id)])
        for name, value in task.spec.tags:
            if name == SCHEDULE_TAG and value in self._schedules:
                self._break_chain(self._schedules[value], task.task_id)
        return end

    def _change(self, task: StoredTask) -> StatusChanged:
        """Its last change, or one that says that nothing has happened since its submit."""
        budget = self._budget(task)
        return task.change or StatusChanged(task.task_id, Status.READY, 0, budget, task.created_at)

    def _budget(self, task: StoredTask) -> int:
        of_pool = effective_retry(self._retries.get(task.spec.pool), DEFAULT_RETRY)
        return effective_retry(task.spec.retry, of_pool).max_attempts

    def _break_chain(self, schedule: StoredSchedule, task_id: int) -> None:
        is_chained = schedule.spec.overlap == Overlap.QUEUE_ON_SUCCESS
        if is_chained and not schedule.chain_broken and 0 < schedule.first_task <= task_id:
            broken = replace(schedule, chain_broken=True, broken_at=self._now)
            self._schedules[schedule.spec.name] = broken
            self._backlog.write([ScheduleSaved(broken)])

    async def _commit(self) -> None:
        """Commits, with the outcomes of cancelled subtasks in the journals of their starters."""
        store = self._backlog.store
        if self._outcomes and isinstance(store, ChangeStore):
            starters = await store.load_changes(list(self._outcomes))
        else:
            tasks = await store.load_tasks(list(self._outcomes)) if self._outcomes else []
            starters = {task.task_id: task.change for task in tasks if task.change is not None}
        for starter in sorted(starters):  # a loser may be a starter too, with a higher id
            change = _as_loser(starters[starter]) if starter in self._losers else starters[starter]
            await self._mark_lost(self._tell_starter(change, self._outcomes[starter]))
        self._outcomes.clear()
        self._ends.clear()
        await self._backlog.commit()

    def _tell_starter(self, change: StatusChanged, subtasks: set[int]) -> list[int]:
        """Writes the outcomes into its journal; returns the subtasks that lose a `first` by it."""
        journal = change.journal
        if journal is None or not (over := [w for w in journal.waits if w.subtask in subtasks]):
            return []
        over = over[:1] if journal.first else over
        rows = [self._outcome(change, wait) for wait in over]
        names = {wait.name for wait in over}
        still_open = tuple(wait for wait in journal.waits if wait.name not in names)
        losers: list[int] = []
        if journal.first:
            losers = [wait.subtask for wait in still_open if wait.subtask]
            rows += [self._row(change, wait, EntryState.LOST) for wait in still_open]
            still_open = ()
        self._backlog.write([replace(self._append(change, rows, still_open), at=self._now)])
        return losers

    def _outcome(self, change: StatusChanged, wait: OpenWait) -> JournalEntry:
        end = self._ends[wait.subtask]
        return replace(
            self._row(change, wait, EntryState.FAILED),
            status=end.status,
            message=end.message,
            failure=end.failure,
            superseded_by=end.superseded_by,
        )

    async def _mark_lost(self, losers: list[int]) -> None:
        """Keeps them from being redriven, also once their starter's journal is gone."""
        self._backlog.write([_as_loser(self._ends[i]) for i in losers if i in self._ends])
        live = [task_id for task_id in losers if task_id not in self._ends]
        self._losers.update(live)
        for start in range(0, len(live), _PAYLOADS_AT_ONCE):
            for task in await self._backlog.store.load_tasks(
                live[start : start + _PAYLOADS_AT_ONCE]
            ):
                if (change := self._change(task)).status < FIRST_TERMINAL:
                    self._backlog.write([_as_loser(change)])

    def _row(self, change: StatusChanged, wait: OpenWait, state: EntryState) -> JournalEntry:
        assert change.journal is not None
        return JournalEntry(
            kind_of(wait),
            wait.name,
            state,
            self._now,
            change.attempt,
            limit_at=wait.limit_at,
            signal=wait.signal,
            subtask=wait.subtask,
            first=change.journal.first,
        )

    def _append(
        self, change: StatusChanged, rows: list[JournalEntry], waits: tuple[OpenWait, ...]
    ) -> StatusChanged:
        """Writes rows that end waits; returns the change with the `waits` that stay open."""
        journal = change.journal
        assert journal is not None
        numbered = enumerate(rows, journal.rows + 1)
        self._backlog.write([JournalAppended(change.task_id, n, row) for n, row in numbered])
        size = journal.size + sum(map(size_of, rows))
        journal = replace(journal, rows=journal.rows + len(rows), size=size, waits=waits, first="")
        return replace(change, journal=journal)


def _as_loser(change: StatusChanged) -> StatusChanged:
    journal = change.journal
    if journal is None:
        is_started = has_started(change) and change.attempt > 0
        journal = JournalState(
            0, 0, started=is_started, deferred=change.attempt > 0 and not is_started
        )
    return replace(change, journal=replace(journal, lost=True))
