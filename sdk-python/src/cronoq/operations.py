"""Result types of the operator calls: pools, workers, schedules and resources.

Plain values like those of `cronoq.views`. Durations are seconds, instants aware UTC datetimes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TypeVar

import msgspec

from .spec import CatchUp, Fold, Gap, Overlap, ScheduleSpec

T = TypeVar("T")


class Gathered(list[T]):
    """A list gathered from all shards that answered.

    Attributes:
        unavailable_shards: Shards that the list lacks.
        omitted: Entries that the server left out of a capped list.
    """

    def __init__(
        self, items: Iterable[T], unavailable_shards: Iterable[str], omitted: int = 0
    ) -> None:
        super().__init__(items)
        self.omitted = omitted
        self.unavailable_shards: tuple[str, ...] = tuple(unavailable_shards)


class Scrubbed(Gathered[str]):
    """A line for each place that may still hold deleted data.

    Attributes:
        also_removed: A line for each thing that went although it may concern other customers too.
    """

    def __init__(
        self, left: Iterable[str], unavailable_shards: Iterable[str], also_removed: Iterable[str]
    ) -> None:
        super().__init__(left, unavailable_shards)
        self.also_removed: tuple[str, ...] = tuple(also_removed)


class WorkerGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Workers with the same labels."""

    labels: Mapping[str, str]
    capacity: int
    busy: int


class LostWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker whose connection broke, and that has not returned.

    Attributes:
        attempts: Attempts that it ran at that time.
        leases: Those of them whose leases have not expired yet.
    """

    name: str
    lost_at: datetime
    attempts: int
    leases: int


class PoolSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A pool at a point in time.

    Attributes:
        held: Slots kept free for fixed starts.
        desired: Slots that the autoscaler wants.
        pending_by_class: Waiting tasks from the highest class to the lowest.
        oldest_ready_s: How long the longest waiting ready task has waited.
        waiting_for: What that task waits for.
        groups_omitted: Groups of workers beyond those with the most slots.
        lost_workers: The latest workers that were lost within the last hour.
        missed_or_shed: Tasks that ended so; `failed` has the failed and dead-lettered ones.
    """

    name: str
    capacity: int
    busy: int
    held: int
    desired: int
    pending_by_class: Sequence[int]
    reservations: int
    dispatched: int
    succeeded: int
    failed: int
    priority_adherence: float
    fixed_start_hit_rate: float
    utilization: float
    schedule_efficiency: float
    wait_p50_s: float
    wait_p90_s: float
    wait_p99_s: float
    cost: float
    workers_connected: int
    groups: Sequence[WorkerGroup]
    paused: bool
    oldest_ready_s: float
    ready: int = 0
    retrying: int = 0
    waiting_for: Sequence[str] = ()
    groups_omitted: int = 0
    lost_workers: Sequence[LostWorker] = ()
    missed_or_shed: int = 0


class Totals(msgspec.Struct, frozen=True, kw_only=True):
    """Counters since the leader took over."""

    submitted: int
    dispatched: int
    succeeded: int
    failed: int
    dead_lettered: int
    cancelled: int
    skipped: int
    missed: int
    shed: int
    retries: int
    timeouts: int
    lease_expiries: int
    stale_completions: int


class ResourceInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A resource at a point in time.

    Attributes:
        kind: `semaphore` or `token_bucket`.
        overridden: Whether its size was changed at run time.
        per_value: Whether each value counts alone.
        values: How many values are in use, if so.
    """

    name: str
    kind: str
    permits: int
    rate: float
    burst: int
    held: int
    tokens: float
    waiting: int
    overridden: bool
    per_value: bool
    values: int = 0


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The state of all pools and resources; of resource values, only the busiest."""

    pools: Sequence[PoolSnapshot]
    live_tasks: int
    running: int
    pending: int
    totals: Totals
    workers_connected: int
    unavailable_shards: Sequence[str]
    resources: Sequence[ResourceInfo]
    values_omitted: int = 0


class WorkerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A connected worker.

    Attributes:
        kinds: What it handles; empty means anything.
        unresponsive: Whether its heartbeat is overdue.
        known_kinds: If it handles anything: the kinds that it knows, such as a Celery app's tasks.
        outage: Of a pool's webhook: why its endpoint is down; empty while it is up.
        prefetch: The most tasks that it may hold beyond its slots.
        ahead: Tasks that wait in it for a slot; they are not part of `busy`.
        hung: Handlers that still run a lease TTL after they were aborted; they are part of `busy`.
    """

    id: int
    name: str
    pool: str
    labels: Mapping[str, str]
    slots: int
    busy: int
    connected_at: datetime
    sdk: str
    kinds: Sequence[str]
    unresponsive: bool = False
    known_kinds: Sequence[str] = ()
    outage: str = ""
    prefetch: int = 0
    ahead: int = 0
    hung: int = 0


class ScheduleInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule and when it is due next.

    Attributes:
        quarantined: Whether it is damaged and never fires.
        every_s: Its interval; 0 if it has a cron expression.
        warnings: Notes on an expression that probably does not do what was meant.
    """

    name: str
    cron: str
    tz: str
    pool: str
    kind: str
    overlap: Overlap
    next_at: datetime | None
    last_task_id: int | None
    paused: bool
    gap: Gap
    fold: Fold
    catch_up: CatchUp
    skipped_at: datetime | None = None
    skip_reason: str = ""
    quarantined: bool = False
    every_s: float = 0.0
    warnings: Sequence[str] = ()


class ScheduleDetail(msgspec.Struct, frozen=True, kw_only=True):
    """All that is known about a schedule. The payload in its template is bytes.

    Attributes:
        skipped: Occurrences that were left out.
        chain_broken: Whether a chain waits for a repair or a put.
    """

    schedule: ScheduleInfo
    spec: ScheduleSpec
    skipped: int
    chain_broken: bool


class Backfill(msgspec.Struct, frozen=True, kw_only=True):
    """What a backfill did.

    Attributes:
        created: Tasks made (or that would be made).
        next_at: Where to continue if the limit was reached.
    """

    created: int
    next_at: datetime | None


class RefusedRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of an outbox that did not become a task, and why."""

    key: str
    pool: str
    reason: str
    message: str


class OutboxInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One outbox; `error` is empty while it is up, and `refused_rows` has the newest 20.

    `wait_reason` says why a waiting row was not admitted, if the answering shard knows that.
    """

    name: str
    error: str
    waiting: int
    oldest_s: float
    refused: int
    refused_rows: Sequence[RefusedRow]
    wait_reason: str = ""


class HeldSequence(msgspec.Struct, frozen=True, kw_only=True):
    """A sequence that has stopped because a task with `hold_on_failure` failed.

    Attributes:
        sequence: Its name within `pool` and `tenant`.
        task_id: The failed task.
        since: When it failed.
        waiting: Live tasks behind it.
    """

    pool: str
    tenant: str
    sequence: str
    task_id: int
    since: datetime
    waiting: int
