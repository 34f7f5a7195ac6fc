"""The engine's tables: tasks, keys, sessions, attempts, waiters.

This module owns all mutable state of the engine; the others change it only through a `UnitOfWork`
(the current step), so that what a step changed and what it must write stay together.

Rules a change must keep:

1. Dictionaries keep insertion order, and ids rise: `tasks` is in submission order except for
   redriven tasks. Nothing iterates a set.
2. An index holds a task only while it lives; ending a task always goes through `ending.finish`.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator

from cronoq_server.engine import ids
from cronoq_server.engine.core.policies import Chance
from cronoq_server.engine.core.records import (
    CHILDREN_SHOWN,
    Attempt,
    Finished,
    Pool,
    Schedule,
    Session,
    Task,
    Timeout,
    TimerKind,
    Total,
    WaitState,
)
from cronoq_server.engine.core.timers import ExpiryList, TimerHeap
from cronoq_server.engine.events import Scope, Submit
from cronoq_server.engine.filters import SCHEDULE_TAG, is_compensation
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    EngineSettings,
    EntryKind,
    Instant,
    Overflow,
    PoolSettings,
    Priority,
    ResourceSettings,
    Status,
    TaskRef,
    TaskSpec,
)
from cronoq_server.engine.mutations import JournalState, OpenWait, ResourceResized
from cronoq_server.engine.placement import (
    NANO,
    Demand,
    Placement,
    PoolRules,
    ResourceRules,
    Resources,
)
from cronoq_server.engine.placement.worker_index import EXTENDED_LABEL, JOURNAL_LABEL
from cronoq_server.engine.steps.cache import JournalCache
from cronoq_server.engine.steps.journal import Journal
from cronoq_server.engine.tasks.index import IdIndex, Postings

_UNSTARTED = (Status.BLOCKED, Status.SCHEDULED, Status.READY)

CHILDREN_GONE_MIN = 64
"""Finished children tolerated in a live parent's list before it is compacted."""

DELETED_MAX = 50_000
"""Deleted tasks remembered: more than can be deleted while a look-up is under way."""


class _Sheddable:
    """The live tasks that a full queue may shed: all but compensations and used journals."""

    def __init__(self, tasks: dict[int, Task], journals: dict[int, Journal]) -> None:
        self._tasks = tasks
        self._journals = journals

    def __contains__(self, task_id: object) -> bool:
        assert isinstance(task_id, int)
        task, journal = self._tasks.get(task_id), self._journals.get(task_id)
        return not (task is None or is_compensation(task.spec) or (journal and journal.used))


class State:
    """All tables of one leadership."""

    def __init__(self, settings: EngineSettings, chance: Chance) -> None:
        self.settings = settings
        self.chance = chance
        self.ids = ids.IdSource(settings.shard, settings.epoch, settings.high_water)
        self.lease = ids.lease_base(settings.epoch)
        self.lease_lists: dict[int, ExpiryList] = {}
        self.timeout_lists: dict[int, ExpiryList] = {}
        self.pools = {pool.name: self.new_pool(pool) for pool in settings.pools}
        self.resource_rules = tuple(resource_rules(each) for each in settings.resources)
        self.resources = Resources(self.resource_rules)
        self.placement = Placement([_pool_rules(each) for each in settings.pools], self.resources)
        self.pending = 0
        self.tasks: dict[int, Task] = {}
        # Beside the tasks, so that those without a journal take no memory for it.
        self.journals: dict[int, Journal] = {}
        # Likewise for fixed starts: the wall time that is booked, and who has a slot kept free.
        self.booked: dict[int, tuple[Instant, Instant]] = {}
        self.held: set[int] = set()
        self.journal_cache = JournalCache()
        self.subtasks: dict[int, tuple[Task, OpenWait]] = {}  # with the starter that waits
        self.awaited_subtasks: dict[int, Task] = {}  # with their guardians
        self.lingering: dict[int, int] = {}  # aborted handlers that each guardian waits for
        self.journal_reads = 0
        self.sheddable = _Sheddable(self.tasks, self.journals)
        self.index = IdIndex(self.tasks)
        self.postings = Postings(self.tasks)
        for pool in self.pools.values():
            if pool.settings.overflow in (Overflow.SHED_LOWEST, Overflow.SHED_OLDEST):
                pool.by_class = tuple(IdIndex(self.sheddable) for _ in range(len(Priority) + 1))
        self.keys: dict[str, int] = {}
        self.finished: dict[int, Finished] = {}
        self.deleted: OrderedDict[int, None] = OrderedDict()
        self.retention: deque[tuple[Instant, int]] = deque()
        self.children: dict[int, list[tuple[Task, int]]] = {}
        self.children_gone: dict[int, int] = {}
        self.parents: dict[int, tuple[int, ...]] = {}
        # For display: unlike `children`, it outlasts the ends of parent and child.
        self.child_ids: dict[int, list[int]] = {}
        self.pinned: dict[int, int] = {}
        self.spared: dict[int, None] = {}  # pinned parents that ended before retention
        self.awaited: dict[str, dict[int, list[tuple[Task, int]]]] = {}
        self.sessions: dict[int, Session] = {}
        self.holders: dict[bytes, int] = {}
        self.unreleased: deque[tuple[int, list[Attempt]]] = deque()
        self.schedules: dict[str, Schedule] = {}
        self.due_schedules: deque[tuple[str, int]] = deque()  # with the wall instant of noticing
        self.late_schedules: deque[str] = deque()
        self.occurrences: dict[str, dict[int, None]] = {}
        self.overrides: dict[str, ResourceResized] = {}
        self.orphans: dict[str, None] = {}  # resources that are no longer configured
        self.waits: dict[int, WaitState] = {}
        self.waiters: dict[int, list[int]] = {}
        self.parked: dict[int, Submit] = {}
        self.named: dict[TaskRef, int] = {}
        self.watches = 0
        self.totals = [0] * len(Total)
        self.entries: Counter[EntryKind] = Counter()
        self.signals: Counter[str] = Counter()
        self.compensations: Counter[str] = Counter()
        self.wall_timers: TimerHeap[Task | str] = TimerHeap(self._wall_alive)
        self.mono_timers: TimerHeap[Task | int] = TimerHeap(self._mono_alive)
        # Timeouts of odd lengths: of an earlier leader's attempts, and put off after a stall.
        self.late_timeouts: TimerHeap[Attempt] = TimerHeap(_still_runs)
        self.ttl_shift = 0
        self.last_mono = 0
        self.dispatching = True
        self.resting = False

    def new_pool(self, settings: PoolSettings) -> Pool:
        """A pool that shares its list of lease deadlines with those of the same TTL."""
        ttl = settings.lease_ttl
        return Pool(settings, self.lease_lists.setdefault(ttl, ExpiryList(ttl)))

    def has_pool(self, name: str) -> bool:
        """Whether the configuration has this pool."""
        pool = self.pools.get(name)
        return pool is not None and pool.configured

    def keep_orphan(self, spec: TaskSpec) -> None:
        """Makes room for a recovered task whose pool or resources are no longer configured."""
        if spec.pool not in self.pools:
            settings = PoolSettings(spec.pool)
            pool = self.pools[spec.pool] = self.new_pool(settings)
            pool.configured = False
            self.placement.add_pool(_pool_rules(settings))
        for name, _ in spec.resources:
            if self.resources.rules_of(name) is None:
                self.orphans[name] = None
                self.resources.add(ResourceRules(name, 0))

    def adopt(self, task: Task) -> None:
        """Puts a task into the tables."""
        self.tasks[task.id] = task
        self.index.add(task.id)
        self.postings.add(task.id, task.spec)
        by_class = self.pools[task.spec.pool].by_class
        if by_class and not is_compensation(task.spec):
            by_class[task.priority].add(task.id)
        if task.spec.key:
            self.keys[task.spec.key] = task.id
        for name, value in task.spec.tags:
            if name == SCHEDULE_TAG:
                task.schedule = value
                self.occurrences.setdefault(value, {})[task.id] = None

    def adopt_run(self, run: list[Task]) -> None:
        """`adopt` for copies of an adopted task, which share its demand."""
        spec = run[0].spec
        self.placement.share(run[0].demand, len(run))
        if self.pools[spec.pool].by_class:
            for task in run:
                self.adopt(task)
            return
        for task in run:
            self.tasks[task.id] = task
            if task.spec.key:
                self.keys[task.spec.key] = task.id
        task_ids = sorted([task.id for task in run])
        self.index.add_all(task_ids)
        self.postings.add_all(task_ids, spec)

    def unbook(self, task: Task) -> None:
        """Releases the interval booked for a task's fixed start, if any."""
        if task.id in self.booked:
            self.pools[task.spec.pool].bookings.remove(*self.booked.pop(task.id))

    def retire(self, task: Task) -> None:
        """Takes an ended task out of the tables of live ones."""
        by_class = self.pools[task.spec.pool].by_class
        is_listed = by_class and task.id in self.sheddable
        del self.tasks[task.id]
        self.index.left(task.id)
        self.postings.left(task.id, task.spec)
        if is_listed:
            by_class[task.priority].left(task.id)
        if task.schedule:
            alive = self.occurrences[task.schedule]
            del alive[task.id]
            if not alive:
                del self.occurrences[task.schedule]
        self.placement.release(task.demand)

    def retire_run(self, run: list[Task]) -> None:
        """`retire` for tasks of no schedule with the same demand, tenant and tags."""
        spec = run[0].spec
        if self.pools[spec.pool].by_class:
            for task in run:
                self.retire(task)
            return
        task_ids = sorted([task.id for task in run])
        for task_id in task_ids:
            del self.tasks[task_id]
        self.index.all_left(task_ids)
        self.postings.all_left(task_ids, spec)
        self.placement.release(run[0].demand, len(run))

    def demand(self, spec: TaskSpec, labels: tuple[str, ...] = ()) -> Demand:
        """What a spec asks of its pool's slots and of resources, shared by all that ask alike."""
        if spec.labels:
            labels += tuple(f"{name}={value}" for name, value in spec.labels)
        return self.placement.demand(spec.pool, labels, spec.kind, spec.resources, spec.tenant)

    def use_journal(self, task: Task, *, extended: bool = False) -> Journal:
        """The journal for a handler to write to; the task must not be pending.

        From now on the task goes only to workers that understand its journal, and is never shed.
        """
        journal = self.journals.get(task.id)
        if journal is None:
            journal = self.journals[task.id] = Journal()
        if journal.used and (journal.extended or not extended):
            return journal
        by_class = self.pools[task.spec.pool].by_class
        was_listed = by_class and task.id in self.sheddable
        journal.used, journal.extended = True, extended
        label = EXTENDED_LABEL if extended else JOURNAL_LABEL
        before, task.demand = task.demand, self.demand(task.spec, (label,))
        self.placement.release(before)
        if was_listed:
            by_class[task.priority].left(task.id)
        return journal

    def restore_journal(self, task: Task, stored: JournalState) -> Journal:
        """Gives an adopted task its stored journal back, before its status is decided."""
        journal = self.journals[task.id] = Journal.restored(stored)
        for wait in stored.waits:
            if wait.subtask:
                self.subtasks[wait.subtask] = (task, wait)
        for subtask in stored.awaited:
            self.awaited_subtasks[subtask] = task
        return self.use_journal(task, extended=stored.extended) if stored.used else journal

    def journal_rows(self, task_id: int) -> int:
        """How many rows the journal of a live task has."""
        journal = self.journals.get(task_id)
        return 0 if journal is None else journal.rows

    def attempt_of(self, lease: int) -> Attempt | None:
        """The attempt that holds a lease, in whichever session."""
        return next((s.leases[lease] for s in self.sessions.values() if lease in s.leases), None)

    def set_parents(self, task: Task, parents: tuple[int, ...]) -> None:
        """Notes a task's parents and keeps those remembered."""
        added = parents[len(self.parents.get(task.id, ())) :]
        self.pin(added)
        self.parents[task.id] = parents
        for parent in added:
            self.note_child(parent, task.id)

    def note_child(self, parent: int, child: int) -> None:
        """Lists a child in its parent's detail, for as long as the parent is remembered."""
        known = self.child_ids.setdefault(parent, [])
        if len(known) < CHILDREN_SHOWN and child not in known:
            known.append(child)

    def child_left(self, parent: int) -> None:
        """Notes that a child ended before its parent; sweeps the list when most of it has."""
        entries = self.children.get(parent)
        if entries is None:
            return
        gone = self.children_gone.get(parent, 0) + 1
        if gone > CHILDREN_GONE_MIN and gone * 2 > len(entries):
            entries[:] = [entry for entry in entries if entry[0].status == Status.BLOCKED]
            gone = 0
        self.children_gone[parent] = gone

    def await_key(self, key: str, task: Task, condition: int) -> None:
        """Notes that a task waits for a key that nobody has submitted yet."""
        self.awaited.setdefault(key, {}).setdefault(task.id, []).append((task, condition))
        task.awaiting += 1

    def disarm(self, task: Task) -> None:
        """Counts the timer entries that become stale when a task starts or ends."""
        if not task.attempt:
            armed = (task.expires_at is not None) + (task.miss_at is not None)
            armed += task.status == Status.SCHEDULED
            if armed:
                self.wall_timers.disarmed(armed)
        if task.status == Status.RETRYING or task.awaiting:
            self.mono_timers.disarmed()

    def is_past(self, task_id: int) -> bool:
        """Whether this id of ours has been given out before."""
        settings = self.settings
        if settings.shard is not None and ids.shard_of(task_id) != settings.shard:
            return False
        return 0 < task_id <= self.ids.last

    def timeouts(self, length: int) -> ExpiryList:
        """The list of timeouts of this length."""
        found = self.timeout_lists.get(length)
        if found is None:
            found = self.timeout_lists[length] = ExpiryList(length)
        return found

    def end_timeout(self, timeout: Timeout, length: int) -> None:
        """Takes a timeout out of its list, and the list with it if it was the last one."""
        timeouts = self.timeout_lists[length]
        timeouts.remove(timeout)
        if timeouts.is_empty:
            del self.timeout_lists[length]

    def resolve(self, target: TaskRef, scope: Scope) -> Task | Finished | None:
        """The task, live or remembered, if the caller may know of it."""
        task_id = self.keys.get(target) if isinstance(target, str) else target
        if task_id is None:
            return None
        task = self.tasks.get(task_id)
        if task is not None:
            return task if scope is None or task.spec.pool in scope else None
        ended = self.finished.get(task_id)
        if ended is not None and scope is not None and ended.pool not in scope:
            return None
        return ended

    def drop_session(self, session: Session) -> None:
        """Forgets a session that holds nothing any more."""
        if self.sessions.pop(session.number, None) is not None:
            self.holders.pop(session.holder, None)

    def forget_finished(self, now_mono: Instant) -> None:
        """Evicts finished tasks beyond retention, oldest first, except pinned ones."""
        horizon = now_mono - self.settings.key_retention
        retention, finished, most = self.retention, self.finished, self.settings.finished_max
        while retention and (retention[0][0] < horizon or len(retention) > most):
            kept_from, task_id = retention.popleft()
            ended = finished.get(task_id)
            if ended is None or ended.kept_from != kept_from:
                continue
            if task_id in self.pinned:
                self.spared[task_id] = None
                continue
            if self.named and (task_id in self.named or ended.key in self.named):
                continue
            self.drop_finished(ended)

    def drop_finished(self, ended: Finished) -> None:
        """Removes one ended task and its key."""
        del self.finished[ended.task_id]
        self.spared.pop(ended.task_id, None)
        if self.child_ids:
            self.child_ids.pop(ended.task_id, None)
        if ended.key and self.keys.get(ended.key) == ended.task_id:
            del self.keys[ended.key]

    def forget_deleted(self, task_id: int) -> None:
        """Notes that a task was deleted, for events whose look-ups came before."""
        self.deleted[task_id] = None
        if len(self.deleted) > DELETED_MAX:
            self.deleted.popitem(last=False)

    def park(self, event: Submit) -> None:
        """Parks a call, and pins the keys and parents that it names until it is admitted.

        Its store lookups go stale while it waits.
        """
        self.parked[event.call] = event
        for name in _names_in(event):
            self.named[name] = self.named.get(name, 0) + 1

    def unpark(self, call: int) -> Submit | None:
        """Removes a parked call; None if it is not parked."""
        event = self.parked.pop(call, None)
        if event is None:
            return None
        for name in _names_in(event):
            self.named[name] -= 1
            if not self.named[name]:
                del self.named[name]
                task_id = self.keys.get(name, 0) if isinstance(name, str) else name
                ended = self.finished.get(task_id)
                if ended is not None:
                    ended.kept_from = self.last_mono
                    self.retention.append((self.last_mono, task_id))
        return event

    def pin(self, parents: Iterable[int]) -> None:
        """Keeps parents in memory while a child is live."""
        for parent in parents:
            self.pinned[parent] = self.pinned.get(parent, 0) + 1
            if parent not in self.tasks and parent not in self.finished:
                self.spared[parent] = None  # only the store knows it

    def unpin(self, parents: Iterable[int], now_mono: Instant) -> None:
        """Unpins parents; one past its retention is queued for eviction."""
        for parent in parents:
            left = self.pinned.get(parent, 0) - 1
            if left > 0:
                self.pinned[parent] = left
            else:
                self.pinned.pop(parent, None)
                self.spared.pop(parent, None)
                ended = self.finished.get(parent)
                if ended is not None:
                    ended.kept_from = now_mono
                    self.retention.append((now_mono, parent))
                elif parent not in self.tasks:
                    self.child_ids.pop(parent, None)

    def _wall_alive(self, at: int, kind: int, owner: Task | str) -> bool:
        if isinstance(owner, str):
            schedule = self.schedules.get(owner)
            return schedule is not None and schedule.due_at == at
        if kind == TimerKind.DUE:
            return owner.status == Status.SCHEDULED and owner.due_at == at
        if kind == TimerKind.WAIT_LIMIT:
            return owner.status < Status.READY and owner.due_at == at
        if kind == TimerKind.HOLD:
            return owner.status == Status.SCHEDULED and owner.id not in self.held
        if owner.attempt or owner.status not in _UNSTARTED:
            return False
        return at == (owner.miss_at if kind == TimerKind.MISS else owner.expires_at)

    def _mono_alive(self, at: int, kind: int, owner: Task | int) -> bool:
        if isinstance(owner, int):
            return owner in (self.parked if kind == TimerKind.PARK else self.waits)
        if kind == TimerKind.BACKOFF:
            return owner.status == Status.RETRYING and owner.since == at
        if kind == TimerKind.AWAIT:
            return owner.status == Status.BLOCKED and owner.awaiting > 0
        return owner.status < FIRST_TERMINAL and any(until == at for _, until in owner.refusals)

    def close(self) -> None:
        """Cuts every link, so that untracked records are freed."""
        for task in self.tasks.values():
            self.placement.withdraw(task)
        for table in (self.lease_lists, self.timeout_lists):
            for expiries in table.values():
                expiries.clear()
        for session in self.sessions.values():
            for attempt in session.leases.values():
                attempt.timeout = None
            session.leases.clear()
        for mapping in (
            self.tasks,
            self.journals,
            self.subtasks,
            self.awaited_subtasks,
            self.finished,
            self.children,
            self.child_ids,
            self.parents,
            self.awaited,
            self.sessions,
            self.waiters,
            self.waits,
            self.parked,
        ):
            mapping.clear()
        self.index.clear()
        self.postings.clear()
        self.unreleased.clear()
        self.retention.clear()
        self.wall_timers.clear()
        self.mono_timers.clear()
        self.late_timeouts.clear()


def _still_runs(_at: int, _kind: int, attempt: Attempt) -> bool:
    return attempt.task.lease == attempt.lease


def _names_in(event: Submit) -> Iterator[TaskRef]:
    """The keys and parents of a call's tasks."""
    for spec in event.specs:
        if spec.key:
            yield spec.key
        for edge in spec.dependencies:
            yield edge.target


WEIGHT_ONE = 1000
"""What a tenant of weight 1 weighs in placement, which wants whole numbers."""


def _pool_rules(settings: PoolSettings) -> PoolRules:
    weights = {
        tenant: max(1, round(weight * WEIGHT_ONE)) for tenant, weight in settings.tenant_weights
    }
    return PoolRules(settings.name, settings.fair_share, weights, WEIGHT_ONE, settings.max)


def resource_rules(settings: ResourceSettings) -> ResourceRules:
    """Converts a configured resource to placement's rules."""
    if settings.kind == "token_bucket":
        rate = round(settings.rate * NANO)
        return ResourceRules(settings.name, None, rate, settings.burst, settings.per_value)
    return ResourceRules(settings.name, settings.permits, per_value=settings.per_value)
