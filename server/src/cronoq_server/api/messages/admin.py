"""Wire conversion of pools, workers, resources and schedules, and validation of schedules."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nlargest
from itertools import pairwise

from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2
from cronoq_server.api.messages import validators, write
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.engine import (
    EVERY_MIN,
    SECOND,
    YEAR,
    Calendar,
    CatchUp,
    Fold,
    Gap,
    Instant,
    Overlap,
    PoolView,
    Refusal,
    ResourceView,
    ScheduleSpec,
    SnapshotView,
    Status,
    StoredSchedule,
    TaskSpec,
    WorkerView,
    parse_cron,
    read_zone,
    schedule_warnings,
)
from cronoq_server.runtime.refusals import Refused

OCCURRENCE_MARK = 40
"""Bytes that an occurrence's instant adds to its key at most."""

INTERVALS_CHECKED = 24

NANO = 1_000_000_000
RATE_MAX = 1e9

GROUPS_MAX = 100
"""Worker groups shown for a pool; a label such as `host` makes one group per worker."""

GROUP_BYTES_MAX = 32 * 1024


# Schedules


def read_schedule(
    message: admin_pb2.RecurringRequest, reader: SpecReader, key_max: int, field: str = ""
) -> tuple[ScheduleSpec, Calendar | None]:
    """Validates a schedule, and returns its spec and, unless it is an interval, its calendar.

    Args:
        message: The schedule as it is put.
        reader: Reads its template.
        key_max: Longest key of a task, in bytes.
        field: What messages put before the field's name, with a dot.

    Raises:
        Refused: A field is invalid, or the expression or zone can't be read.
    """
    name = validators.name(message.name, f"{field}name")
    template = read_template(message, reader, key_max - OCCURRENCE_MARK, field)
    spec = ScheduleSpec(
        name=name,
        cron=message.cron,
        template=template,
        zone=message.tz or "UTC",
        overlap=validators.choice(message.overlap or 1, tuple(Overlap), f"{field}overlap"),
        gap=validators.choice(message.gap or 1, tuple(Gap), f"{field}gap"),
        fold=validators.choice(message.fold or 1, tuple(Fold), f"{field}fold"),
        catch_up=validators.choice(message.catch_up or 1, tuple(CatchUp), f"{field}catch_up"),
        every=round(validators.duration(message.every_s, f"{field}every_s"), -6),
        start_at=_bound(message, "start_unix_ns", field),
        end_at=_bound(message, "end_unix_ns", field),
        jitter=validators.duration(message.jitter_s, f"{field}jitter_s"),
        both_days=message.both_days,
        kind_defaults=message.kind_defaults,
        lacks_priority=message.kind_defaults and not message.template.priority,
        is_declared=message.declared,
        paused_in_code=message.paused_in_code if message.HasField("paused_in_code") else None,
    )
    if message.every_s and (spec.cron or spec.both_days):
        raise validators.conflict(f"{field}every_s", "cron" if spec.cron else "both_days")
    if message.every_s and spec.every < EVERY_MIN:
        raise validators.invalid(f"{field}every_s", "must be at least 1")
    if spec.start_at is not None and spec.end_at is not None and spec.end_at < spec.start_at:
        raise validators.invalid(f"{field}end_unix_ns", "must not be before the start")
    if spec.every and isinstance(zone := read_zone(spec.zone), Refusal):
        raise Refused(zone)
    calendar = calendar_of(spec)
    if spec.jitter and spec.jitter >= (interval := _shortest_interval(spec, calendar)):
        text = f"must be below the interval of {interval / SECOND:g} s"
        raise validators.invalid(f"{field}jitter_s", text)
    return spec, calendar


def _bound(message: admin_pb2.RecurringRequest, name: str, field: str) -> int | None:
    is_set = message.HasField(name)  # type: ignore[arg-type]
    return validators.instant(getattr(message, name), f"{field}{name}") if is_set else None


def _shortest_interval(spec: ScheduleSpec, calendar: Calendar | None) -> int:
    """Of an expression, among a few instants; the timetable caps jitter wherever it is shorter."""
    if calendar is None:
        return spec.every
    instants = calendar.upcoming(spec.start_at or 0, INTERVALS_CHECKED)
    return min((after - before for before, after in pairwise(instants)), default=YEAR)


def read_template(
    message: admin_pb2.RecurringRequest, reader: SpecReader, key_max: int, field: str
) -> TaskSpec:
    """What each occurrence asks for.

    Raises:
        Refused: It has dependencies or a start, or a field is invalid.
    """
    if not message.HasField("template"):
        raise validators.invalid(f"{field}template", "must be given")
    template = reader.read(message.template, f"{field}template")
    for name, given in (
        ("deps", template.dependencies),
        ("start_in_s", template.start_in is not None),
        ("start_unix_ns", template.start_at is not None),
        ("deadline_unix_ns", template.deadline_at is not None),
        ("not_before_unix_ns", template.not_before is not None),
    ):
        if given:
            raise validators.invalid(f"{field}template.{name}", "does not belong to a schedule")
    if template.key:
        validators.key(template.key, f"{field}template.key", key_max)
    return template


def calendar_of(spec: ScheduleSpec) -> Calendar | None:
    """The calendar of a schedule's expression; None for an interval.

    Raises:
        Refused: The expression or the zone can't be read.
    """
    if spec.every:
        return None
    gap, fold = Gap(spec.gap), Fold(spec.fold)
    parsed = parse_cron(spec.cron, spec.zone, gap, fold, both_days=spec.both_days)
    if isinstance(parsed, Refusal):
        raise Refused(parsed)
    return parsed


def fill_schedule(target: admin_pb2.RecurringInfo, stored: StoredSchedule) -> None:
    """Copies a schedule's current state."""
    spec = stored.spec
    target.name = spec.name
    target.cron = spec.cron
    target.tz = spec.zone
    target.pool = spec.template.pool
    target.kind = spec.template.kind
    target.overlap = spec.overlap  # type: ignore[assignment]
    target.gap = spec.gap  # type: ignore[assignment]
    target.fold = spec.fold  # type: ignore[assignment]
    target.catch_up = spec.catch_up  # type: ignore[assignment]
    target.paused = stored.paused
    target.quarantined = stored.is_quarantined
    target.every_s = spec.every / SECOND
    target.warnings.extend(schedule_warnings(stored))
    if stored.next_at is not None:
        target.next_unix_ns = stored.next_at
    if stored.skipped_at:
        target.skipped_unix_ns = stored.skipped_at
        target.skip_reason = stored.skip_reason
    if stored.chain_broken:
        target.chain_broken = True
        target.skipped_unix_ns = max(stored.processed_at, stored.broken_at)
        target.skip_reason = (
            "an occurrence did not succeed, and overlap is queue_on_success; "
            "pause it, redrive its occurrences, and repair its chain"
        )
    if stored.last_task:
        target.last_task_id = stored.last_task


def schedule_detail(stored: StoredSchedule) -> admin_pb2.RecurringDetail:
    """A schedule in full."""
    detail = admin_pb2.RecurringDetail(skipped=stored.skipped, chain_broken=stored.chain_broken)
    fill_schedule(detail.info, stored)
    if not stored.is_quarantined:
        fill_schedule_spec(detail.spec, stored.spec, paused=stored.paused)
    return detail


def fill_schedule_spec(
    target: admin_pb2.RecurringRequest, spec: ScheduleSpec, *, paused: bool
) -> None:
    """Copies a schedule as it was put."""
    target.name = spec.name
    target.cron = spec.cron
    target.tz = spec.zone
    write.fill_spec(target.template, spec.template)
    target.overlap = spec.overlap  # type: ignore[assignment]
    target.gap = spec.gap  # type: ignore[assignment]
    target.fold = spec.fold  # type: ignore[assignment]
    target.catch_up = spec.catch_up  # type: ignore[assignment]
    target.paused = paused
    target.every_s = spec.every / SECOND
    target.jitter_s = spec.jitter / SECOND
    target.both_days = spec.both_days
    target.kind_defaults = spec.kind_defaults
    target.declared = spec.is_declared
    if spec.lacks_priority:
        target.template.ClearField("priority")
    if spec.start_at is not None:
        target.start_unix_ns = spec.start_at
    if spec.end_at is not None:
        target.end_unix_ns = spec.end_at


# Capacity


def read_rate(rate: float) -> int:
    """A bucket's rate in nano-tokens per second.

    Raises:
        Refused: It is not above 0, or too large.
    """
    if not 0 < rate <= RATE_MAX:
        raise validators.invalid("rate", f"must be above 0 and at most {RATE_MAX:g}, not {rate:g}")
    return max(1, round(rate * NANO))


def fill_resource(target: admin_pb2.Resource, view: ResourceView) -> None:
    """Copies a resource."""
    target.name = view.name
    target.kind = view.kind
    target.permits = view.permits
    target.rate = view.rate / NANO
    target.burst = view.burst
    target.held = view.held
    target.tokens = view.tokens / NANO
    target.waiting = view.waiting
    target.overridden = view.overridden
    target.per_value = view.per_value
    target.values = view.values


def pools_response(pools: Iterable[PoolView], now: Instant) -> admin_pb2.ListPoolsResponse:
    """The pools; `now` is a wall instant."""
    response = admin_pb2.ListPoolsResponse()
    for pool in pools:
        _fill_pool(response.pools.add(), pool, now)
    return response


def snapshot_response(view: SnapshotView, now: Instant) -> admin_pb2.SnapshotResponse:
    """Counts of all pools; `now` is a wall instant."""
    response = admin_pb2.SnapshotResponse(
        live_tasks=view.live_tasks,
        running=view.running,
        pending=view.pending,
        workers_connected=view.workers_connected,
    )
    for pool in view.pools:
        _fill_pool(response.pools.add(), pool, now)
    copy_numbers(response.totals, view.totals)
    return response


_POOL_FIGURES = (
    "cost",
    "desired",
    "fixed_start_hit_rate",
    "held",
    "priority_adherence",
    "reservations",
    "schedule_efficiency",
    "utilization",
)


def _fill_pool(target: admin_pb2.PoolSnapshot, pool: PoolView, now: Instant) -> None:
    target.name = pool.name
    target.capacity = pool.capacity
    target.busy = pool.busy
    target.pending_by_class.extend(pool.pending_by_class)
    target.dispatched = pool.dispatched
    target.succeeded = pool.succeeded
    target.failed = pool.failed
    target.missed_or_shed = pool.by_status[Status.MISSED] + pool.by_status[Status.SHED]
    target.workers_connected = pool.workers_connected
    target.workers_disconnected = pool.workers_disconnected
    for lost in pool.lost_workers:
        target.lost_workers.add(
            name=lost.name, lost_unix_ns=lost.lost_at, attempts=lost.attempts, leases=lost.leases
        )
    target.paused = pool.paused
    target.ready = pool.by_status[Status.READY]
    target.retrying = pool.by_status[Status.RETRYING]
    target.snoozed = pool.snoozed
    target.of_paused_kinds = pool.of_paused_kinds
    target.waiting_for.extend(pool.waiting_for)
    for name in _POOL_FIGURES:
        setattr(target, name, getattr(pool, name))
    target.wait_p50_s, target.wait_p90_s, target.wait_p99_s = pool.waits
    if pool.oldest_ready_at is not None:
        target.oldest_ready_s = max(0, now - pool.oldest_ready_at) / SECOND
    room = GROUP_BYTES_MAX
    for group in nlargest(GROUPS_MAX, pool.groups, key=lambda group: group.capacity):
        entry = admin_pb2.WorkerGroup(capacity=group.capacity, busy=group.busy)
        write.fill_pairs(entry.labels, group.labels)
        room -= entry.ByteSize()
        if room < 0:
            break
        target.groups.append(entry)
    target.groups_omitted = len(pool.groups) - len(target.groups)


def copy_numbers(target: Message, source: object) -> None:
    """Copies every field of `target` from the attribute of the same name."""
    for field in target.DESCRIPTOR.fields:
        setattr(target, field.name, getattr(source, field.name))


def worker_info(worker: WorkerView) -> admin_pb2.WorkerInfo:
    """A connected session."""
    entry = admin_pb2.WorkerInfo(
        id=worker.session,
        name=worker.name,
        pool=worker.pool,
        slots=worker.slots,
        busy=worker.busy,
        connected_unix_ns=worker.connected_at,
        sdk=worker.sdk,
        unresponsive=worker.unresponsive,
        kinds=worker.kinds,
        known_kinds=worker.known_kinds,
        outage=worker.outage,
        prefetch=worker.prefetch,
        ahead=worker.ahead,
        hung=worker.hung,
    )
    write.fill_pairs(entry.labels, worker.labels)
    return entry
