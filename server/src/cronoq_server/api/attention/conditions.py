"""The rules that turn the state of pools, tasks, schedules and servers into items."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import zip_longest
from typing import Any, Final, TypeAlias

from cronoq_server._proto import admin_pb2, attention_pb2, tasks_pb2
from cronoq_server.engine import SECOND, Instant

LONG_WAIT_S: Final = 60
TENANTS_MAX: Final = 20

Item: TypeAlias = attention_pb2.AttentionItem


class Condition(StrEnum):
    """What can be wrong, in the order of a response."""

    SHARD_UNAVAILABLE = "shard_unavailable"
    MEMORY_FULL = "memory_full"
    SEQUENCE_HELD = "sequence_held"
    TASKS_FAILED = "tasks_failed"
    TASKS_RETRYING = "tasks_retrying"
    POOL_PAUSED = "pool_paused"
    WEBHOOK_DOWN = "webhook_down"
    POOL_WITHOUT_WORKERS = "pool_without_workers"
    NO_SUITABLE_WORKER = "no_suitable_worker"
    POOL_BEHIND = "pool_behind"
    WORKER_LOST = "worker_lost"
    WORKER_UNRESPONSIVE = "worker_unresponsive"
    HANDLERS_HUNG = "handlers_hung"
    RESOURCE_MISSING = "resource_missing"
    RESOURCE_USED_UP = "resource_used_up"
    SCHEDULE_QUARANTINED = "schedule_quarantined"
    SCHEDULE_PAUSED = "schedule_paused"
    SCHEDULE_SKIPPED = "schedule_skipped"
    SCHEDULE_UNDECLARED = "schedule_undeclared"
    STORE_LOSS = "store_loss"
    LEADER_CHANGED = "leader_changed"
    STANDBY_BLOCKED = "standby_blocked"
    RELOAD_REFUSED = "reload_refused"
    SETTINGS_DIFFER = "settings_differ"
    RESTART_REQUIRED = "restart_required"
    OUTBOX_BLOCKED = "outbox_blocked"


def _critical(condition: Condition, title: str, detail: str = "", **facts: Any) -> Item:
    return Item(condition=condition, severity="critical", title=title, detail=detail, **facts)


def _warning(condition: Condition, title: str, detail: str = "", **facts: Any) -> Item:
    return Item(condition=condition, severity="warning", title=title, detail=detail, **facts)


def counted(count: int, noun: str) -> str:
    """A number with its noun, such as `2 tasks`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def rounded(seconds: float) -> str:
    """A duration in the largest unit of which it has at least two."""
    for unit_s, unit in ((86_400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{max(1.0, seconds):.0f} s"


def _ago(at: Instant, now: Instant) -> str:
    return f"{rounded((now - at) / SECOND)} ago"


def _lacking(reasons: Sequence[str]) -> str:
    return f"Waiting for: {'; '.join(reasons)}." if reasons else ""


def of_missing_shard(name: str) -> Item:
    """A shard that could not be asked."""
    detail = "Its pools were not checked."
    return _critical(Condition.SHARD_UNAVAILABLE, f"Shard {name} is unavailable", detail, name=name)


def of_barred_shard(name: str) -> Item:
    """A shard that may be well, but that the caller's credential cannot be forwarded to."""
    detail = "Your credential cannot be forwarded to it. Ask its endpoint, or use a token over TLS."
    return _warning(Condition.SHARD_UNAVAILABLE, f"Shard {name} was not checked", detail, name=name)


def of_memory(shortage: admin_pb2.MemoryShortage) -> Item:
    """One title for full and nearly full, so that a leader that hovers there has one alert."""
    title = f"{f'Shard {shortage.shard}' if shortage.shard else 'The server'} is short of memory"
    detail = f"{shortage.message} Add workers, cancel tasks, or give it more memory."
    return _critical(Condition.MEMORY_FULL, title, detail, name=shortage.shard)


def of_hold(hold: admin_pb2.HeldSequence, now: Instant) -> Item:
    """A sequence that a failed task holds."""
    tenant = f", for tenant {hold.tenant}" if hold.tenant else ""
    return _critical(
        Condition.SEQUENCE_HELD,
        f"Sequence {hold.sequence} is held",
        f"Task {hold.task_id} ended without success {_ago(hold.since_unix_ns, now)}, "
        f"in pool {hold.pool}{tenant}.",
        count=hold.waiting,
        pool=hold.pool,
        name=hold.sequence,
        tenant=hold.tenant,
        task_id=hold.task_id,
        since_unix_ns=hold.since_unix_ns,
    )


def of_failures(
    group: tasks_pb2.FailureGroup,
    varied: set[tuple[str, str]],
    now: Instant,
    pool: str,
    *,
    is_retrying: bool,
    is_partial: bool,
) -> Item:
    """Tasks that have failed, or wait for another attempt, for one cause."""
    similar = " and similar" if (group.kind, group.signature) in varied else ""
    title = f"{group.kind}: {group.example}{similar}"
    # Only ended tasks are read newest first, so a partial count of retries may miss the last.
    which = "one of them" if is_partial and is_retrying else "the last"
    detail = (
        f"{'At least ' if is_partial else ''}{counted(group.count, 'task')} "
        f"{'retrying' if is_retrying else 'failed'}, {which} {_ago(group.last_unix_ns, now)}"
        f"{' (' + counted(len(group.tenants), 'tenant') + ')' if group.tenants else ''}."
    )
    make = _warning if is_retrying else _critical
    return make(
        Condition.TASKS_RETRYING if is_retrying else Condition.TASKS_FAILED,
        title,
        detail,
        count=group.count,
        partial=is_partial,
        pool=pool,
        kind=group.kind,
        since_unix_ns=group.first_unix_ns,
        last_unix_ns=group.last_unix_ns,
        signature=group.signature,
        tenants=dict(Counter(dict(group.tenants)).most_common(TENANTS_MAX)),
        tenant_count=len(group.tenants),
        without_tenant=group.count - sum(group.tenants.values()),
    )


def of_retries(pool: admin_pb2.PoolSnapshot) -> Item:
    """All retrying tasks of a pool, whatever the cause, except snoozed ones."""
    count = pool.retrying - pool.snoozed
    return _warning(
        Condition.TASKS_RETRYING,
        f"Tasks wait for another attempt in pool {pool.name}",
        f"{counted(count, 'task')} retrying.",
        count=count,
        pool=pool.name,
    )


def of_queue(
    pool: admin_pb2.PoolSnapshot,
    unserved: Iterable[admin_pb2.UnservedTasks],
    served: admin_pb2.ServedTasks | None,
    now: Instant,
) -> Iterator[Item]:
    """Why a pool's oldest ready task waits, and other tasks of it that no worker fits.

    `served` is None if no task is unserved, or if the pool is on an older shard.
    """
    unserved = list(unserved)
    like_oldest = [one for one in unserved if set(one.waiting_for) <= set(pool.waiting_for)]
    is_all_unserved = not pool.paused and sum(one.count for one in like_oldest) == pool.ready
    is_all_unserved &= served is None or not served.ready  # a group also counts unready tasks
    for group in unserved:
        if is_all_unserved and group in like_oldest:
            continue
        yield _critical(
            Condition.NO_SUITABLE_WORKER,
            f"{group.kind} cannot run in pool {pool.name}",
            _lacking(group.waiting_for),
            count=group.count,
            pool=pool.name,
            kind=group.kind,
        )
    if not pool.ready:
        return
    queue: admin_pb2.PoolSnapshot | admin_pb2.ServedTasks = pool
    if pool.paused:
        make, condition, problem = _warning, Condition.POOL_PAUSED, "is paused"
    elif not pool.capacity:
        make, condition, problem = _critical, Condition.POOL_WITHOUT_WORKERS, "has no workers"
    elif is_all_unserved:
        make, condition, problem = _critical, Condition.NO_SUITABLE_WORKER, "has no suitable worker"
    elif (served or pool).oldest_ready_s >= LONG_WAIT_S and (served or not like_oldest):
        queue = served or pool
        make, condition, problem = _warning, Condition.POOL_BEHIND, "is behind"
    else:
        return
    waited = f"The oldest task has waited {rounded(queue.oldest_ready_s)}."
    detail = f"{waited} {_lacking(queue.waiting_for)}".rstrip()
    if paused := min(pool.of_paused_kinds, queue.ready):  # they may come from two reads
        detail += f" Paused kinds account for {paused:,} of {counted(queue.ready, 'task')}."
    yield make(
        condition,
        f"Pool {pool.name} {problem}",
        detail,
        count=queue.ready,
        pool=pool.name,
        since_unix_ns=now - round(queue.oldest_ready_s * SECOND),
    )


def outranked(
    pool: admin_pb2.PoolSnapshot, *, is_down: bool, has_unserved: bool
) -> Iterator[Condition]:
    """What still holds of a stopped pool's queue, though the list names only why it stopped."""
    if pool.ready and (pool.paused or pool.of_paused_kinds >= pool.ready):
        yield Condition.WEBHOOK_DOWN  # No request can show that the endpoint has recovered.
    if not pool.ready or not (pool.paused or is_down or not pool.capacity):
        return
    if not pool.capacity:
        yield Condition.POOL_WITHOUT_WORKERS
    if has_unserved or not pool.capacity:
        yield Condition.NO_SUITABLE_WORKER
    if pool.oldest_ready_s >= LONG_WAIT_S:
        yield Condition.POOL_BEHIND


def of_outage(pool: admin_pb2.PoolSnapshot, reason: str) -> Item:
    """A pool whose webhook is down, which also explains its queue."""
    title = f"The webhook of pool {pool.name} is down"
    return _critical(Condition.WEBHOOK_DOWN, title, reason, count=pool.ready, pool=pool.name)


def of_lost_workers(pool: admin_pb2.PoolSnapshot, since: Instant, now: Instant) -> Iterator[Item]:
    """Busy workers that were lost after `since`, and any that still hold leases."""
    holding = "The attempts go on if their worker returns, and fail when their leases expire."
    for one in pool.lost_workers:
        if one.leases or (one.attempts and one.lost_unix_ns >= since):
            ran = f"It ran {counted(one.attempts, 'attempt')} {_ago(one.lost_unix_ns, now)}"
            yield (_critical if one.leases else _warning)(
                Condition.WORKER_LOST,
                f"Pool {pool.name} has lost {f'worker {one.name}' if one.name else 'a worker'}",
                f"{ran}. {holding}" if one.leases else f"{ran}, and has not returned.",
                count=one.leases,
                pool=pool.name,
                name=one.name,
                since_unix_ns=one.lost_unix_ns,
            )
    # An older shard names none, and a new leader does not know when its predecessor lost them.
    unnamed = pool.workers_disconnected - sum(one.leases > 0 for one in pool.lost_workers)
    if unnamed > 0:
        title = f"Pool {pool.name} has lost {counted(unnamed, 'busy worker')}"
        yield _critical(Condition.WORKER_LOST, title, holding, pool=pool.name)


def of_workers(
    workers: Sequence[admin_pb2.WorkerInfo], pools: Iterable[admin_pb2.PoolSnapshot]
) -> Iterator[Item]:
    """The items of all workers, whose hung handlers may together fill a pool's `max`."""
    hung: Counter[str] = Counter()
    for worker in workers:
        hung[worker.pool] += worker.hung
    blocked = {pool.name for pool in pools if hung[pool.name] >= pool.capacity}
    for worker in workers:
        yield from _of_worker(worker, is_pool_blocked=worker.pool in blocked)


def _of_worker(worker: admin_pb2.WorkerInfo, *, is_pool_blocked: bool) -> Iterator[Item]:
    """A connected worker whose heartbeat is overdue, or whose aborted handlers do not return."""
    if worker.hung:
        yield (_critical if is_pool_blocked or worker.hung >= worker.slots else _warning)(
            Condition.HANDLERS_HUNG,
            f"Worker {worker.name or worker.id} has {counted(worker.hung, 'hung handler')}",
            f"Handlers that timed out or were cancelled keep {counted(worker.hung, 'slot')} of "
            f"pool {worker.pool} until they return or the worker restarts. They also keep their "
            "permits, unless the worker was silent for a lease TTL.",
            count=worker.hung,
            pool=worker.pool,
            name=worker.name,
        )
    if worker.unresponsive and not worker.outage:
        busy = (
            f"It holds {counted(worker.busy, 'slot')} of pool {worker.pool}, and its heartbeat is "
            "overdue. Its attempts fail when their leases expire."
        )
        idle = f"It is idle in pool {worker.pool}, and its heartbeat is overdue."
        yield (_critical if worker.busy else _warning)(
            Condition.WORKER_UNRESPONSIVE,
            f"Worker {worker.name or worker.id} does not respond",
            busy if worker.busy else idle,
            count=worker.busy,
            pool=worker.pool,
            name=worker.name,
        )


def of_resources(
    resources: Iterable[admin_pb2.Resource],
    pool: str = "",
    workers: Iterable[admin_pb2.WorkerInfo] = (),
) -> Iterator[Item]:
    """Limits that tasks wait for, in one pool or in any."""
    with_hung = {worker.pool for worker in workers if worker.hung}
    for one in resources:
        waiting = one.lacking.get(pool, 0) if pool else one.waiting
        is_sum = one.per_value and (one.values or ":" not in one.name)
        if not waiting or is_sum:
            continue
        if one.kind == "semaphore" and not (one.permits or one.overridden):  # no valid setting
            title = f"Resource {one.name} is not in the configuration"
            detail = "Its tasks cannot start. Configure or declare it again, or cancel them."
            yield _critical(Condition.RESOURCE_MISSING, title, detail, count=waiting, name=one.name)
            continue
        if one.kind == "semaphore":
            is_used_up = one.held >= one.permits
            is_unused, size = not one.held, counted(one.permits, "permit")
            detail = f"{one.held} of {one.permits} permits are held."
            if one.held and not with_hung.isdisjoint(one.lacking):
                detail += " Hung handlers may hold them."
        else:
            is_used_up, detail = one.tokens < 1, f"It allows {one.rate:g} tokens a second."
            is_unused, size = one.tokens >= one.burst, counted(one.burst, "token")
        if is_unused and one.lacking:  # waiting cannot help these tasks
            title = f"Resource {one.name} is too small"
            detail = f"It holds at most {size}. Resize it, or cancel the tasks that need more."
            yield _warning(Condition.RESOURCE_USED_UP, title, detail, count=waiting, name=one.name)
        elif is_used_up or one.lacking:  # an older shard does not report the latter
            if not is_used_up:
                detail += " Tasks need more than is left."
            title = f"Resource {one.name} is used up"
            yield _warning(Condition.RESOURCE_USED_UP, title, detail, count=waiting, name=one.name)


def of_schedule(one: admin_pb2.RecurringInfo, since: Instant, now: Instant) -> Iterator[Item]:
    """A schedule that should have run, has left the code, or skipped a run after `since`."""
    facts = {"name": one.name, "pool": one.pool}
    if one.quarantined:
        title, detail = f"Schedule {one.name} is quarantined", f"Reason: {one.skip_reason}."
        yield _critical(Condition.SCHEDULE_QUARANTINED, title, detail, **facts)
    else:
        if one.paused and one.HasField("next_unix_ns") and one.next_unix_ns < now:
            at = one.next_unix_ns
            title, detail = f"Schedule {one.name} is paused", f"It was due {_ago(at, now)}."
            yield _warning(Condition.SCHEDULE_PAUSED, title, detail, since_unix_ns=at, **facts)
        yield from _of_skips(one, since, now)
    if one.undeclared:
        title = f"Schedule {one.name} is no longer declared"
        detail = "It still fires. Remove it, or put it with a client to keep it."
        yield _warning(Condition.SCHEDULE_UNDECLARED, title, detail, **facts)


def _of_skips(one: admin_pb2.RecurringInfo, since: Instant, now: Instant) -> Iterator[Item]:
    """A recorded skip outlasts a pause, with which its repair begins; being overdue does not."""
    title, facts = f"Schedule {one.name} did not run", {"name": one.name, "pool": one.pool}
    is_running = one.HasField("next_unix_ns") and not one.paused
    if is_running and now - one.next_unix_ns >= LONG_WAIT_S * SECOND:
        at = one.next_unix_ns
        detail = f"It was due {_ago(at, now)}. Schedules wait while the server's memory is full."
        if one.skipped_unix_ns == at:
            detail = f"It was due {_ago(at, now)}: {one.skip_reason}."
        yield _warning(Condition.SCHEDULE_SKIPPED, title, detail, since_unix_ns=at, **facts)
    elif one.chain_broken:
        yield _of_broken_chain(one)
    elif one.HasField("skipped_unix_ns") and one.skipped_unix_ns >= since:
        at = one.skipped_unix_ns
        detail = f"Skipped {_ago(at, now)}: {one.skip_reason}."
        yield _warning(Condition.SCHEDULE_SKIPPED, title, detail, since_unix_ns=at, **facts)


def _of_broken_chain(one: admin_pb2.RecurringInfo) -> Item:
    title = f"Schedule {one.name} has stopped"
    detail = f"Further occurrences are skipped: {one.skip_reason}."
    facts = {"name": one.name, "pool": one.pool, "since_unix_ns": one.skipped_unix_ns}
    return _warning(Condition.SCHEDULE_SKIPPED, title, detail, **facts)


def of_takeover(at: Instant, now: Instant) -> Item:
    """This server has taken over from an earlier leader."""
    title, detail = "The leader changed or restarted", f"This server took over {_ago(at, now)}."
    return _warning(Condition.LEADER_CHANGED, title, detail, since_unix_ns=at)


def of_servers(servers: Sequence[admin_pb2.ServerInfo]) -> Iterator[Item]:
    """Lost commits, and whatever would spoil the next failover or restart."""
    covered = {one.shard for one in servers if not (one.leader or one.blocker)}
    for one in servers:
        for loss, at in zip_longest(one.store_losses, one.store_losses_unix_ns):
            shard = f" of shard {one.shard}" if one.shard else ""
            title = f"The database{shard} may lack acknowledged work"
            yield _critical(Condition.STORE_LOSS, title, loss, name=one.shard, since_unix_ns=at)
        problems: list[tuple[Condition, str, str]] = []
        if one.blocker and one.shard not in covered:
            problems.append((Condition.STANDBY_BLOCKED, "cannot take over", one.blocker))
        if one.reload_failed:
            advice = "A restart may fail too. See reload_refused in its log."
            problems.append((Condition.RELOAD_REFUSED, "refused its changed configuration", advice))
        if one.differing and not one.blocker:
            paths = ", ".join(one.differing)
            problems.append(
                (Condition.SETTINGS_DIFFER, "has other settings than its leader", paths)
            )
        if one.restart_required and not one.blocker:
            paths = ", ".join(one.restart_required)
            problems.append((Condition.RESTART_REQUIRED, "needs a restart", paths))
        for condition, problem, detail in problems:
            yield _warning(condition, f"{one.name} {problem}", detail, name=one.name)


def of_outbox(one: admin_pb2.OutboxInfo) -> Iterator[Item]:
    """An outbox whose rows do not become tasks."""
    problems: list[str] = []
    is_behind = one.oldest_s >= LONG_WAIT_S
    if is_behind:
        rows = counted(one.waiting, "row")
        cause = f": {one.wait_reason}" if one.wait_reason else ""
        problems.append(f"{rows} waiting, the oldest for {rounded(one.oldest_s)}{cause}.")
    if one.refused:
        which = "; the newest" if one.refused > 1 else ""
        cause = f"{which}: {one.refused_rows[0].message}" if one.refused_rows else ""
        problems.append(f"{counted(one.refused, 'row')} refused (see `cronoq outbox`){cause}")
    if one.error:
        problems = [f"It cannot be read (see `cronoq outbox`): {one.error}"]
    if detail := " ".join(problems):
        title = f"Outbox {one.name} holds tasks back"
        count = one.refused + (one.waiting if is_behind or one.error else 0)
        yield _critical(Condition.OUTBOX_BLOCKED, title, detail, count=count, name=one.name)
