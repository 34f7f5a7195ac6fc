"""The queue of one (pool, class, tenant).

Most tasks are served in FIFO order (`fifo_queue`). There are two special cases:

- A task near its deadline is *urgent*. Its rank changes with time, so it is kept in a tournament
  per gate; `kinetic.Finals` compares the winners.
- A task that needs a private account (`name:value`) is in the FIFO queue, but *shadowed* by the
  first task of its *group*: those with the same gate and private accounts, of whatever kind. Only
  that one exposes its gate, and only while none of the accounts is closed, so a million values need
  no gates of their own. A group's urgent tasks have their own tournament, nested in the gate's.

A uniform queue, such as that of a tenant with its own limit, needs neither: it hides its `root`
while one of its private accounts is closed.

A change must keep: a task is in the FIFO queue or in a tournament, never in both. A task that needs
a private account has its demand in `private_demand`, whatever its `queued_as` shows.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Container
from typing import Any, TypeAlias

from cronoq_server.engine.placement.fifo_queue import FifoQueue, queue_order
from cronoq_server.engine.placement.gates import SHADOW, Demand, Gate
from cronoq_server.engine.placement.kinetic import Finals, Tournament
from cronoq_server.engine.placement.resources import Resource
from cronoq_server.engine.placement.urgency import score
from cronoq_server.engine.placement.waiting import OUT, URGENT, WaitingTask

_DONE_MAX = 64

_GroupKey: TypeAlias = tuple[Gate, tuple[Resource, ...]]


class _Group:
    """The tasks of one group in one FIFO queue, in order; what is before `head` has left."""

    __slots__ = ("head", "tasks")

    def __init__(self, first: WaitingTask) -> None:
        self.tasks: list[Any] = [first]
        self.head = 0

    def add(self, task: WaitingTask) -> None:
        """Adds a task at its place."""
        if queue_order(task) > queue_order(self.tasks[-1]):
            self.tasks.append(task)
        else:
            insort(self.tasks, task, lo=self.head, key=queue_order)

    def drop(self, task: WaitingTask) -> None:
        """Takes out a task that is not the only one."""
        tasks = self.tasks
        if tasks[self.head] is not task:
            del tasks[bisect_left(tasks, queue_order(task), lo=self.head, key=queue_order)]
            return
        tasks[self.head] = None
        self.head += 1
        if self.head > _DONE_MAX and 2 * self.head > len(tasks):
            del tasks[: self.head]
            self.head = 0


class TaskQueue(FifoQueue):
    """Waiting tasks of one (pool, class, tenant)."""

    __slots__ = ("_finals", "_groups", "_urgent_groups", "_urgent_live", "urgent")

    def __init__(self) -> None:
        super().__init__()
        self.urgent: dict[Gate, Tournament] = {}
        self._urgent_live = 0
        self._finals: Finals | None = None  # of what is in `urgent`
        self._groups: dict[_GroupKey, _Group] = {}
        self._urgent_groups: dict[_GroupKey, Tournament] = {}

    def __len__(self) -> int:
        return self.live + len(self.back) + self._urgent_live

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
        task.queue_position = URGENT
        self._urgent_live += 1
        demand = task.private_demand
        if demand is None:
            self._enter_tournament((task.queued_as or task.demand).gate, task)
            return
        task.queued_as = None if demand is task.demand else demand
        group = self._urgent_groups.get((demand.gate, demand.private))
        if group is None:
            group = self._urgent_groups[demand.gate, demand.private] = Tournament()
            group.add(task)
            if not demand.shut_accounts:
                self._enter_tournament(demand.gate, group)
        else:
            group.add(task)

    def remove(self, task: WaitingTask) -> None:
        """Takes a task out, wherever it stands; its `queue_position` becomes `OUT`."""
        at = task.queue_position
        demand = task.private_demand
        task.queue_position = OUT
        if at != URGENT:
            self._take_out(task, at)
            if demand is not None and self.masked:
                self._leave_group(task, demand)
            return
        self._urgent_live -= 1
        if demand is None:
            self._leave_tournament((task.queued_as or task.demand).gate, task)
            return
        group = self._urgent_groups[demand.gate, demand.private]
        if len(group) == 1:
            if not demand.shut_accounts:
                self._leave_tournament(demand.gate, group)
            del self._urgent_groups[demand.gate, demand.private]
        group.remove(task)

    def show(self, demand: Demand) -> None:
        """Called once for a demand's group when its private accounts were shut or opened."""
        if not self.masked:
            if self._gate is not None and demand.private == self._private:
                self.root = 0 if demand.shut_accounts else self._gate.bit
            return
        key = (demand.gate, demand.private)
        group = self._groups.get(key)
        if group is not None:
            self._show_first(group.tasks[group.head])
        urgent = self._urgent_groups.get(key) if self._urgent_groups else None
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
        return min([*found, *self.urgent_tasks()], key=queue_order, default=None)

    def oldest_of(self, demands: Container[Demand], bits: int) -> WaitingTask | None:
        """Returns the task that waits longest with one of these demands, whose gates are `bits`.

        It passes one by one over older tasks that share such a gate, so it is for reports only.
        """
        found = [task for task in self.urgent_tasks() if task.demand in demands]
        shadowed = (group.tasks for (gate, _), group in self._groups.items() if gate.bit & bits)
        for run in (*self.fifo_runs(bits), *shadowed):
            for task in run:
                if task is not None and task.demand in demands:
                    found.append(task)
                    break
        return min(found, key=queue_order, default=None)

    def remask(self) -> None:
        """Builds the masks anew, because gates changed or a task differs from the others."""
        if self._groups or self._private:
            self._regroup()
        urgent = self.urgent_tasks()
        for task in urgent:
            assert task.deadline_window is not None
            task.deadline_window.leaf = -1
        self.urgent = {}
        self._finals = None
        self._urgent_groups = {}
        self._urgent_live = 0
        super().remask()
        for task in urgent:
            self.push_urgent(task)

    def _prepare(self, task: WaitingTask) -> None:
        super()._prepare(task)
        if task.private_demand is None:
            return
        if self.masked:
            self._join_group(task, task.private_demand)
        elif task.private_demand.shut_accounts:
            self.root = 0

    def _regroup(self) -> None:
        self._groups = {}
        known: dict[Demand, _Group] = {}
        for task in self.tasks:
            if task is None or task.private_demand is None:
                continue
            group = known.get(task.private_demand)
            if group is None:
                known[task.private_demand] = self._join_group(task, task.private_demand)
            else:
                group.tasks.append(task)
                task.queued_as = SHADOW
        for _, _, task in self.back:
            if task.private_demand is not None:
                self._join_group(task, task.private_demand)

    def _join_group(self, task: WaitingTask, demand: Demand) -> _Group:
        key = (demand.gate, demand.private)
        group = self._groups.get(key)
        task.queued_as = SHADOW
        if group is None:
            group = self._groups[key] = _Group(task)
        else:
            group.add(task)
            if group.tasks[group.head] is not task:
                return group
            group.tasks[group.head + 1].queued_as = SHADOW
        if not demand.shut_accounts:
            task.queued_as = None if demand is task.demand else demand
        return group

    def _leave_group(self, task: WaitingTask, demand: Demand) -> None:
        key = (demand.gate, demand.private)
        group = self._groups[key]
        task.queued_as = None if demand is task.demand else demand
        if group.head + 1 == len(group.tasks):
            del self._groups[key]
            return
        was_first = group.tasks[group.head] is task
        group.drop(task)
        if was_first:
            self._show_first(group.tasks[group.head])

    def _show_first(self, task: WaitingTask) -> None:
        """Shows the gate of the first task of a group, or hides it."""
        demand = task.private_demand
        assert demand is not None
        if demand.shut_accounts:
            task.queued_as = SHADOW
        else:
            task.queued_as = None if demand is task.demand else demand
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
        return (
            urgent
            if lead > 0 or (lead == 0 and queue_order(urgent) < queue_order(found))
            else found
        )

    def _tighten_root(self) -> None:
        super()._tighten_root()
        if self._finals is not None:
            self.root |= self._finals.mask
