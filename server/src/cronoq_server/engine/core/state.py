"""The engine's state: one table per feature, and the few operations that span tables.

Rules a change must keep:

1. A table is changed only through its own methods. Others read it through its `Mapping` views,
   which the type checker keeps read-only; the linter keeps its attributes private.
2. Dictionaries keep insertion order, and ids rise. Nothing iterates a set.
3. An index holds a task only while it lives; every end goes through `tasks/ending.py`:
   a success through `succeed`, and any other through `finish`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine import ids
from cronoq_server.engine.alerts.table import Alerts
from cronoq_server.engine.capacity.table import Capacity
from cronoq_server.engine.changes.table import LateStepsTable
from cronoq_server.engine.core.policies import Random
from cronoq_server.engine.core.records import Finished, Pool, Task, TimerKind
from cronoq_server.engine.core.timers import TimerHeap, Timers
from cronoq_server.engine.core.totals import Totals
from cronoq_server.engine.dependencies.graph import Graph
from cronoq_server.engine.filters import SCHEDULE_TAG, is_compensation
from cronoq_server.engine.insight.silent import SilentCounts
from cronoq_server.engine.insight.tally import Tally
from cronoq_server.engine.kinds.table import Kinds
from cronoq_server.engine.memory.table import Memory
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    PENDING,
    EngineSettings,
    Overflow,
    Priority,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import JournalState
from cronoq_server.engine.placement import Demand
from cronoq_server.engine.placement.worker_index import CHANGES_LABEL, EXTENDED_LABEL, JOURNAL_LABEL
from cronoq_server.engine.schedules.table import Schedules, Starts, Stretch
from cronoq_server.engine.sequences.table import Sequences
from cronoq_server.engine.steps.journal import Journal
from cronoq_server.engine.steps.table import Steps
from cronoq_server.engine.tasks.calls import Calls
from cronoq_server.engine.tasks.fences import Fences
from cronoq_server.engine.tasks.index import IdIndex
from cronoq_server.engine.tasks.table import Tasks
from cronoq_server.engine.trees.table import Trees
from cronoq_server.engine.workers.table import Workers

_UNSTARTED = (Status.BLOCKED, Status.SCHEDULED, Status.READY)


class _Sheddable:
    """The live tasks that a full queue may shed: no compensation, sequence, step or wait."""

    def __init__(self, tasks: Tasks, steps: Steps) -> None:
        self._tasks = tasks.live
        self._journals = steps.journals

    def __contains__(self, task_id: object) -> bool:
        assert isinstance(task_id, int)
        task, journal = self._tasks.get(task_id), self._journals.get(task_id)
        if task is None or task.spec.sequence:
            return False
        return not (is_compensation(task.spec) or (journal and journal.has_handler_rows))


class State:
    """All tables of one leadership."""

    def __init__(self, settings: EngineSettings, rng: Random) -> None:
        self._settings = settings
        self.rng: Final = rng
        self.ids: Final = ids.IdSource(
            settings.shard, settings.epoch, settings.high_water, settings.first_id
        )
        self.tasks: Final = Tasks()
        self.graph: Final = Graph()
        self.steps: Final = Steps()
        self.sequences: Final = Sequences()
        self.trees: Final = Trees()
        self.fences: Final = Fences()
        self.late_steps: Final = LateStepsTable()
        self.workers: Final = Workers(settings.epoch, settings.lease_floor, settings.shard)
        self.capacity: Final = Capacity(settings, self.workers.leases_with)
        self.placement: Final = self.capacity.placement
        self.kinds: Final = Kinds()
        self.alerts: Final = Alerts()
        self.schedules: Final = Schedules()
        self.starts: Final = Starts()
        self.calls: Final = Calls()
        self.memory: Final = Memory(self.calls, self.steps)
        self.timers: Final = Timers(TimerHeap(self._wall_alive), TimerHeap(self._mono_alive))
        self.totals: Final = Totals()
        self.tally: Final = Tally()
        self.silent: Final = SilentCounts()
        self.sheddable: Final = _Sheddable(self.tasks, self.steps)
        self._sheds = False
        for pool in self.capacity.pools.values():
            self.index_sheddable(pool, ())

    @property
    def settings(self) -> EngineSettings:
        """The settings as last reloaded."""
        return self._settings

    def reconfigure(self, settings: EngineSettings) -> None:
        """Takes reloaded settings."""
        self._settings = settings

    def adopt(self, task: Task) -> None:
        """Puts a redriven task into the tables."""
        if (ended := self.tasks.finished.get(task.id)) is not None:
            self.memory.remove_finished(ended)
        self.adopt_all((task,))
        self.memory.add_history(task)

    def adopt_all(self, tasks: Sequence[Task]) -> None:
        """Puts tasks into the tables."""
        self.tasks.add_all(tasks)
        self.memory.add_tasks(tasks)
        for index, task_ids in self._shedding_indexes(tasks):
            index.add_all(task_ids)
        for task in tasks:
            if task.spec.tags:
                for name, _ in task.spec.tags:
                    if name == SCHEDULE_TAG:
                        self.schedules.add_occurrence(task)

    def retire_all(self, tasks: Sequence[Task], records: Sequence[Finished]) -> None:
        """Takes ended tasks out of the tables of live ones."""
        listed = self._shedding_indexes(tasks)
        self.tasks.end_all(records)
        self.memory.remove_tasks(tasks)
        self.memory.add_finished(records)
        for index, task_ids in listed:
            index.all_left(task_ids)
        if self.schedules.live:
            for task in tasks:
                if task.id in self.schedules.live:
                    self.schedules.remove_occurrence(task)
        self.placement.release(*[task.demand for task in tasks])

    def index_sheddable(self, pool: Pool, tasks: Sequence[Task]) -> None:
        """Begins to list what a newly configured pool may shed; `tasks` are all its live ones."""
        if pool.settings.overflow not in (Overflow.SHED_LOWEST, Overflow.SHED_OLDEST):
            return
        self._sheds = True
        pool.by_class = tuple(IdIndex(self.sheddable) for _ in range(len(Priority) + 1))
        for index, task_ids in self._shedding_indexes(tasks):
            index.add_all(task_ids)
        for task in tasks:
            if task.status in PENDING and task.id not in self.sheddable:
                pool.protected_by_class[task.priority] += 1

    def _shedding_indexes(self, tasks: Sequence[Task]) -> list[tuple[IdIndex, list[int]]]:
        """The ids of those live tasks that may be shed, sorted, with the index that lists them."""
        if not self._sheds:
            return []
        listed: dict[IdIndex, list[int]] = {}
        for task in tasks:
            by_class = self.capacity.pools[task.spec.pool].by_class
            if by_class and task.id in self.sheddable:
                listed.setdefault(by_class[task.priority], []).append(task.id)
        return [(index, sorted(task_ids)) for index, task_ids in listed.items()]

    def set_priority(self, task: Task, priority: int) -> None:
        """Moves a task that is in no queue and not running to another class."""
        pool, before = self.capacity.pools[task.spec.pool], task.priority
        is_sheddable = bool(pool.by_class) and task.id in self.sheddable
        if is_sheddable:
            pool.by_class[before].remove(task.id)
            pool.by_class[priority].add(task.id)
        if task.status in PENDING:
            pool.pending_by_class[before] -= 1
            pool.pending_by_class[priority] += 1
            if pool.by_class and not is_sheddable:
                pool.protected_by_class[before] -= 1
                pool.protected_by_class[priority] += 1
        task.priority, task.spec = priority, replace(task.spec, priority=priority)

    def assign_booking(self, task: Task, stretch: Stretch) -> None:
        """Gives a task an interval that has been added to its pool's bookings."""
        self.starts.assign(task, stretch)
        if (task.spec.pool, task.spec.kind) in self.capacity.paused_kinds:
            self.capacity.pools[task.spec.pool].paused_bookings.add(*stretch)

    def unbook(self, task: Task) -> None:
        """Releases the interval booked for a task's fixed start, if any."""
        if task.id in self.starts.booked:
            pool = self.capacity.pools[task.spec.pool]
            if (task.spec.pool, task.spec.kind) in self.capacity.paused_kinds:
                pool.paused_bookings.remove(*self.starts.booked[task.id])
            self.starts.unbook(task, pool)

    def demand(self, spec: TaskSpec, labels: tuple[str, ...] = ()) -> Demand:
        """What a spec asks of its pool's slots and of resources, shared by all that ask alike."""
        if spec.labels:
            labels += tuple(f"{name}={value}" for name, value in spec.labels)
        return self.placement.demand(spec.pool, labels, spec.kind, spec.resources, spec.tenant)

    def demands(self, specs: Sequence[TaskSpec]) -> list[Demand]:
        """`demand` for each spec; one that asks for the same as the one before needs no look-up."""
        demands: list[Demand] = []
        last = None
        for spec in specs:
            if (
                last is None
                or spec.kind != last.kind
                or spec.pool != last.pool
                or spec.tenant != last.tenant
                or ((spec.resources or last.resources) and spec.resources != last.resources)
                or ((spec.labels or last.labels) and spec.labels != last.labels)
            ):
                last, demand = spec, self.demand(spec)
            else:
                demand.share()
            demands.append(demand)
        return demands

    def use_journal(self, task: Task, *, extended: bool = False) -> Journal:
        """The journal for a handler to write to; the task must not be pending.

        From now on the task goes only to workers that understand its journal, and is never shed.
        """
        journal = self.steps.journal(task)
        if journal.has_handler_rows and (journal.extended or not extended):
            return journal
        listed = self._shedding_indexes((task,))
        journal.has_handler_rows, journal.extended = True, extended
        self.renew_demand(task)
        for index, task_ids in listed:
            index.all_left(task_ids)
        return journal

    def renew_demand(self, task: Task) -> None:
        """Derives the demand of a task that is not queued again, from its spec and journal."""
        journal = self.steps.journals.get(task.id)
        labels: tuple[str, ...] = ()
        if journal is not None and journal.has_handler_rows:
            labels = (EXTENDED_LABEL if journal.extended else JOURNAL_LABEL,)
            if journal.has_change:
                labels = (CHANGES_LABEL,)
        has_id_keys = not self.settings.store_journals or (journal and journal.has_id_keys)
        if task.spec.step_key_prefix and task.attempt and not has_id_keys:
            labels = (CHANGES_LABEL,)  # an older worker would give its steps other keys
        before, task.demand = task.demand, self.demand(task.spec, labels)
        self.placement.release(before)

    def restore_journal(self, task: Task, stored: JournalState) -> Journal:
        """Gives an adopted task its stored journal back, before its status is decided."""
        journal = self.steps.restore(task, stored)
        return self.use_journal(task, extended=stored.extended) if stored.used else journal

    def disarm(self, task: Task) -> None:
        """Counts the timer entries that become stale when a task starts or ends."""
        if not task.attempt:
            armed = (task.expires_at is not None) + (task.miss_at is not None)
            armed += task.status == Status.SCHEDULED
            if armed:
                self.timers.wall.disarmed(armed)
        if task.status == Status.RETRYING or task.id in self.graph.awaiting:
            self.timers.mono.disarmed()

    def _wall_alive(self, at: int, kind: int, owner: Task | str) -> bool:
        if isinstance(owner, str):
            schedule = self.schedules.by_name.get(owner)
            return schedule is not None and schedule.due_at == at
        if kind == TimerKind.DUE:
            return owner.status == Status.SCHEDULED and owner.due_at == at
        if kind == TimerKind.WAIT_LIMIT:
            return owner.status < Status.READY and owner.due_at == at
        if kind == TimerKind.HOLD:
            is_fixed = owner.status == Status.SCHEDULED and owner.miss_at is not None
            return is_fixed and owner.id not in self.starts.held
        if owner.attempt or owner.status not in _UNSTARTED:
            return False
        return at == (owner.miss_at if kind == TimerKind.MISS else owner.expires_at)

    def _mono_alive(self, at: int, kind: int, owner: Task | int) -> bool:
        if isinstance(owner, int):
            if kind == TimerKind.HUNG:
                return owner in self.trees.branches and self.trees.branches[owner].hung_at == at
            if kind == TimerKind.FENCE:
                return owner in self.fences.by_id and self.fences.by_id[owner].until == at
            return owner in (self.calls.parked if kind == TimerKind.PARK else self.calls.waits)
        if kind == TimerKind.BACKOFF:
            return owner.status == Status.RETRYING and owner.since == at
        if kind == TimerKind.AWAIT:
            return owner.status == Status.BLOCKED and owner.id in self.graph.awaiting
        return owner.status < FIRST_TERMINAL and any(until == at for _, until in owner.refusals)

    def close(self) -> None:
        """Cuts every link, so that untracked records are freed."""
        for task in self.tasks.live.values():
            self.placement.withdraw(task)
        for table in (self.workers, self.tasks, self.steps, self.sequences, self.graph, self.calls):
            table.close()
        self.trees.close()
        self.fences.close()
        self.timers.wall.clear()
        self.timers.mono.clear()
