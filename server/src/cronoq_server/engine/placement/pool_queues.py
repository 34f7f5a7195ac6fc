"""The placement state of one pool.

`PoolQueues` is one pool as placement sees it: its sessions, its gates, a queue per class, the
waiters per class (waiting tasks that want resources) and the slots held for fixed starts.

A change must keep: `enter` is the way into the queues and `leave` the way out,
so that counts and demand overrides (`queued_as`, `private_demand`) can't leak.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import heappop, heappush
from typing import TypeAlias

import msgspec

from cronoq_server.engine.placement.fair_queue import FairQueue
from cronoq_server.engine.placement.fifo_queue import ResourceWaiters, queue_order
from cronoq_server.engine.placement.gates import Gates
from cronoq_server.engine.placement.holds import Holds
from cronoq_server.engine.placement.resources import Resources
from cronoq_server.engine.placement.task_queue import TaskQueue
from cronoq_server.engine.placement.urgency import rank_of
from cronoq_server.engine.placement.waiting import OUT, STARTED, URGENT, DeadlineWindow, WaitingTask
from cronoq_server.engine.placement.worker_index import WorkerIndex

PRIORITIES = (1, 2, 3, 4)  # critical, high, normal, low
_LOW = PRIORITIES[-1]
_STALE_MIN = 1024  # stale entries that the heap for shedding always tolerates

Queue: TypeAlias = TaskQueue | FairQueue


class PoolRules(msgspec.Struct, frozen=True):
    """How one pool is placed.

    Args:
        name: Name of the pool.
        fair_share: True if tenants share each class of the pool by weight.
        weights: Weight of each tenant, whole and at least 1.
        default_weight: Weight of a tenant that is not named.
        max: Most slots that are taken or held at a time, None for no limit.
        paused: True if nothing starts for now.
    """

    name: str
    fair_share: bool = False
    weights: Mapping[str, int] = {}
    default_weight: int = 1
    max: int | None = None
    paused: bool = False


class PoolQueues:
    """One pool: its sessions, its gates, its queues and its held slots."""

    __slots__ = (
        "_shed_order",
        "classes",
        "collects_permits",
        "fair_queues",
        "gates",
        "has_waiters",
        "holds",
        "index",
        "is_dirty",
        "passed_over",
        "patience",
        "paused",
        "queues",
        "rules",
        "taken",
        "taken_by",
        "waiters",
        "workers",
        "yields_until",
    )

    def __init__(self, index: int, rules: PoolRules, resources: Resources) -> None:
        self.index = index
        self.paused = rules.paused
        self.workers = WorkerIndex()
        self.gates = Gates(index, self.workers, resources)
        self.holds = Holds(self.workers)
        self.is_dirty = False
        self.has_waiters = False
        self.taken = 0  # slots that count against `max`, without the held ones
        self.taken_by: dict[int, int] = {}  # by session, connected or not
        self.set_rules(rules)

    def set_rules(self, rules: PoolRules) -> None:
        """Builds empty queues for these rules."""
        self.rules = rules
        # By priority; the first of each is never used. Without fair share there are no turns.
        self.fair_queues: list[FairQueue] = []
        if rules.fair_share:
            self.fair_queues = [FairQueue(rules.weights, rules.default_weight) for _ in range(5)]
        self.queues: list[Queue] = [*self.fair_queues] or [TaskQueue() for _ in range(5)]
        self.classes = tuple(self.queues[1:])
        self.waiters = [ResourceWaiters() for _ in range(5)]
        self.passed_over: list[WaitingTask | None] = [None] * 5  # see `starvation`
        # By task id: until when it reserves without a slot, and how long that is.
        self.patience: dict[int, tuple[int, int]] = {}
        # By id of a starved task that could have started: until when it waits for its turn.
        self.yields_until: dict[int, int] = {}
        # The ids of starved tasks that have had all their amounts other than shared permits.
        self.collects_permits: set[int] = set()
        # A heap of the low tasks' `queue_order`, with stale entries; see `oldest_sheddable`.
        self._shed_order: list[tuple[int, int]] | None = None

    @property
    def room(self) -> int | None:
        """How many more slots `max` allows, which may be negative; None without a `max`."""
        return None if self.rules.max is None else self.rules.max - self.taken - self.holds.held

    def fair_choice(self, best: WaitingTask, open_bits: int, now: int) -> WaitingTask:
        """Returns `best`, or the next task of a higher fair class in which any task outranks it."""
        for queue in reversed(self.fair_queues[1 : best.priority]):
            head = queue.first(open_bits, now)
            if head is not None and queue.outranks(rank_of(best, now), open_bits, now):
                best = head
        return best

    def add_taken(self, session: int, change: int) -> None:
        """Changes how many slots of `max` a session takes."""
        self.taken += change
        if slots := self.taken_by.pop(session, 0) + change:
            self.taken_by[session] = slots

    def update_full(self) -> bool:
        """Shuts or opens the gates after `room` has changed; returns True if they opened."""
        is_full = (room := self.room) is not None and room <= 0
        if is_full == self.gates.is_full:
            return False
        self.gates.is_full = is_full
        self.gates.refresh()
        return not is_full

    def remask(self) -> None:
        """Rebuilds the masks of all queues after the gates were rebuilt."""
        self.gates.must_remask = False
        for queue in (*self.queues, *self.waiters):
            queue.remask()

    def enter(self, tasks: Iterable[WaitingTask], is_urgent: bool = False) -> None:
        """Enqueues tasks, each under `queued_as`, or else under its demand."""
        queues = self.queues
        for task in tasks:
            assert task.queue_position == OUT, task.id
            demand = task.demand
            demand.waiting += 1
            if demand.needs:
                if demand.private:
                    task.private_demand = task.queued_as or demand
                self.has_waiters = True
                demand.arrived += 1
                self.waiters[task.priority].push(task)
                for account, _ in demand.needs:
                    account.waiting += 1
            if is_urgent:
                queues[task.priority].push_urgent(task)
            else:
                queues[task.priority].push(task)
            if self._shed_order is not None and task.priority == _LOW:
                heappush(self._shed_order, queue_order(task))
                if len(self._shed_order) > _STALE_MIN + 2 * len(queues[_LOW]):
                    self._shed_order = None

    def oldest_sheddable(
        self, candidates: Iterable[WaitingTask], find: Callable[[int], WaitingTask | None]
    ) -> WaitingTask | None:
        """Returns the queued low task that waits longest among those that may be shed.

        Protected tasks gather at the front of an overloaded queue. To skip them without a scan,
        a heap is built on demand, and dropped once it is mostly stale.

        Args:
            candidates: All low tasks that may be shed; read only to build the heap.
            find: Returns the task with an id, if it may be shed.
        """
        task = self.queues[_LOW].oldest()
        if task is None or find(task.id) is not None:
            return task
        if self._shed_order is None:
            self._shed_order = sorted(map(queue_order, filter(is_waiting, candidates)))
        while self._shed_order:
            since, task_id = self._shed_order[0]
            task = find(task_id)
            if task and is_waiting(task) and (task.priority, task.since) == (_LOW, since):
                return task
            heappop(self._shed_order)
        return None

    def leave(self, task: WaitingTask, starts: bool) -> None:
        """Dequeues a waiting task; one that starts uses its tenant's turn."""
        if starts and self.fair_queues:
            self.fair_queues[task.priority].start(task)
        else:
            self.queues[task.priority].remove(task)
        demand = task.demand
        demand.waiting -= 1
        if demand.needs:
            self.waiters[task.priority].remove(task)
            if self.passed_over[task.priority] is task:
                self.passed_over[task.priority] = None
            if self.patience:
                self.patience.pop(task.id, None)
            self.collects_permits.discard(task.id)
            if self.yields_until:
                self.yields_until.pop(task.id, None)
            for account, _ in demand.needs:
                account.waiting -= 1
        override = task.private_demand or task.queued_as
        if override is not None:
            task.queued_as = task.private_demand = None
            if override is not demand:
                self.gates.release(override)

    def replan(self, task: WaitingTask, window: DeadlineWindow | None, is_urgent: bool) -> None:
        """Changes a queued task's deadline; `is_urgent` says whether its window is open."""
        if task.queue_position != URGENT and not is_urgent:
            task.deadline_window = window
            return
        queue = self.queues[task.priority]
        task_queue = queue.queue_of(task)
        task_queue.remove(task)
        task.deadline_window = window
        if is_urgent:
            task_queue.push_urgent(task)
        else:
            task_queue.push(task)
        queue.marked(task)

    def turn_to(self, task: WaitingTask, excluding: Sequence[int]) -> None:
        """Switches a task to a variant of its demand that excludes sessions, in place.

        `NOBODY` means its own demand again.
        """
        before = task.private_demand or task.queued_as
        after = self.gates.variant(task.demand, excluding) if excluding else None
        if is_waiting(task):
            queue = self.queues[task.priority]
            task_queue = queue.queue_of(task)
            was_urgent = task.queue_position == URGENT
            needs = task.demand.needs
            task_queue.remove(task)
            if needs:
                self.waiters[task.priority].remove(task)
            if task.private_demand is not None:
                task.private_demand = after or task.demand
            task.queued_as = after
            if was_urgent:
                task_queue.push_urgent(task)
            else:
                task_queue.push(task)
            queue.marked(task)
            if needs:
                self.waiters[task.priority].push(task)
        else:
            task.queued_as = after
        if before is not None and before is not task.demand:
            self.gates.release(before)


def is_waiting(task: WaitingTask) -> bool:
    """Returns True if a task is queued."""
    return task.queue_position not in (OUT, STARTED)
