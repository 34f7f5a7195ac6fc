"""The queue of one (pool, class, tenant).

Most tasks are served in FIFO order (`fifo_queue`). There are two special cases:

- A task near its deadline is *urgent*. Its rank changes with time, so it is kept in a tournament
  per gate; `kinetic.Finals` compares the winners.
- A task that needs a private account (`name:value`) is in the FIFO queue, but *shadowed* by the
  first task with the same demand. Only that one exposes its gate, and only while none of their
  private accounts is closed, so a million values need no gates of their own. Urgent tasks of such a
  demand have their own tournament, nested in the gate's.

A uniform queue, such as that of a tenant with its own limit, needs neither: it hides its `root`
while one of its private accounts is closed.

A change must keep: a task is in the FIFO queue or in a tournament, never in both; `p_real` of a
task that wants a private account is what it asks for, whatever its `p_via` shows.
"""

from __future__ import annotations

from bisect import bisect_left

from cronoq_server.engine.placement.fifo_queue import FifoQueue, place_of
from cronoq_server.engine.placement.gates import SHADOW, Demand, Gate
from cronoq_server.engine.placement.kinetic import Finals, Tournament
from cronoq_server.engine.placement.urgency import score
from cronoq_server.engine.placement.waiting import OUT, URGENT, WaitingTask

_DONE_MAX = 64


class _DemandGroup:
    """The tasks of one demand in one FIFO queue, in order; what is before `head` has left."""

    __slots__ = ("_head", "_keys", "_tasks")

    def __init__(self) -> None:
        self._keys: list[tuple[int, int]] = []
        self._tasks: list[WaitingTask | None] = []
        self._head = 0

    @property
    def first(self) -> WaitingTask | None:
        """The first task, None if there is none."""
        return self._tasks[self._head] if self._head < len(self._tasks) else None

    def add(self, task: WaitingTask) -> None:
        """Adds a task at its place."""
        key = place_of(task)
        at = len(self._keys)
        if at > self._head and key < self._keys[-1]:
            at = bisect_left(self._keys, key, lo=self._head)
        self._keys.insert(at, key)
        self._tasks.insert(at, task)

    def drop(self, task: WaitingTask) -> None:
        """Takes a task out."""
        at = bisect_left(self._keys, place_of(task), lo=self._head)
        if at != self._head:
            del self._keys[at]
            del self._tasks[at]
            return
        self._tasks[at] = None
        self._head += 1
        if self._head > _DONE_MAX and 2 * self._head > len(self._keys):
            del self._keys[: self._head]
            del self._tasks[: self._head]
            self._head = 0


class TaskQueue(FifoQueue):
    """Waiting tasks of one (pool, class, tenant)."""

    __slots__ = ("_finals", "_groups", "_urgent_groups", "_urgent_live", "urgent")

    def __init__(self) -> None:
        super().__init__()
        self.urgent: dict[Gate, Tournament] = {}
        self._urgent_live = 0
        self._finals: Finals | None = None  # of what is in `urgent`
        self._groups: dict[Demand, _DemandGroup] = {}
        self._urgent_groups: dict[Demand, Tournament] = {}

    def __len__(self) -> int:
        return self.live + len(self.back) + self._urgent_live

    @property
    def is_plain(self) -> bool:
        """True if the tasks stand in one list in their order."""
        return not (self.urgent or self.back)

    def queue_of(self, _task: WaitingTask) -> TaskQueue:
        """Returns the queue a task stands in: this one."""
        return self

    def marked(self, task: WaitingTask) -> None:
        """Called when a task was moved within its queue: nothing else depends on it."""

    def task_queues(self) -> tuple[TaskQueue, ...]:
        """Returns all queues: this one."""
        return (self,)

    def push_urgent(self, task: WaitingTask) -> None:
        """Adds an urgent task."""
        if not self.masked:
            self.remask()
        task.p_at = URGENT
        self._urgent_live += 1
        real = task.p_real
        if real is None:
            self._enter_tournament((task.p_via or task.demand).gate, task)
            return
        task.p_via = None if real is task.demand else real
        group = self._urgent_groups.get(real)
        if group is None:
            group = self._urgent_groups[real] = Tournament()
            group.add(task)
            if not real.shut_accounts:
                self._enter_tournament(real.gate, group)
        else:
            group.add(task)

    def remove(self, task: WaitingTask) -> None:
        """Takes a task out, wherever it stands; its `p_at` becomes `OUT`."""
        at = task.p_at
        real = task.p_real
        task.p_at = OUT
        if at != URGENT:
            self._take_out(task, at)
            if real is not None and self.masked:
                self._leave_group(task, real)
            return
        self._urgent_live -= 1
        if real is None:
            self._leave_tournament((task.p_via or task.demand).gate, task)
            return
        group = self._urgent_groups[real]
        if len(group) == 1:
            if not real.shut_accounts:
                self._leave_tournament(real.gate, group)
            del self._urgent_groups[real]
        group.remove(task)

    def show(self, demand: Demand) -> None:
        """Called when the private accounts of a demand were shut or opened."""
        if self._gate is not None and demand.private == self._private:
            self.root = 0 if demand.shut_accounts else self._gate.bit
        group = self._groups.get(demand)
        if group is not None and group.first is not None:
            self._light(group.first, demand)
        urgent = self._urgent_groups.get(demand)
        if urgent is not None:
            if demand.shut_accounts:
                self._leave_tournament(demand.gate, urgent)
            else:
                self._enter_tournament(demand.gate, urgent)

    def first(self, open_bits: int, now: int) -> WaitingTask | None:
        """Returns the best task whose gate is in `open_bits`, None if there is none."""
        if not self.root & open_bits:
            return None
        if not (self.masked or self.back):
            return self.tasks[self.head] if self.live else None
        found = self.first_fifo(open_bits)
        if self.urgent:
            found = self._best_with_urgent(found, open_bits, now)
        if found is None and self.masked:
            self._tighten_root()
        return found

    def urgent_tasks(self) -> list[WaitingTask]:
        """Returns the urgent tasks."""
        tasks = [task for each in self.urgent.values() for task in each.tasks()]
        for group in self._urgent_groups.values():
            tasks += group.tasks()
        return tasks

    def oldest(self) -> WaitingTask | None:
        """Returns the task that waits longest, whether it may run or not."""
        fifo = self.oldest_fifo()
        found = [fifo] if fifo is not None else []
        return min([*found, *self.urgent_tasks()], key=place_of, default=None)

    def remask(self) -> None:
        """Builds the masks anew, because gates changed or a task differs from the others."""
        if not self.masked and self._private:
            for each in (*(entry[2] for entry in self.back), *self.tasks):
                if each is not None and each.p_real is not None:
                    self._join_group(each, each.p_real)
        urgent = self.urgent_tasks()
        for task in urgent:
            assert task.p_window is not None
            task.p_window.leaf = -1
        self.urgent = {}
        self._finals = None
        self._urgent_groups = {}
        self._urgent_live = 0
        super().remask()
        for task in urgent:
            self.push_urgent(task)

    def _prepare(self, task: WaitingTask) -> None:
        super()._prepare(task)
        if task.p_real is None:
            return
        if self.masked:
            self._join_group(task, task.p_real)
        elif task.p_real.shut_accounts:
            self.root = 0

    def _join_group(self, task: WaitingTask, real: Demand) -> None:
        group = self._groups.get(real)
        if group is None:
            group = self._groups[real] = _DemandGroup()
        before = group.first
        group.add(task)
        task.p_via = SHADOW
        if group.first is task:
            if before is not None:
                before.p_via = SHADOW
            if not real.shut_accounts:
                task.p_via = None if real is task.demand else real

    def _leave_group(self, task: WaitingTask, real: Demand) -> None:
        group = self._groups[real]
        was_first = group.first is task
        group.drop(task)
        task.p_via = None if real is task.demand else real
        following = group.first
        if following is None:
            del self._groups[real]
        elif was_first:
            self._light(following, real)

    def _light(self, task: WaitingTask, real: Demand) -> None:
        """Shows the gate of the first task of a group, or hides it."""
        if real.shut_accounts:
            task.p_via = SHADOW
        else:
            task.p_via = None if real is task.demand else real
            self.remark(task)

    def _enter_tournament(self, gate: Gate, player: WaitingTask | Tournament) -> None:
        tournament = self.urgent.get(gate)
        if tournament is not None:
            tournament.add(player)
            return
        tournament = self.urgent[gate] = Tournament()
        tournament.add(player)
        if self._finals is None:
            self._finals = Finals()
        self._finals.enter(tournament, gate.bit)
        if self.masked:
            self.root |= gate.bit

    def _leave_tournament(self, gate: Gate, player: WaitingTask | Tournament) -> None:
        tournament = self.urgent[gate]
        if len(tournament) == 1:
            assert self._finals is not None
            self._finals.leave(tournament)
            del self.urgent[gate]
        tournament.remove(player)

    def _best_with_urgent(
        self, found: WaitingTask | None, open_bits: int, now: int
    ) -> WaitingTask | None:
        assert self._finals is not None
        urgent = self._finals.best_open(now, open_bits)
        if found is None or urgent is None:
            return found or urgent
        lead = score(urgent, now) - score(found, now)
        return urgent if lead > 0 or (lead == 0 and place_of(urgent) < place_of(found)) else found

    def _tighten_root(self) -> None:
        super()._tighten_root()
        if self._finals is not None:
            self.root |= self._finals.mask
