"""The facade of placement: assigns waiting tasks to free slots.

The engine asks for a task's demand once, pushes the task when it becomes ready, says which slots
are free, and calls `run` in each step. Placement takes resources and slots for what `run` returns;
the engine says when an attempt has `finished`.

Rules a change must keep:

- All instants are of the monotonic clock.
- No linear term in the number of waiting tasks, sets are never iterated, all numbers are integers.
- Tasks refer to demands, and nothing that demands refer to leads back to a task: tasks are not
  tracked by the garbage collector, and a cycle through one would keep a dead engine alive.

This module does not know attempts, leases, statuses or messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set

from cronoq_server.engine.placement.ahead import best_tasks
from cronoq_server.engine.placement.dispatcher import Dispatcher
from cronoq_server.engine.placement.fifo_queue import queue_order
from cronoq_server.engine.placement.gates import HOLDER, NOBODY, Demand
from cronoq_server.engine.placement.pool_queues import PoolQueues, PoolRules, Queue, is_waiting
from cronoq_server.engine.placement.resources import NANO, Resource, Resources
from cronoq_server.engine.placement.urgency import deadline_window
from cronoq_server.engine.placement.waiting import OUT, STARTED, URGENT, WaitingTask
from cronoq_server.engine.placement.window_timers import WindowTimers
from cronoq_server.engine.placement.worker_index import HELD_BIT, SessionSlots

NO_FREE_SLOT = "no free slot"
SLOTS_HELD = "the free slots are held for fixed starts"
REFILL_DEMANDS_MAX = 2_000


class Placement:
    """The waiting tasks, the free slots, and who gets what."""

    def __init__(self, pools: Sequence[PoolRules], resources: Resources) -> None:
        self.resources = resources
        self._pools: list[PoolQueues] = []
        self._by_name: dict[str, PoolQueues] = {}
        self._sessions: dict[int, SessionSlots] = {}
        self._window_timers = WindowTimers()
        self._dispatcher = Dispatcher(self._pools, resources, self._window_timers)
        self._now = 0
        for rules in pools:
            self.add_pool(rules)

    def add_pool(self, rules: PoolRules) -> None:
        """Adds a pool."""
        assert rules.name not in self._by_name, rules.name
        pool = PoolQueues(len(self._pools), rules, self.resources)
        self._pools.append(pool)
        self._by_name[rules.name] = pool

    def set_rules(self, rules: PoolRules) -> None:
        """Replaces the rules of a pool in which nothing is queued; demands must be made anew."""
        self._by_name[rules.name].set_rules(rules)

    def set_paused(self, pool_name: str, paused: bool) -> None:
        """Pauses or resumes a pool; what waits keeps its place."""
        pool = self._by_name[pool_name]
        pool.paused = paused
        self._dispatcher.touch(pool)

    def set_kind_paused(self, pool_name: str, kind: str, paused: bool) -> None:
        """Pauses or resumes a kind; its tasks keep their places, and claim and hold nothing."""
        pool = self._by_name[pool_name]
        lost = pool.holds.suspend(kind) if paused else []
        pool.gates.set_paused(kind, paused)
        if pool.gates.must_remask:
            pool.remask()
            self._dispatcher.touch(pool)
            self._serve_holds(pool, lost)

    def resize(
        self,
        name: str,
        now: int,
        *,
        permits: int | None = None,
        rate: int | None = None,
        burst: int | None = None,
    ) -> bool:
        """Changes the size of a configured resource, see `Resources.resize`.

        Tasks that ask for more than it can hold now wait without blocking others.

        Returns:
            False if there is no such resource.
        """
        found = self.resources.resize(name, now, permits=permits, rate=rate, burst=burst)
        for pool in self._pools:
            pool.gates.check_sizes()
            if pool.gates.must_remask:
                pool.remask()
                self._dispatcher.touch(pool)
                self._serve_holds(pool, [])
        return found

    # Demands

    def demand(
        self,
        pool_name: str,
        labels: tuple[str, ...] = (),
        kind: str = "",
        resources: tuple[tuple[str, int], ...] = (),
        tenant: str = "",
    ) -> Demand:
        """Returns what a task asks for, shared with all tasks that ask for the same.

        Each call must be given back with `release` when the task has ended.

        Raises:
            KeyError: No such pool, or a resource that is not configured.
        """
        pool = self._by_name[pool_name]
        return pool.gates.find(
            (labels, kind, resources, tenant if pool.fair_queues else "", NOBODY)
        )

    def release(self, *demands: Demand) -> None:
        """Releases what `demand` returned."""
        for demand in demands:
            if demand.refs > 1:
                demand.refs -= 1
            else:
                self._pools[demand.pool].gates.release(demand)

    def trim_unused_demands(self) -> None:
        """Keeps few demands for reuse, because memory is short."""
        for pool in self._pools:
            pool.gates.trim()

    def drop_unused_demands(self) -> None:
        """Drops the demands that are kept for reuse, so that they refer to no account."""
        for pool in self._pools:
            pool.gates.purge()

    # Sessions

    def session_joined(
        self,
        session: int,
        pool_name: str,
        labels: Iterable[str] = (),
        kinds: Iterable[str] = (),
        free: int = 0,
    ) -> None:
        """Adds a worker session; no kinds means any kind."""
        assert session >= 0 and session not in self._sessions, session
        pool = self._by_name[pool_name]
        profile, is_new = pool.workers.profile(labels, kinds)
        self._sessions[session] = pool.workers.add_session(session, pool.index, profile)
        if is_new:
            pool.gates.admit_profile(profile)
            if pool.gates.must_remask:
                pool.remask()
        self.slots(session, free)

    def session_left(self, session: int) -> None:
        """Removes a session; what it ran is the engine's business."""
        self.slots(session, 0)
        removed = self._sessions.pop(session)
        pool = self._pools[removed.pool]
        pool.workers.forget(removed)
        if pool.workers.is_sparse:
            pool.gates.refit()
            pool.remask()

    def slots(self, session: int, free: int) -> None:
        """Sets how many slots of a session are free now, held ones included."""
        found = self._sessions[session]
        pool = self._pools[found.pool]
        if free > found.free + found.held:
            self._dispatcher.touch(pool)
        lost = pool.holds.lose(found, free) if found.held > free else []
        if pool.workers.set_free(found, free - found.held):
            pool.gates.refresh()
        if pool.holds.by_task:
            self._serve_holds(pool, lost)

    def set_taken(self, pool_name: str, session: int, slots: int) -> None:
        """Sets how many slots of its pool's `max` a session takes; `run` adds those that it fills.

        The session need not be connected. Slots that are held for fixed starts are not included.
        """
        pool = self._by_name[pool_name]
        if change := slots - pool.taken_by.get(session, 0):
            pool.add_taken(session, change)
            room = pool.room or 0
            self._serve_holds(pool, pool.holds.suspend_newest(-room) if room < 0 else [])

    def is_full(self, pool_name: str) -> bool:
        """Returns whether a pool is at its `max`."""
        return self._by_name[pool_name].gates.is_full

    # Tasks

    def push(
        self,
        task: WaitingTask,
        now: int,
        latest_start: int | None = None,
        expected_ns: int = 0,
    ) -> None:
        """Enqueues a task that became ready at `task.since`.

        Args:
            task: The task; it must not be queued.
            now: The instant of this step, ns.
            latest_start: Instant, ns, by which it should start; None without a deadline.
            expected_ns: Expected duration, ns; fixed from here on.
        """
        pool = self._pools[task.demand.pool]
        task.expected = expected_ns
        if (
            pool.holds.by_task
            and task.queued_as is None
            and pool.holds.session_for(task) is not None
        ):
            task.queued_as = pool.gates.variant(task.demand, HOLDER)
        if latest_start is None:
            pool.enter((task,))
        else:
            window = task.deadline_window = deadline_window(latest_start, expected_ns)
            is_urgent = window.opens <= now
            pool.enter((task,), is_urgent)
            if not is_urgent:
                self._window_timers.add(task, window)
        if not pool.is_dirty:
            self._dispatcher.touch(pool)

    def push_all(self, tasks: Sequence[WaitingTask], now: int) -> None:
        """`push` for tasks of one pool without deadlines, each with its `expected` set."""
        if not tasks:
            return
        pool = self._pools[tasks[0].demand.pool]
        if pool.holds.by_task:
            for task in tasks:
                self.push(task, now, None, task.expected)
        else:
            pool.enter(tasks)
            self._dispatcher.touch(pool)

    def push_back(
        self,
        task: WaitingTask,
        now: int,
        latest_start: int | None = None,
        expected_ns: int = 0,
        excluding: Sequence[int] = (),
    ) -> None:
        """Requeues a task at its old position, `task.since`.

        The sessions in `excluding`, most recent last, do not get it until `lift_exclusions`.
        """
        if excluding:
            pool = self._pools[task.demand.pool]
            task.queued_as = pool.gates.variant(task.demand, excluding)
        self.push(task, now, latest_start, expected_ns)

    def lift_exclusions(self, task: WaitingTask, excluding: Sequence[int] = ()) -> None:
        """Lifts a task's session exclusions, except for the given sessions."""
        if _effective_demand(task).excluding not in (NOBODY, HOLDER):
            pool = self._pools[task.demand.pool]
            pool.turn_to(task, excluding)
            self._dispatcher.touch(pool)

    def dequeue(self, task: WaitingTask) -> None:
        """Takes a task out of its queue, to be requeued in this step; its hold stays."""
        if is_waiting(task):
            self._dispatcher.leave(task, self._pools[task.demand.pool])

    def withdraw(self, task: WaitingTask) -> None:
        """Takes a waiting task out of its queue, for whatever reason; ends its hold."""
        pool = self._pools[task.demand.pool]
        if is_waiting(task):
            self._dispatcher.leave(task, pool)
        if pool.holds.by_task:
            self.unhold(task)

    def set_latest(
        self, task: WaitingTask, now: int, latest_start: int | None, expected_ns: int = 0
    ) -> None:
        """Changes a waiting task's deadline; its position, hold and turn are kept.

        Used after a wall clock jump, which moves the deadline on the monotonic clock.
        """
        if not is_waiting(task):
            return
        pool = self._pools[task.demand.pool]
        was_shut = task.deadline_window is not None and task.queue_position != URGENT
        window = None if latest_start is None else deadline_window(latest_start, expected_ns)
        is_urgent = window is not None and window.opens <= now
        pool.replan(task, window, is_urgent)
        if was_shut:
            self._window_timers.drop()
        if window is not None and not is_urgent:
            self._window_timers.add(task, window)
        self._dispatcher.touch(pool)

    def restore_running(self, task: WaitingTask) -> None:
        """Accounts for a task that an earlier leader started; `finished` follows as usual."""
        assert task.queue_position == OUT, task.id
        task.queue_position = STARTED
        self.resources.occupy(task.demand.needs)

    def finished(self, *tasks: WaitingTask) -> None:
        """Releases what started tasks hold of their resources; their attempts have ended."""
        for task in tasks:
            assert task.queue_position == STARTED, task.id
            task.queue_position = OUT
            if task.demand.needs:
                self.resources.give(task.demand.needs)

    def settle(
        self, pool_name: str, tasks: Sequence[WaitingTask], slot_times_ns: Sequence[int]
    ) -> None:
        """Charges the tenants of ended attempts in a fair pool for the slot time that each used."""
        queues = self._by_name[pool_name].fair_queues
        for task, slot_ns in zip(tasks, slot_times_ns, strict=True):
            queues[task.priority].settle(task, slot_ns)

    def raise_estimate(self, pool_name: str, task: WaitingTask, slot_ns: int) -> None:
        """Charges the tenant of an attempt that still runs in a fair pool for this time in all."""
        self._by_name[pool_name].fair_queues[task.priority].raise_estimate(task, slot_ns)

    def refund(self, pool_name: str, task: WaitingTask) -> None:
        """Refunds the tenant of a task that was placed in a fair pool, but got no lease."""
        self._by_name[pool_name].fair_queues[task.priority].settle(task, 0, has_run=False)

    def run(self, now: int) -> list[tuple[WaitingTask, int]]:
        """Starts what can start now.

        Returns:
            Tasks and the sessions that got them, in the order of dispatch. Their resources are
            taken and their slots are no longer free.
        """
        self._now = now
        for task in self._window_timers.due(now):
            self._pools[task.demand.pool].replan(task, task.deadline_window, True)
        return self._dispatcher.run(now)

    def best_ahead(self, session: int) -> Iterator[WaitingTask]:
        """After `run`, yields the tasks that a session may get beyond its slots, best first.

        Call `take_ahead` with each before asking for the next.
        """
        return best_tasks(self._pools, self._sessions[session], self._now)

    def take_ahead(self, task: WaitingTask) -> None:
        """Starts a task from `best_ahead`: it takes its resources, but no slot."""
        self._dispatcher.start_without_slot(task, self._pools[task.demand.pool])

    def next_change(self) -> int | None:
        """Returns the instant at which time alone may let `run` start something."""
        turn, refill = self._dispatcher.next_turn(self._now), self._dispatcher.next_refill()
        if turn is None or refill is None:
            return refill if turn is None else turn
        return min(turn, refill)

    # Held slots

    def hold(self, task: WaitingTask) -> None:
        """Keeps a suitable slot for a task: a free one now, or the next one there is.

        `run` gives that slot to this task only, once it is pushed. If its session goes, the next
        suitable slot is kept. The hold ends when the task starts, is withdrawn, or by `unhold`.
        """
        pool = self._pools[task.demand.pool]
        pool.holds.add(task)
        self._serve_holds(pool, [])

    def unhold(self, task: WaitingTask) -> None:
        """Ends the hold of a task, if it has one; it stays queued like any other."""
        pool = self._pools[task.demand.pool]
        if pool.holds.drop(task):
            pool.gates.refresh()
        self._dispatcher.touch(pool)
        self._serve_holds(pool, [task])

    def held(self, pool_name: str) -> int:
        """Returns how many slots of a pool are kept for fixed starts now."""
        return self._by_name[pool_name].holds.held

    # Questions

    def held_slots(self) -> dict[int, int]:
        """Returns the session that keeps a slot for each fixed start, by task id."""
        holds = (hold for pool in self._pools for hold in pool.holds.by_task.values())
        return {hold.task.id: hold.session.number for hold in holds if hold.session is not None}

    def claims(self) -> dict[Resource, int]:
        """Returns the accounts at which a task keeps its place, and how many wait for each."""
        return {account: account.waiting for account in self._dispatcher.last_claims}

    def queues_of(self, pool_name: str) -> Sequence[Queue]:
        """Returns the queues of a pool by priority, for reading."""
        return self._by_name[pool_name].queues

    def connected_profiles(self, pool_name: str) -> int:
        """Returns a mask for a demand's `fits`, which keeps the bits of workers that have left."""
        return self._by_name[pool_name].workers.connected

    def session_fits(self, session: int, demand: Demand) -> bool:
        """Returns True if a connected session has a demand's kind, labels and protocol."""
        return self._sessions[session].profile.fits(demand.labels, demand.kind)

    def sizes(self) -> tuple[int, int, int, int]:
        """Returns the numbers of demands, of their labels, of accounts and of tenants' queues."""
        demands = sum([pool.gates.demand_count for pool in self._pools])
        labels = sum([pool.gates.label_count for pool in self._pools])
        queues = sum([queue.tenant_count for pool in self._pools for queue in pool.fair_queues])
        return demands, labels, self.resources.account_count, queues

    def is_queued(self, task: WaitingTask) -> bool:
        """Returns whether a task is queued; one that became ready in this step is not yet."""
        return is_waiting(task)

    def demands(self, pool_name: str) -> Iterable[Demand]:
        """Returns what the tasks of a pool ask for."""
        return self._by_name[pool_name].gates

    def paused_kinds(self, pool_name: str) -> Set[str]:
        """Returns the kinds that are paused in a pool."""
        return self._by_name[pool_name].gates.paused_kinds

    def serves(self, pool_name: str, kind: str) -> bool:
        """Returns whether a connected worker takes a kind, whatever its labels."""
        workers = self._by_name[pool_name].workers
        return bool(workers.fitting(frozenset(), kind) & workers.connected)

    def unserved(self, pool_name: str) -> Iterable[Demand]:
        """Returns the demands that no connected worker fits; none in a pool without workers."""
        return self._by_name[pool_name].gates.unserved()

    def why_unserved(self, demand: Demand) -> tuple[str, ...]:
        """Returns why no connected worker fits a demand that is `unserved`."""
        return tuple(_lacking_worker(self._pools[demand.pool], demand))

    def longest_waiting(self, pool_name: str, priority: int) -> WaitingTask | None:
        """Returns the task of a class that waits longest."""
        return self._by_name[pool_name].queues[priority].oldest()

    def oldest_sheddable(
        self,
        pool_name: str,
        candidates: Iterable[WaitingTask],
        find: Callable[[int], WaitingTask | None],
    ) -> WaitingTask | None:
        """Returns a pool's `PoolQueues.oldest_sheddable`."""
        return self._by_name[pool_name].oldest_sheddable(candidates, find)

    def has_free_slot(self, pool_name: str) -> bool:
        """Returns True if a worker has a free slot that the pool's `max` lets it use."""
        pool = self._by_name[pool_name]
        return pool.workers.free != HELD_BIT and (pool.room is None or pool.room > 0)

    def unstartable(self, pool_name: str) -> tuple[int, int]:
        """Returns how many waiting tasks no free slot would start, and how many are paused."""
        gates = self._by_name[pool_name].gates
        demands = gates.without_worker()
        paused = sum([each.waiting for each in demands if each.kind in gates.paused_kinds])
        return sum([each.waiting for each in demands]), paused

    def blocked_by(self, pool_name: str, held: Mapping[Resource, int]) -> int:
        """Returns how many tasks that a worker fits cannot start while these permits are held.

        0 if there are too many demands to add up in one step.
        """
        pool = self._by_name[pool_name]
        if not held or pool.gates.demand_count > REFILL_DEMANDS_MAX:
            return 0
        return sum(
            each.waiting
            for each in pool.gates
            if each.gate.fits & pool.workers.connected
            and any(one in held and one.capacity - held[one] < amount for one, amount in each.needs)
        )

    def refilled_in(self, pool_name: str, mono: int) -> int | None:
        """Returns how long buckets need to supply the waiting tasks that a worker fits.

        None if a bucket never will, or there are too many demands to add up in one step.
        """
        pool = self._by_name[pool_name]
        if all(rules.permits is not None for rules in self.resources.all_rules()):
            return 0
        if pool.gates.demand_count > REFILL_DEMANDS_MAX:
            return None
        wanted: dict[Resource, int] = {}
        for each in pool.gates:
            if each.waiting and each.fits & pool.workers.connected:
                for account, amount in each.needs:
                    if account.is_bucket:
                        wanted[account] = wanted.get(account, 0) + each.waiting * amount
        longest = 0
        for bucket, amount in wanted.items():
            gained = max(0, mono - bucket.refilled_at) * bucket.rate // NANO
            if (lacking := amount - min(bucket.capacity, bucket.available + gained)) > 0:
                if not bucket.rate:
                    return None
                longest = max(longest, lacking * NANO // bucket.rate)
        return longest

    def served(self, pool_name: str) -> tuple[int, WaitingTask | None]:
        """Returns how many waiting tasks are not `unserved`, and the one that waits longest."""
        pool = self._by_name[pool_name]
        connected, paused = pool.workers.connected, pool.gates.paused_kinds
        demands: set[Demand] = set()
        count = bits = 0
        for each in pool.gates:
            if each.excluding:  # a variant, whose tasks are counted by their own demand
                bits |= each.gate.bit
            elif each.waiting and (
                each.fits & connected or not each.is_possible or each.kind in paused
            ):
                demands.add(each)
                count += each.waiting
                bits |= each.gate.bit
        queues = (queue for one in pool.queues for queue in one.task_queues()) if count else ()
        oldest = filter(None, (queue.oldest_of(demands, bits) for queue in queues))
        return count, min(oldest, key=queue_order, default=None)

    def pauses_of(self, task: WaitingTask) -> list[str]:
        """Returns the pauses that hold a task back, in words."""
        pool = self._pools[task.demand.pool]
        pauses = [f"pool {pool.rules.name} is paused"] if pool.paused else []
        if (kind := _effective_demand(task).kind) in pool.gates.paused_kinds:
            pauses.append(f"kind {kind} is paused")
        return pauses

    def waiting_for(self, task: WaitingTask) -> tuple[str, ...]:
        """Returns human-readable reasons why a task cannot start; empty if there are none."""
        pool = self._pools[task.demand.pool]
        demand = _effective_demand(task)
        lacks = self.pauses_of(task)
        if demand.kind in pool.gates.paused_kinds:
            return tuple(lacks)
        lacks.extend(_lacking_worker(pool, demand))
        for account, amount in demand.needs:
            if amount > account.capacity:
                lacks.append(f"resource {account.name} cannot hold as much")
            elif amount > account.available:
                lacks.append(f"resource {account.name}")
            elif account.withheld:
                lacks.append(f"resource {account.name} is withheld until a bulk cancel ends")
            elif account in self._dispatcher.last_claims:
                lacks.append(f"resource {account.name} is reserved for a task ahead of it")
        return tuple(lacks)

    def _serve_holds(self, pool: PoolQueues, changed: list[WaitingTask]) -> None:
        """Assigns free slots to waiting holds, and updates queued tasks whose hold changed."""
        served = pool.holds.serve(pool.room)
        if pool.update_full():
            self._dispatcher.touch(pool)
        if served:
            pool.gates.refresh()
        for task in [*changed, *served]:
            if not is_waiting(task):
                continue
            has_slot = pool.holds.session_for(task) is not None
            if has_slot != (_effective_demand(task).excluding == HOLDER):
                pool.turn_to(task, HOLDER if has_slot else NOBODY)
                self._dispatcher.touch(pool)


def _effective_demand(task: WaitingTask) -> Demand:
    """Returns a task's effective demand, even if the task is shadowed."""
    return task.private_demand or task.queued_as or task.demand


def _lacking_worker(pool: PoolQueues, demand: Demand) -> list[str]:
    workers = pool.workers
    if not workers.members:
        return [f"pool {pool.rules.name}: no worker is connected"]
    fits = workers.fitting(demand.labels, demand.kind)
    if not fits & workers.connected:
        profiles = [profile for profile in workers if profile.members]
        lacks = [
            f"label {label}"
            for label in sorted(demand.labels)
            if not any(label in profile.labels for profile in profiles)
        ]
        if not any(profile.fits(frozenset(), demand.kind) for profile in profiles):
            lacks.append(f"kind {demand.kind}: no worker serves it")
        return lacks or ["no worker has these labels and serves this kind"]
    free = fits & workers.free
    if pool.gates.is_full and demand.excluding != HOLDER:
        if (free and pool.holds.held) or pool.holds.keep_any_of(fits):
            return [SLOTS_HELD]
        return [f"pool {pool.rules.name} is full (max {pool.rules.max})"]
    if demand.excluding == HOLDER or workers.without(free, demand.excluding):
        return []
    if free:
        return ["the workers with a free slot have just refused it"]
    if pool.holds.keep_any_of(fits):
        return [SLOTS_HELD]
    return [NO_FREE_SLOT]
