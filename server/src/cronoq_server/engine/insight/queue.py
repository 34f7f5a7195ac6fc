"""Estimates where a ready task stands in its queue and when it starts, from a bounded sample."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.effects import QueuePosition
from cronoq_server.engine.insight.silent import SilentWorkers
from cronoq_server.engine.model import SECOND, Duration, Instant, Status
from cronoq_server.engine.placement import Resource, WaitingTask
from cronoq_server.engine.placement.fifo_queue import queue_order
from cronoq_server.engine.placement.placement import SLOTS_HELD
from cronoq_server.engine.placement.task_queue import TaskQueue
from cronoq_server.engine.placement.waiting import BACK, URGENT

SAMPLE = 2000
SAMPLED_QUEUES = 50
_GOLDEN_RATIO = 1.618033988749895
ATTEMPTS_MAX = 10_000


def position(state: State, task: Task, mono: Instant) -> QueuePosition | None:
    """Of a ready task. Later arrivals, ageing and deadlines are not foreseen."""
    if task.status != Status.READY or not state.placement.is_queued(task):
        return None
    queues = state.placement.queues_of(task.spec.pool)
    own_queue = queues[task.priority].queue_of(task)
    connected = state.placement.connected_profiles(task.spec.pool)
    paused = state.placement.paused_kinds(task.spec.pool) - {task.spec.kind}

    def competes(other: WaitingTask) -> bool:
        return other.demand.kind not in paused and _competes(connected, task, other)

    ahead = _ahead(state, task, own_queue, competes)
    elsewhere = _ahead_elsewhere(state, task, own_queue, ahead)
    start_in = _start_in(state, task, own_queue, ahead, elsewhere, mono)
    return QueuePosition(mono - task.since, ahead + elsewhere, start_in)


def _ahead(
    state: State, task: Task, own_queue: TaskQueue, competes: Callable[[WaitingTask], bool]
) -> int:
    """About how many competing tasks rank before a task."""
    queues = state.placement.queues_of(task.spec.pool)
    before, _ = _sum_before(own_queue, task, competes)
    # With fair shares, each other tenant gets about one start for each of this tenant's.
    others = [queue for queue in queues[task.priority].task_queues() if queue is not own_queue]
    higher = [queue for each in queues[1 : task.priority] for queue in each.task_queues()]
    ahead = before + sum(weight * min(count, before) for count, weight in _counts(others, competes))
    return ahead + sum(weight * count for count, weight in _counts(higher, competes))


def _ahead_elsewhere(state: State, task: Task, own_queue: TaskQueue, ahead: int) -> int:
    """How many tasks of other workers take the pool's `max` first, besides those `ahead`."""
    name = task.spec.pool
    limit = state.capacity.pools[name].settings.max
    connected = state.placement.connected_profiles(name)
    fits = task.demand.fits & connected
    if limit is None or fits in (0, connected):
        return 0
    by_workers: dict[int, WaitingTask] = {}

    def is_runnable(other: WaitingTask) -> bool:
        if not other.demand.fits & connected or _has_own_limit(other, task):
            return False
        by_workers[other.demand.fits] = other
        return True

    count = _ahead(state, task, own_queue, is_runnable) - ahead
    demands = [other.demand for workers, other in by_workers.items() if not workers & fits]
    my_slots = their_slots = 0
    for session in state.workers.sessions.values():
        if session.pool != name or not session.connected:
            continue
        if state.placement.session_fits(session.number, task.demand):
            my_slots += session.granted
        elif any(state.placement.session_fits(session.number, one) for one in demands):
            their_slots += session.granted
    if my_slots + their_slots <= limit:
        return 0
    if their_slots < limit:  # the task passes them through the slots that they cannot use
        return min(count, ahead * their_slots // (limit - their_slots))
    return count


def _competes(connected: int, task: WaitingTask, other: WaitingTask) -> bool:
    """Whether another task wants the same workers, and is not held by a limit of its own."""
    mine, theirs = task.demand, other.demand
    if mine is theirs:
        return True
    fits = mine.fits & connected
    # While nothing can run the task, as during a pause, its workers are unknown.
    shares_workers = (
        bool(fits & theirs.fits) if fits else _are_compatible(mine.labels | theirs.labels)
    )
    return shares_workers and not _has_own_limit(other, task)


def _are_compatible(labels: frozenset[str]) -> bool:
    """Whether one worker could have all of these labels."""
    return len({label.partition("=")[0] for label in labels}) == len(labels)


def _has_own_limit(other: WaitingTask, task: WaitingTask) -> bool:
    """Whether another task is held by a resource that the task does not need."""
    return any(account.closed and not _needs(account, task) for account, _ in other.demand.needs)


def _needs(account: Resource, task: WaitingTask) -> bool:
    return any(needed is account for needed, _ in task.demand.needs)


def _amount(account: Resource, task: WaitingTask) -> int:
    for needed, amount in task.demand.needs:
        if needed is account:
            return amount
    return 0


def _sum_before(
    queue: TaskQueue, task: Task, value: Callable[[WaitingTask], int]
) -> tuple[int, int]:
    end, place = task.queue_position - queue.base, queue_order(task)
    if task.queue_position == URGENT:
        return 0, 0
    if task.queue_position == BACK:
        end = queue.head
        for at in range(queue.head, len(queue.tasks), (len(queue.tasks) - end) // SAMPLE + 1):
            if (other := queue.tasks[at]) is not None and queue_order(other) < place:
                end = at + 1
    return _sum(queue, end, bisect_left(queue.back, place), value, SAMPLE)


def _sum(
    queue: TaskQueue, end: int, requeued: int, value: Callable[[WaitingTask], int], size: int
) -> tuple[int, int]:
    """Estimates from a sample how many tasks have a nonzero value, and its sum.

    They are the tasks before the index `end`, and the first `requeued` of the queue's `back`.
    """
    length = max(0, end - queue.head) + requeued
    if not length:
        return 0, 0
    stride = length // size + 1
    sample = [queue.tasks[at] for at in _spread(queue.head, min(end, len(queue.tasks)), stride)]
    sample += [other for _, _, other in queue.back[:requeued:stride]]
    hits = [hit for other in sample if other is not None and (hit := value(other))]
    return len(hits) * length // len(sample), sum(hits) * length // len(sample)


def _spread(start: int, end: int, stride: int) -> Iterator[int]:
    """One index in each stride. Its place varies, or tenants that submit in turn would skew it."""
    for count, at in enumerate(range(start, end, stride)):
        yield at + int(count * _GOLDEN_RATIO % 1 * min(stride, end - at))


def _sample_queues(queues: list[TaskQueue]) -> list[tuple[TaskQueue, int]]:
    """The longest queues and a sample of the rest, each with the number that it stands for."""
    queues = sorted(queues, key=len, reverse=True)
    half = SAMPLED_QUEUES // 2
    step = len(queues) // half + 1
    groups = [queues[at : at + step] for at in range(half, len(queues), step)]
    rest = [(group[len(group) // 2], len(group)) for group in groups]
    return [(queue, 1) for queue in queues[:half]] + rest


def _counts(
    queues: list[TaskQueue], matches: Callable[[WaitingTask], bool]
) -> Iterator[tuple[int, int]]:
    """For a sample of queues, about how many tasks match, and how many queues each stands for."""
    sample = _sample_queues(queues)
    for queue, weight in sample:
        size = SAMPLE // len(sample)
        count, _ = _sum(queue, len(queue.tasks), len(queue.back), matches, size)
        if urgent := queue.urgent_tasks():
            some = urgent[:: len(urgent) // size + 1]
            count += sum(map(matches, some)) * len(urgent) // len(some)
        yield count, weight


def _rivals(state: State, task: Task, own_queue: TaskQueue, account: Resource) -> tuple[int, int]:
    """How many tasks take an account first, and how much of it.

    They are those ahead in the task's queue, as many of each other tenant, and higher classes.
    """
    connected = state.placement.connected_profiles(task.spec.pool)

    def rival_amount(other: WaitingTask) -> int:
        amount = _amount(account, other)
        return amount if amount and _competes(connected, task, other) else 0

    def runnable_amount(other: WaitingTask) -> int:
        return _amount(account, other) if other.demand.fits & connected else 0

    classes = state.placement.queues_of(task.spec.pool)
    turns, total = _sum_before(own_queue, task, runnable_amount)
    rivals = turns
    for priority in range(1, task.priority + 1):
        queues = [queue for queue in classes[priority].task_queues() if queue is not own_queue]
        sample = _sample_queues(queues)
        for queue, weight in sample:
            count, amount = _sum(
                queue, len(queue.tasks), len(queue.back), rival_amount, SAMPLE // len(sample)
            )
            if priority == task.priority and count > turns:
                count, amount = turns, amount * turns // count
            rivals += weight * count
            total += weight * amount
    return rivals, total


def _start_in(
    state: State, task: Task, queue: TaskQueue, ahead: int, elsewhere: int, mono: Instant
) -> Duration | None:
    """The longest of the waits for a slot and for each resource."""
    spec = task.spec
    pool = state.capacity.pools[spec.pool]
    sessions = [
        session
        for session in state.workers.sessions.values()
        if session.connected
        and not session.unresponsive
        and session.pool == spec.pool
        and state.placement.session_fits(session.number, task.demand)
    ]
    # An aborted handler that still runs may never end, so its slot and permits promise nothing.
    slots = sum(max(0, session.granted - len(session.stuck)) for session in sessions)
    if is_full := state.placement.is_full(spec.pool):  # any worker's attempt may make room
        sessions = [one for one in state.workers.sessions.values() if one.pool == spec.pool]
    pool_slots = slots
    if pool.settings.max is not None:
        stuck = sum(held is not None for one in sessions for held in one.stuck.values())
        pool_slots = max(0, pool.settings.max - stuck)
        slots = min(slots, pool_slots)
    if pool.paused or not slots or pool.mean is None or not task.demand.is_possible:
        return None
    if (spec.pool, spec.kind) in state.capacity.paused_kinds:
        return None
    if SLOTS_HELD in state.placement.waiting_for(task):
        return None  # the next fixed start may take each slot that comes free
    # Handlers that hang are in no mean yet: a full pool is at best as fast as its newest attempt.
    newest = (next(reversed(one.leases.values())).began for one in sessions if one.leases)
    has_free_slot = not is_full and any(one.free for one in sessions)
    stalled = 0 if has_free_slot else mono - max(newest, default=mono)
    per_start = max(pool.mean, stalled) / slots
    # Other workers' tasks drain through all of the pool's slots, not only the task's.
    ahead = max(ahead, (ahead + elsewhere) * slots // pool_slots)
    longest = round((ahead + 1) * per_start)
    for account, amount in task.demand.needs:
        rivals, taken = _rivals(state, task, queue, account)
        lacking = taken + amount - account.available
        # A limit that is not reached yet begins to bind once its first task gets a slot.
        is_bound = account.available < amount or pool.settings.fair_share
        begins = 0 if is_bound else round(max(0, ahead - rivals) * per_start)
        if not account.is_bucket:
            mean = pool.means.get(spec.kind, pool.mean)
            permits = account.capacity
            if account.available < amount:
                mean = max(mean, _held_for(state, account, mono))
                permits -= _stuck_permits(state, account)
            if permits < amount:
                return None
            supply, period = permits, mean
        elif account.rate:
            supply, period = account.rate, SECOND
        else:
            continue
        wait = lacking * period // supply
        throttled, per_s = _throttled(state, task, queue, account)
        # The task passes throttled rivals with the supply that they cannot use.
        if (spare := supply - per_s * period / SECOND) > 0 and throttled:
            wait = min(wait, round((lacking - throttled) * period / spare))
        longest = max(longest, begins + wait)
    return longest


def _throttled(state: State, task: Task, queue: TaskQueue, account: Resource) -> tuple[int, float]:
    """How much of an account is wanted by tasks ahead that wait at another limit.

    Also returns how much of it those limits let them take per second.
    """
    pool = state.capacity.pools[task.spec.pool]
    connected = state.placement.connected_profiles(task.spec.pool)
    flows: dict[Resource, float] = {}

    def throttled_amount(other: WaitingTask) -> int:
        amount = _amount(account, other)
        if not amount or not other.demand.fits & connected or not _has_own_limit(other, task):
            return 0
        mean = pool.means.get(other.demand.kind, pool.mean) or 1
        starts_per_s = {
            limit: (limit.rate if limit.is_bucket else limit.capacity * SECOND / mean) / needed
            for limit, needed in other.demand.needs
            if limit.closed and not _needs(limit, task)
        }
        slowest = min(starts_per_s, key=starts_per_s.__getitem__)
        flows[slowest] = starts_per_s[slowest] * amount
        return amount

    _, total = _sum_before(queue, task, throttled_amount)
    return total, sum(flows.values())


def _held_for(state: State, account: Resource, mono: Instant) -> Duration:
    """The age of the newest attempt with a permit; 0 if too many run to tell."""
    attempts = (
        one for session in state.workers.sessions.values() for one in session.leases.values()
    )
    began = [one.began for one in islice(attempts, ATTEMPTS_MAX) if _needs(account, one.task)]
    return mono - max(began) if began and next(attempts, None) is None else 0


def _stuck_permits(state: State, account: Resource) -> int:
    """The permits of aborted handlers that still run."""
    stuck = (held for one in state.workers.sessions.values() for held in one.stuck.values() if held)
    return sum(amount for held in stuck for needed, amount in held.needs if needed is account)


def lack_of_slots(state: State, task: Task, silent: SilentWorkers) -> tuple[str, ...]:
    """Why a full pool has no slot for a task: silent workers, or other tenants, never named."""
    name = task.spec.pool
    pool = state.capacity.pools[name]
    running = pool.counts[Status.RUNNING]
    if running - pool.ahead < pool.usable(pool.granted - silent.slots + silent.attempts):
        return ()
    if silent.workers:
        some = "a worker does" if silent.workers == 1 else f"{silent.workers} workers do"
        return (f"pool {name}: {some} not respond",)
    if not pool.granted:  # the running attempts will free no slot for any tenant
        return ()
    if not task.demand.fits & state.placement.connected_profiles(name):
        return ()
    if not task.spec.tenant or 2 * pool.tenants.usage[task.spec.tenant].running >= running:
        return ()
    if pool.settings.fair_share:
        return ("its tenant's turn: other tenants hold the slots",)
    return (f"other tenants hold the slots, and pool {name} has no fair_share",)


def ready_ids(state: State, pool: str) -> Iterator[int]:
    """The tasks in a pool's queues, in no order."""
    for by_class in state.placement.queues_of(pool):
        for queue in by_class.task_queues():
            yield from (task.id for task in queue.tasks[queue.head :] if task is not None)
            yield from (task_id for _, task_id, _ in queue.back)
            yield from (task.id for task in queue.urgent_tasks())
