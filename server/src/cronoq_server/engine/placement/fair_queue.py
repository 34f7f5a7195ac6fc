"""Start-time fair queueing among the tenants of one priority class.

Every tenant has a tag in virtual time. The tenant with the least tag among those that have a task
that may run is next; a start sets the virtual time to its tag (lifted to the virtual time first)
and moves the tag on by cost / weight. So tenants get shares by weight, and neither an idle nor a
long blocked tenant has saved up credit.

The cost at the start is an estimate. When the attempt ends it is replaced by the slot time really
used, so a wrong `duration_hint` gains nothing.

Rules a change must keep:

- Tenants with waiting tasks are *active*: sorted by (tag, order of first appearance) in blocks,
  each with the OR of the masks of its queues.
- A tenant that is not active and not ahead of the virtual time is forgotten; of those that are
  ahead, the least advanced are dropped when there are too many. They come back as new tenants.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from heapq import heappop, heappush

from cronoq_server.engine.placement.gates import Demand
from cronoq_server.engine.placement.task_queue import TaskQueue
from cronoq_server.engine.placement.waiting import WaitingTask

BLOCK_MAX = 32
IDLE_MAX = 1024  # tenants without tasks whose tags are remembered
COST_MIN = 1_000_000  # ns; nobody runs for free
REFUND_MAX = 4  # in mean attempts of the tenant: a huge estimate must not turn into credit
_FINENESS = 20  # bits of virtual time below a nanosecond

_NUMBER_BITS = 64
_NO_TASKS = TaskQueue()  # shared by the tenants that are not active; never changed


class _TenantEntry:
    """A tenant; `block` is None without waiting tasks.

    `key` packs the tag above the number by first appearance: integers compare faster than tuples.
    """

    __slots__ = ("block", "is_listed", "key", "mean", "number", "queue", "refund", "tag", "tenant",
                 "weight")  # fmt: skip

    def __init__(self, tenant: str, tag: int, number: int, weight: int) -> None:
        self.tenant = tenant
        self.tag = tag
        self.number = number
        self.key = tag << _NUMBER_BITS | number
        self.weight = weight
        self.queue = _NO_TASKS
        self.block: _Block | None = None
        self.is_listed = False  # among the idle ones, with this very key
        self.mean = 0  # slot time of its recent attempts; 0 = none has ended
        self.refund = 0  # overcharge that would put its tag behind the virtual time


class _Block:
    """Some entries in order; `mask` has at least the bits of their queues."""

    __slots__ = ("entries", "keys", "mask")

    def __init__(self, keys: list[int], entries: list[_TenantEntry]) -> None:
        self.keys = keys
        self.entries = entries
        self.mask = 0
        self.unite()

    def unite(self) -> None:
        """Recomputes the mask from the queues' masks."""
        mask = 0
        for entry in self.entries:
            mask |= entry.queue.root
        self.mask = mask


class FairQueue:
    """The queues of one class of a pool that is shared fairly; stands in for a `TaskQueue`."""

    __slots__ = (
        "_blocks",
        "_default_weight",
        "_entries",
        "_idle",
        "_lasts",
        "_numbers",
        "_spare",
        "_time",
        "_weights",
        "live",
    )  # fmt: skip

    def __init__(self, weights: Mapping[str, int], default_weight: int) -> None:
        self._weights = weights
        self._default_weight = default_weight
        self._entries: dict[str, _TenantEntry] = {}
        self._blocks: list[_Block] = []
        self._lasts: list[int] = []  # of each block
        self._idle: list[tuple[int, str]] = []  # tenants without tasks, ahead of the time
        self._spare: list[TaskQueue] = []  # empty queues: most tenants are active only briefly
        self._time = 0
        self._numbers = 0
        self.live = 0

    def __len__(self) -> int:
        return self.live

    def task_queues(self) -> tuple[TaskQueue, ...]:
        """Returns the queue of every tenant that is known."""
        return tuple(entry.queue for entry in self._entries.values())

    def queue_of(self, task: WaitingTask) -> TaskQueue:
        """Returns the queue a waiting task is in."""
        return self._entries[task.demand.tenant].queue

    def marked(self, task: WaitingTask) -> None:
        """Called when a task's gate changed, to update its block's mask."""
        self._mark(self._entries[task.demand.tenant])

    def show(self, demand: Demand) -> None:
        """Called when the private accounts of a demand were shut or opened."""
        entry = self._entries.get(demand.tenant)
        if entry is not None and entry.block is not None:
            entry.queue.show(demand)
            self._mark(entry)

    def push(self, task: WaitingTask, is_urgent: bool = False) -> None:
        """Adds a task to the queue of its tenant."""
        entry = self._entries.get(task.demand.tenant)
        if entry is None or entry.block is None:
            entry = self._entry_of(task.demand.tenant)
            entry.queue = self._spare.pop() if self._spare else TaskQueue()
        task.p_cost = task.expected
        if is_urgent:
            entry.queue.push_urgent(task)
        else:
            entry.queue.push(task)
        self.live += 1
        if entry.block is None:
            self._activate(entry)
        else:
            entry.block.mask |= entry.queue.root

    def push_urgent(self, task: WaitingTask) -> None:
        """Adds a task whose window is open to the queue of its tenant."""
        self.push(task, True)

    def remove(self, task: WaitingTask) -> None:
        """Takes a task out; its tenant gives up the turn if it was the last."""
        entry = self._entries[task.demand.tenant]
        if self._take_out(entry, task):
            self._retire(entry)

    def first(self, open_bits: int, now: int) -> WaitingTask | None:
        """Returns the best task of the tenant whose turn it is among those that may run."""
        for block in self._blocks:
            if not block.mask & open_bits:
                continue
            for entry in block.entries:
                queue = entry.queue
                if queue.root & open_bits and (task := queue.first(open_bits, now)) is not None:
                    return task
            block.unite()
        return None

    def start(self, task: WaitingTask) -> None:
        """Takes out a task that starts, and advances the tag of its tenant."""
        entry = self._entries[task.demand.tenant]
        if entry.tag > self._time:
            self._time = entry.tag
        while self._idle and self._idle[0][0] >> _NUMBER_BITS <= self._time:
            key, tenant = heappop(self._idle)
            idle = self._entries.get(tenant)
            if idle is not None and idle.key == key:
                idle.is_listed = False
                self._retire(idle)
        was_last = self._take_out(entry, task)
        self._retag(entry, self._time + self.charge(task))
        if was_last:
            self._retire(entry)

    def charge(self, task: WaitingTask) -> int:
        """Notes the estimate for a task that starts; returns its cost in virtual time."""
        entry = self._entries[task.demand.tenant]
        estimate = task.p_cost = entry.mean or max(task.p_cost, COST_MIN)
        cost = (estimate << _FINENESS) // entry.weight or 1
        if entry.refund:
            refunded = min(cost, entry.refund)
            entry.refund -= refunded
            cost -= refunded
        return cost

    def settle(self, task: WaitingTask, used: int) -> None:
        """Replaces what a task was charged at its start by the nanoseconds it held its slot."""
        if used < COST_MIN:
            used = COST_MIN
        entry = self._entry_of(task.demand.tenant)
        entry.mean = (3 * entry.mean + used) // 4 if entry.mean else used
        tag = entry.tag + ((used - task.p_cost) << _FINENESS) // entry.weight
        floor = self._time if self._time < entry.tag else entry.tag
        if tag < floor:
            most = (REFUND_MAX * entry.mean << _FINENESS) // entry.weight
            entry.refund = min(entry.refund + floor - tag, most)
            tag = floor
        if tag != entry.tag:
            self._retag(entry, tag)
        if entry.block is None:
            self._retire(entry)

    def _take_out(self, entry: _TenantEntry, task: WaitingTask) -> bool:
        """Returns True if it was its tenant's last task."""
        queue = entry.queue
        queue.remove(task)
        self.live -= 1
        if queue.live or len(queue):
            return False
        self._deactivate(entry)
        entry.queue = _NO_TASKS
        if len(self._spare) < IDLE_MAX:
            self._spare.append(queue)
        return True

    def _retag(self, entry: _TenantEntry, tag: int) -> None:
        key = tag << _NUMBER_BITS | entry.number
        entry.tag = tag
        entry.is_listed = False
        if entry.block is None:
            entry.key = key
        elif len(self._lasts) == 1 and len(entry.block.keys) == 1:
            entry.key = self._lasts[0] = entry.block.keys[0] = key
        else:
            self._deactivate(entry)
            entry.key = key
            self._activate(entry)

    def oldest(self) -> WaitingTask | None:
        """Returns the task of any tenant that waits longest."""
        found = [entry.queue.oldest() for block in self._blocks for entry in block.entries]
        tasks = [task for task in found if task is not None]
        return min(tasks, key=lambda task: (task.since, task.id)) if tasks else None

    def remask(self) -> None:
        """Rebuilds all masks after gates changed."""
        for block in self._blocks:
            for entry in block.entries:
                entry.queue.remask()
            block.unite()

    @staticmethod
    def _mark(entry: _TenantEntry) -> None:
        if entry.block is not None:
            entry.block.mask |= entry.queue.root

    def _entry_of(self, tenant: str) -> _TenantEntry:
        entry = self._entries.get(tenant)
        if entry is not None and (entry.block is not None or entry.tag > self._time):
            return entry
        self._numbers += 1
        weight = self._weights.get(tenant, self._default_weight)
        entry = self._entries[tenant] = _TenantEntry(tenant, self._time, self._numbers, weight)
        return entry

    def _retire(self, entry: _TenantEntry) -> None:
        """Forgets a tenant without tasks, now or when the time has caught up with its tag."""
        if entry.block is not None:
            return
        if entry.tag <= self._time:
            del self._entries[entry.tenant]
        elif not entry.is_listed:
            entry.is_listed = True
            heappush(self._idle, (entry.key, entry.tenant))
            if len(self._idle) > IDLE_MAX:
                key, tenant = heappop(self._idle)
                least = self._entries.get(tenant)
                if least is not None and least.key == key:
                    least.is_listed = False  # one that waits again must be listed again later
                    if least.block is None:
                        del self._entries[tenant]

    def _activate(self, entry: _TenantEntry) -> None:
        key = entry.key
        lasts = self._lasts
        if not lasts:
            entry.block = _Block([key], [entry])
            self._blocks.append(entry.block)
            lasts.append(key)
            return
        if key > lasts[-1]:
            at = len(lasts) - 1
            block = self._blocks[at]
            block.keys.append(key)
            block.entries.append(entry)
            lasts[at] = key
        else:
            at = bisect_left(lasts, key)
            block = self._blocks[at]
            place = bisect_left(block.keys, key)
            block.keys.insert(place, key)
            block.entries.insert(place, entry)
        entry.block = block
        block.mask |= entry.queue.root
        if len(block.keys) > BLOCK_MAX:
            self._split(at)

    def _split(self, at: int) -> None:
        block = self._blocks[at]
        half = len(block.keys) // 2
        later = _Block(block.keys[half:], block.entries[half:])
        del block.keys[half:]
        del block.entries[half:]
        for entry in later.entries:
            entry.block = later
        block.unite()
        self._blocks.insert(at + 1, later)
        self._lasts[at : at + 1] = [block.keys[-1], later.keys[-1]]

    def _deactivate(self, entry: _TenantEntry) -> None:
        key = entry.key
        at = bisect_left(self._lasts, key)
        block = self._blocks[at]
        keys = block.keys
        place = 0 if keys[0] == key else bisect_left(keys, key)
        del keys[place]
        del block.entries[place]
        entry.block = None
        if keys:
            if place == len(keys):
                self._lasts[at] = keys[-1]
        else:
            del self._blocks[at]
            del self._lasts[at]
