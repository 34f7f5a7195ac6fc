"""A FIFO queue that quickly finds its first eligible task.

A FIFO queue holds waiting tasks in the order (ready since, id). Each task has a *gate*, a bit that
says whether such a task may run now. While all its tasks are eligible at the same times, a queue
is *uniform*: a plain list. With the first other task it becomes `masked` until it is empty: a tree
of masks lies over the list, the OR of the gates per 32, 1024 and 32 768 positions, and `first_fifo`
walks down to the leftmost open gate.

Rules a change must keep:

- Every mask has at least the bits of the living tasks under it. It may have more: a failed search
  makes it exact again.
- Positions never change except when the list is rebuilt, which writes the new positions into the
  tasks.
- A task that returns with an old position goes into `back`, a short sorted list.

This module does not know what a gate means, nor what time it is.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator

from cronoq_server.engine.placement.gates import Gate
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.placement.waiting import BACK, OUT, WaitingTask

BACK_MAX = 256
UNIFORM_MAX = 10_000
"""Tasks with private accounts in a uniform queue; bounds the step that has to mask it."""
_NEVER = -(1 << 100)  # before any instant
_SLACK = 64
_CHOP_MIN = 1 << 16


class FifoQueue:
    """Waiting tasks in the order (since, id), each with a bit."""

    __slots__ = (
        "_gate",
        "_last",
        "_last_id",
        "_m1",
        "_m2",
        "_m3",
        "_private",
        "back",
        "base",
        "head",
        "live",
        "masked",
        "root",
        "tasks",
    )

    def __init__(self) -> None:
        self.tasks: list[WaitingTask | None] = []
        self.base = 0  # place of tasks[0]
        self.head = 0  # the first living task, if there is one
        self.live = 0  # tasks in the list, without `back`
        self.masked = False
        self.back: list[tuple[int, int, WaitingTask]] = []
        self.root = 0
        self._gate: Gate | None = None  # of all tasks; None if it is masked or empty
        self._private: tuple[Resource, ...] = ()  # their private accounts
        self._last = _NEVER  # since and id of the last one appended
        self._last_id = 0
        self._m1: list[int] = []
        self._m2: list[int] = []
        self._m3: list[int] = []

    def __len__(self) -> int:
        return self.live + len(self.back)

    def push(self, task: WaitingTask) -> None:
        """Appends a task, or inserts it into `back` if it returns to an earlier position."""
        demand = task.queued_as or task.demand
        if demand.gate is not self._gate or (
            (demand.private or self._private)
            and (demand.private != self._private or self.live >= UNIFORM_MAX)
        ):
            self._prepare(task)
        since = task.since
        if since <= self._last and (since < self._last or task.id < self._last_id):
            self._push_back(task)
            return
        self._last = since
        self._last_id = task.id
        tasks = self.tasks
        index = len(tasks)
        task.queue_position = self.base + index
        tasks.append(task)
        self.live += 1
        if self.masked:
            self._mark(index, (task.queued_as or task.demand).gate.bit)

    def remove(self, task: WaitingTask) -> None:
        """Takes a task out; its `queue_position` becomes `OUT`."""
        at = task.queue_position
        task.queue_position = OUT
        self._take_out(task, at)

    def first_fifo(self, open_bits: int) -> WaitingTask | None:
        """Returns the first task whose gate is in `open_bits`, None if there is none.

        The caller has seen that the root has one of the bits.
        """
        found = self.tasks[self.head] if self.live else None
        if found is not None and self.masked and not self.bit_of(found) & open_bits:
            found = self._search(open_bits)
        for _, _, task in self.back:
            if not self.masked or self.bit_of(task) & open_bits:
                return _earlier(task, found)
        return found

    def _count_removal(self) -> None:
        """Moves the head past a task that was taken out, and compacts a sparse list."""
        live = self.live = self.live - 1
        if not live:
            self._reset()
            return
        tasks, head = self.tasks, self.head
        while tasks[head] is None:
            head += 1
        self.head = head
        if head >= _CHOP_MIN and head + head > len(tasks):
            self._chop()
        elif len(tasks) > 5 * live + _SLACK:
            self._rebuild([task for task in tasks if task is not None])

    def oldest_fifo(self) -> WaitingTask | None:
        """Returns the first task in order, whether it may run or not."""
        found = self.tasks[self.head] if self.live else None
        return _earlier(self.back[0][2], found) if self.back else found

    def fifo_runs(self, bits: int) -> Iterator[Iterable[WaitingTask | None]]:
        """Yields sorted runs that hold at least the tasks which show one of these gates."""
        yield (task for _, _, task in self.back)
        if self.masked:
            blocks = (at << 5 for at, mask in enumerate(self._m1) if mask & bits)
            yield (task for start in blocks for task in self.tasks[start : start + 32])
        elif self._gate is not None and self._gate.bit & bits:
            yield self.tasks

    def remask(self) -> None:
        """Builds the masks anew, because gates changed or a task differs from the others."""
        self.masked = True
        self._gate = None
        self._private = ()
        self._mask()

    def remark(self, task: WaitingTask) -> None:
        """Adds the bit of a task whose gate changed while it stands here."""
        bit = self.bit_of(task)
        if task.queue_position == BACK:
            self.root |= bit
        else:
            self._mark(task.queue_position - self.base, bit)

    def bit_of(self, task: WaitingTask) -> int:
        """Returns the bit of a task's gate."""
        return (task.queued_as or task.demand).gate.bit

    def _put(self, task: WaitingTask, at: int) -> None:
        task.queue_position = at

    def _prepare(self, task: WaitingTask) -> None:
        """Makes the queue fit for a task that is its first, or not like all others."""
        if not len(self):
            demand = task.private_demand or task.queued_as or task.demand
            self.masked = False
            self._gate = demand.gate
            self._private = demand.private
            self.root = demand.gate.bit
        elif not self.masked:
            self.remask()

    def _take_out(self, task: WaitingTask, at: int) -> None:
        if at != BACK:
            self.tasks[at - self.base] = None
            self._count_removal()
            return
        del self.back[bisect_left(self.back, (task.since, task.id))]
        if not self.live:
            self._reset()

    def _push_back(self, task: WaitingTask) -> None:
        self._put(task, BACK)
        insort(self.back, (task.since, task.id, task))
        if self.masked:
            self.root |= self.bit_of(task)
        if len(self.back) > BACK_MAX and 8 * len(self.back) > self.live:
            living = [each for each in self.tasks if each is not None]
            living.extend(each for _, _, each in self.back)
            living.sort(key=queue_order)
            self.back = []
            self._last, self._last_id = queue_order(living[-1])  # it may come from `back`
            self._rebuild(living)

    def _rebuild(self, living: list[WaitingTask]) -> None:
        self.tasks = list(living)
        self.base = self.head = 0
        self.live = len(living)
        for index, task in enumerate(living):
            self._put(task, index)
        if self.masked:
            self._mask()

    def _reset(self) -> None:
        self.tasks = []
        self.base = self.head = 0
        self._last = _NEVER
        self._last_id = 0
        if not self.back:
            self._gate = None
        if self.masked:
            self._mask()

    def _chop(self) -> None:
        # Whole blocks only, so that the masks keep their borders.
        blocks = self.head >> 15
        del self.tasks[: blocks << 15]
        del self._m1[: blocks << 10]
        del self._m2[: blocks << 5]
        del self._m3[:blocks]
        self.base += blocks << 15
        self.head -= blocks << 15

    def _mask(self) -> None:
        starts = range(0, len(self.tasks), 32)
        self._m1 = [self._union_of(self.tasks[start : start + 32]) for start in starts]
        self._m2 = _fold(self._m1)
        self._m3 = _fold(self._m2)
        self._tighten_root()

    def _mark(self, index: int, bit: int) -> None:
        at = index >> 5
        if at == len(self._m1):
            self._m1.append(bit)
        elif self._m1[at] & bit:
            return
        else:
            self._m1[at] |= bit
        at >>= 5
        if at == len(self._m2):
            self._m2.append(bit)
        else:
            self._m2[at] |= bit
        at >>= 5
        if at == len(self._m3):
            self._m3.append(bit)
        else:
            self._m3[at] |= bit
        self.root |= bit

    def _search(self, open_bits: int) -> WaitingTask | None:
        m1, m2, m3 = self._m1, self._m2, self._m3
        head1, head2 = self.head >> 5, self.head >> 10
        for at3 in range(self.head >> 15, len(m3)):
            if not m3[at3] & open_bits:
                continue
            end2 = min(at3 + 1 << 5, len(m2))
            for at2 in range(max(at3 << 5, head2), end2):
                if not m2[at2] & open_bits:
                    continue
                end1 = min(at2 + 1 << 5, len(m1))
                for at1 in range(max(at2 << 5, head1), end1):
                    if m1[at1] & open_bits:
                        found = self._look(at1, open_bits)
                        if found is not None:
                            return found
                m2[at2] = _union(m1[at2 << 5 : end1])
            m3[at3] = _union(m2[at3 << 5 : end2])
        return None

    def _look(self, at1: int, open_bits: int) -> WaitingTask | None:
        """Scans one block of 32 positions; if nothing is found, tightens its mask."""
        union = 0
        for task in self.tasks[at1 << 5 : at1 + 1 << 5]:
            if task is not None:
                bit = (task.queued_as or task.demand).gate.bit
                if bit & open_bits:
                    return task
                union |= bit
        self._m1[at1] = union
        return None

    def _tighten_root(self) -> None:
        self.root = _union(self._m3)
        for _, _, task in self.back:
            self.root |= self.bit_of(task)

    def _union_of(self, tasks: list[WaitingTask | None]) -> int:
        union = 0
        for task in tasks:
            if task is not None:
                union |= self.bit_of(task)
        return union


class ResourceWaiters(FifoQueue):
    """The tasks of one class that want resources, all of them, by how long they wait.

    It is kept beside the queues to find which task waits longest; a task has its position here in
    `waiter_position`.
    """

    __slots__ = ()

    def push(self, task: WaitingTask) -> None:
        """Adds a task at its place."""
        if (task.private_demand or task.queued_as or task.demand).gate is not self._gate:
            self._prepare(task)
        since = task.since
        if since <= self._last and (since < self._last or task.id < self._last_id):
            self._push_back(task)
            return
        self._last = since
        self._last_id = task.id
        index = len(self.tasks)
        task.waiter_position = self.base + index
        self.tasks.append(task)
        self.live += 1
        if self.masked:
            self._mark(index, self.bit_of(task))

    def remove(self, task: WaitingTask) -> None:
        """Takes a task out; its `waiter_position` becomes `OUT`."""
        at = task.waiter_position
        task.waiter_position = OUT
        self._take_out(task, at)

    def first(self, bits: int) -> WaitingTask | None:
        """Returns the task that waits longest among those whose gate is in `bits`."""
        if not self.root & bits:
            return None
        found = self.first_fifo(bits)
        if found is None and self.masked:
            self._tighten_root()
        return found

    def bit_of(self, task: WaitingTask) -> int:
        """Returns the bit of a task's gate, even if the task is shadowed."""
        return (task.private_demand or task.queued_as or task.demand).gate.bit

    def _put(self, task: WaitingTask, at: int) -> None:
        task.waiter_position = at

    def _look(self, at1: int, open_bits: int) -> WaitingTask | None:
        union = 0
        for task in self.tasks[at1 << 5 : at1 + 1 << 5]:
            if task is not None:
                bit = self.bit_of(task)
                if bit & open_bits:
                    return task
                union |= bit
        self._m1[at1] = union
        return None


def queue_order(task: WaitingTask) -> tuple[int, int]:
    """Returns the sort key of a queued task."""
    return task.since, task.id


def _earlier(one: WaitingTask, other: WaitingTask | None) -> WaitingTask:
    if other is None or queue_order(one) < queue_order(other):
        return one
    return other


def _union(masks: list[int]) -> int:
    union = 0
    for mask in masks:
        union |= mask
    return union


def _fold(masks: list[int]) -> list[int]:
    return [_union(masks[start : start + 32]) for start in range(0, len(masks), 32)]
