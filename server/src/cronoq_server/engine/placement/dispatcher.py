"""Selects the tasks that start in one step, in greedy rounds.

A round takes the best queued task (score, then ready since, then id, over all classes and pools; in
a fair class the best of the tenant whose turn it is). If its resources are available, it starts. If
not, it stays and *claims* what it is short of: no lower-ranked task takes any of it in this round.
When a round started something and something is claimed, another round begins.

*Starvation guard*: per class, one task counts as starved: the task that wants resources and waits
longest, if that is a minute or more and a connected session fits. What it wants counts as taken for
all lower-ranked tasks, and a round begins with it if all of it is available. Otherwise a task that
needs several scarce resources might never get them at once.

Rules a change must keep:

- Within a round gates only close, so the best task of a queue stays the best while its gate is
  open. When it closes, the next one of a queue ranks lower, that of the next tenant maybe higher.
- A pool may be skipped (`is_dirty` False) only after a round in which nobody was short of
  anything: then nothing in it can start before a slot, an account or a task comes.
- A closed account has less than one permit or token, or is claimed.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace
from typing import TypeAlias

from cronoq_server.engine.placement.gates import HOLDER, Demand
from cronoq_server.engine.placement.pool_queues import PRIORITIES, PoolQueues, Queue
from cronoq_server.engine.placement.resources import Needs, Resource, Resources
from cronoq_server.engine.placement.task_queue import TaskQueue
from cronoq_server.engine.placement.urgency import SECOND, score
from cronoq_server.engine.placement.waiting import STARTED, URGENT, WaitingTask
from cronoq_server.engine.placement.window_timers import WindowTimers

STARVATION_AGE = 60 * SECOND

Rank: TypeAlias = tuple[int, int, int]
Started: TypeAlias = list[tuple[WaitingTask, int]]
_Candidate: TypeAlias = tuple[int, int, int, WaitingTask, "_QueueHead"]


class _QueueHead:
    """A queue in a round, and the task that is its best while that task's gate is open."""

    __slots__ = ("pool", "queue", "task")

    def __init__(self, pool: PoolQueues, queue: Queue, task: WaitingTask) -> None:
        self.pool = pool
        self.queue = queue
        self.task: WaitingTask | None = task


class Dispatcher:
    """The rounds over all pools, and what they leave for the next step."""

    def __init__(
        self, pools: list[PoolQueues], resources: Resources, window_timers: WindowTimers
    ) -> None:
        self._pools = pools
        self._resources = resources
        self._window_timers = window_timers
        self._dirty: list[PoolQueues] = []
        self._claimed: list[Resource] = []
        self._wanted: dict[Resource, int] = {}  # amounts of buckets that claims wait for
        self._aside: dict[
            Resource, list[tuple[Rank, int]]
        ] = {}  # what starved tasks keep from others
        self._reopenings: list[tuple[int, str]] = []  # (now, name) of closed buckets
        self._is_short = False  # the last round ended with claims
        self._flips = 0  # how often an account was closed or opened

    def touch(self, pool: PoolQueues) -> None:
        """Marks a pool as dirty: a task may now be able to start."""
        if not pool.is_dirty:
            pool.is_dirty = True
            self._dirty.append(pool)

    def run(self, now: int) -> Started:
        """Starts what can start now, in the order of dispatch."""
        self._settle(now)
        started: Started = []
        while self._dirty:
            count = len(started)
            self._round(now, started)
            self._is_short = self._drop_claims()
            if not self._is_short:
                for pool in self._dirty:
                    pool.is_dirty = False
                self._dirty = []
            elif len(started) == count:
                break
        return started

    def leave(self, task: WaitingTask, pool: PoolQueues, starts: bool = False) -> None:
        """Takes a task out of its queue; the only way out."""
        was_urgent = task.p_at == URGENT
        pool.leave(task, starts)
        if task.p_window is not None:
            task.p_window = None
            if not was_urgent:
                self._window_timers.drop()

    def next_refill(self) -> int | None:
        """Returns the monotonic instant at which a bucket that is wanted has enough."""
        heap = self._reopenings
        while heap:
            account = self._resources.find(heap[0][1])
            if account is not None and account.closed:
                break
            heappop(heap)
        first = heap[0][0] if heap else None
        for account, amount in self._wanted.items():
            at = account.instant_of(amount)
            if at is not None and (first is None or at < first):
                first = at
        return first

    def next_turn(self, now: int) -> int | None:
        """Returns the next instant at which a change of ranks could change the claims."""
        if not self._is_short:
            return None
        first = self._window_timers.next()
        for pool in self._pools:
            if not pool.has_waiters or pool.paused:
                continue
            bits = pool.gates.connected_bits
            for priority in PRIORITIES:
                task = pool.waiters[priority].first(bits)
                if task is not None and now < task.since + STARVATION_AGE:
                    at = task.since + STARVATION_AGE
                    first = at if first is None or at < first else first
        return first

    def _settle(self, now: int) -> None:
        """Refills buckets that are due and looks again at accounts that changed."""
        resources = self._resources
        resources.advance(now)
        while self._reopenings and self._reopenings[0][0] <= now:
            account = resources.find(heappop(self._reopenings)[1])
            if account is not None and account.closed:
                resources.touched.append(account)
        if not resources.touched:
            return
        touched, resources.touched = resources.touched, []
        for account in dict.fromkeys(touched):
            if account.is_bucket:
                account.refill(now)
            self._look_at(account)
            if account.closed and account.is_bucket:
                self._await_refill(account)

    def _look_at(self, account: Resource) -> None:
        """Closes or opens an account by what is left of it and whether it is claimed."""
        closed = account.claimed or account.available < account.one
        if closed == account.closed:
            return
        account.closed = closed
        self._flips += 1
        for index in account.pools:
            pool = self._pools[index]
            for demand in pool.gates.set_closed(account, closed):
                for queue in pool.classes:
                    queue.show(demand)
            if not closed:
                self.touch(pool)
        if closed and account.is_bucket and not account.claimed:
            self._await_refill(account)

    def _await_refill(self, account: Resource) -> None:
        at = account.instant_of(account.one)
        if at is not None:
            heappush(self._reopenings, (at, account.name))

    def _round(self, now: int, started: Started) -> None:
        self._wanted.clear()
        self._aside.clear()
        for pool in self._pools:
            if pool.has_waiters:
                self._start_starved_tasks(now, started)
                break
        heap, fair = self._candidates(now)
        while heap:
            negative_score, since, number, task, head = heap[0]
            if head.task is not task:
                heappop(heap)
                continue
            pool = head.pool
            gates = pool.gates
            demand = task.p_via or task.demand
            flips, was_open = self._flips, gates.open_bits
            if (
                demand.gate.bit & was_open
                and not demand.shut_accounts
                and not (
                    demand.needs and self._claim(demand.needs, (negative_score, since, number), now)
                )
            ):
                # The first start is never a run: often only one slot is free.
                if started and not pool.fair_queues and self._begins_run(task, head):
                    self._start_run(heap, now, started)
                else:
                    self._start(task, demand, pool, started)
            open_bits = gates.open_bits
            following = head.queue.first(open_bits, now) if open_bits else None
            head.task = following
            if following is None:
                heappop(heap)
            else:
                rank = -score(following, now)
                heapreplace(heap, (rank, following.since, following.id, following, head))
            if fair and (self._flips != flips or open_bits != was_open):
                # A start changes its own pool; an account may change any.
                pools = fair.values() if self._flips != flips else (fair.get(pool.index, ()),)
                for heads in pools:
                    for other in heads:
                        self._check_turn(other, heap, now)

    def _begins_run(self, task: WaitingTask, head: _QueueHead) -> bool:
        """Returns True if a task heads its queue, and the next one asks for the same."""
        line, demand = head.queue, task.demand
        assert isinstance(line, TaskQueue)
        if line.live <= 1 or line.tasks[line.head] is not task or not line.is_plain:
            return False
        following = line.tasks[line.head + 1]
        return (
            following is not None
            and following.demand.gate is demand.gate
            and following.demand.needs == demand.needs
            and not (task.p_via or demand.private or head.pool.holds.by_task)
            and not (demand.needs and self._aside)
        )

    def _start_run(self, heap: list[_Candidate], now: int, started: Started) -> None:
        """Starts similar tasks from the head of the best queue, as `_start` would one by one.

        The run ends when a rival ranks higher, or slots or resources run out.
        """
        negative_score, since, _, first, head = heap[0]
        line, pool, demand = head.queue, head.pool, first.demand
        assert isinstance(line, TaskQueue)
        workers, gate, needs, tasks = pool.workers, demand.gate, demand.needs, line.tasks
        fits = gate.fits
        rival = min(each[:3] for each in heap[1:3]) if len(heap) > 1 else None
        most = min((each.available // amount for each, amount in demand.needs), default=line.live)
        run: list[WaitingTask] = []
        for index in range(line.head, min(len(tasks), line.head + most)):
            task = tasks[index]
            if task is None or task.p_via is not None or not fits & workers.free:
                break
            if task.demand.gate is not gate or task.demand.needs != needs:
                break
            if rival is not None:
                if task.since != since:  # no deadline presses in the list: only age differs
                    negative_score, since = -score(task, now), task.since
                if (negative_score, since, task.id) > rival:
                    break
            tasks[index] = None
            task.p_at = STARTED
            if task.p_window is not None:
                task.p_window = None
                self._window_timers.drop()
            run.append(task)
            started.append((task, workers.take(fits).number))
        pool.leave_run(line, run)
        self._resources.take(tuple((each, amount * len(run)) for each, amount in demand.needs))
        for account, _ in demand.needs:
            self._look_at(account)
        pool.gates.refresh()

    def _candidates(self, now: int) -> tuple[list[_Candidate], dict[int, list[_QueueHead]]]:
        """Returns a heap of the best task per class of each pool that can dispatch.

        Also returns the heads of the fair queues among them, by pool.
        """
        heap: list[_Candidate] = []
        fair: dict[int, list[_QueueHead]] = {}
        for pool in self._dirty:
            open_bits = 0 if pool.paused else pool.gates.open_bits
            if not open_bits:
                continue
            for queue in pool.classes:
                task = queue.first(open_bits, now)
                if task is not None:
                    head = _QueueHead(pool, queue, task)
                    heap.append((*_rank(task, now), task, head))
                    if pool.fair_queues:
                        fair.setdefault(pool.index, []).append(head)
        heapify(heap)
        return heap, fair

    def _check_turn(self, head: _QueueHead, heap: list[_Candidate], now: int) -> None:
        """Finds the next tenant when the current one's task is no longer eligible.

        Within a queue the next task ranks lower, so it can be found lazily; the next tenant's task
        may rank higher.
        """
        task = head.task
        if task is None:
            return
        open_bits = head.pool.gates.open_bits
        demand = task.p_via or task.demand
        if demand.gate.bit & open_bits and not demand.shut_accounts:
            return
        task = head.task = head.queue.first(open_bits, now) if open_bits else None
        if task is not None:
            heappush(heap, (*_rank(task, now), task, head))

    def _claim(self, needs: Needs, rank: Rank, now: int) -> bool:
        """Closes what a task is short of for the rest of the round; returns True if it is short."""
        short = False
        for account, amount in needs:
            if account.is_bucket:
                account.refill(now)
            if self._aside:
                amount += sum(
                    kept for starved, kept in self._aside.get(account, ()) if starved < rank
                )
            if account.available < amount:
                short = True
                if account.is_bucket:
                    before = self._wanted.get(account)
                    if before is None or amount < before:
                        self._wanted[account] = amount
                if not account.claimed:
                    account.claimed = True
                    self._claimed.append(account)
                    self._look_at(account)
        return short

    def _drop_claims(self) -> bool:
        claimed, self._claimed = self._claimed, []
        for account in claimed:
            account.claimed = False
            self._look_at(account)
        return bool(claimed)

    def _start_starved_tasks(self, now: int, started: Started) -> None:
        """Starts starved tasks that can; keeps what the others want from lower ranks."""
        for rank, task, pool in self._starved_tasks(now):
            demand = task.p_real or task.p_via or task.demand
            needs = demand.needs
            if demand.gate.bit & pool.gates.open_bits and self._is_there(needs, now):
                self._start(task, demand, pool, started)
                continue
            for account, amount in needs:
                self._aside.setdefault(account, []).append((rank, amount))

    def _starved_tasks(self, now: int) -> list[tuple[Rank, WaitingTask, PoolQueues]]:
        starved_tasks: list[tuple[Rank, WaitingTask, PoolQueues]] = []
        pools = [pool for pool in self._pools if pool.has_waiters and not pool.paused]
        for priority in PRIORITIES if pools else ():
            oldest: tuple[int, int, WaitingTask, PoolQueues] | None = None
            for pool in pools:
                bits = pool.gates.connected_bits
                task = pool.waiters[priority].first(bits)
                if task is not None and now - task.since >= STARVATION_AGE:
                    other = (task.since, task.id, task, pool)
                    oldest = other if oldest is None or other[:2] < oldest[:2] else oldest
            if oldest is not None:
                starved_tasks.append((_rank(oldest[2], now), oldest[2], oldest[3]))
        starved_tasks.sort(key=lambda starved: starved[0])
        return starved_tasks

    def _is_there(self, needs: Needs, now: int) -> bool:
        for account, amount in needs:
            if account.is_bucket:
                account.refill(now)
            kept = sum(each for _, each in self._aside.get(account, ()))
            if account.available < amount + kept:
                return False
        return True

    def _start(self, task: WaitingTask, demand: Demand, pool: PoolQueues, started: Started) -> None:
        workers = pool.workers
        excluding = demand.excluding
        if excluding == HOLDER:
            session = pool.holds.consume(task)
        else:
            # Holds are served before others get a slot, so a task that waits for one has none.
            assert task.id not in pool.holds.by_task, task.id
            session = workers.take(demand.gate.fits, excluding)
            if not session.free:
                pool.gates.refresh()
        needs = demand.needs
        self.leave(task, pool, True)
        task.p_at = STARTED
        if needs:
            self._resources.take(needs)
            for account, _ in needs:
                if account.closed or account.available < account.one:
                    self._look_at(account)
        started.append((task, session.number))


def _rank(task: WaitingTask, now: int) -> Rank:
    return -score(task, now), task.since, task.id
