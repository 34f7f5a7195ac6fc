"""The engine's value types: task specs, statuses, settings and refusals.

Rules a change must keep:

1. Values made per task are `msgspec.Struct(frozen, gc=False)`: a tenth of the price of a frozen
   dataclass, and invisible to the garbage collector. They hold no cycles.
2. Enum numbers are the wire's numbers, so that they need no conversion.
3. Instants and durations are whole nanoseconds, never floats.

This module knows nothing of protobuf, SQL or of how the engine works.
"""

from __future__ import annotations

from collections.abc import Container
from enum import IntEnum, StrEnum
from typing import Any, TypeAlias

import msgspec

Instant: TypeAlias = int
"""Nanoseconds. A `wall` instant is Unix time; a `mono` instant belongs to this process."""

Duration: TypeAlias = int
"""Nanoseconds, not negative."""

TaskRef: TypeAlias = int | str
"""A task named by its id (int) or by its key (str)."""

Pairs: TypeAlias = tuple[tuple[str, str], ...]
"""A small string map as sorted pairs: hashable, ordered, cheap."""

SECOND = 1_000_000_000
MILLISECOND = 1_000_000
YEAR = 366 * 86_400 * SECOND


class Now(msgspec.Struct, frozen=True, gc=False):
    """The two readings of one instant.

    Attributes:
        wall: Unix nanoseconds; the only time that is stored, sent or compared with starts,
            deadlines and cron.
        mono: Nanoseconds of a clock of this process that never goes back; drives leases,
            timeouts, backoff, aging. Never stored.
    """

    wall: Instant
    mono: Instant


class Status(IntEnum):
    """What a task is doing; the numbers are those of `cronoq.v1.TaskStatus`."""

    BLOCKED = 1
    SCHEDULED = 2
    READY = 3
    RUNNING = 4
    RETRYING = 5
    SUCCEEDED = 6
    FAILED = 7
    DEAD_LETTERED = 8
    CANCELLED = 9
    SKIPPED = 10
    MISSED = 11
    SHED = 12


FIRST_TERMINAL = 6
"""Statuses from this number on are terminal: only a redrive leaves them."""

PENDING = (Status.BLOCKED, Status.SCHEDULED, Status.READY, Status.RETRYING)
"""Statuses that count against a queue's bound."""


class Priority(IntEnum):
    """The class of a task; a lower number goes first."""

    CRITICAL = 1
    HIGH = 2
    NORMAL = 3
    LOW = 4


class EdgeCondition(IntEnum):
    """Which outcome of a parent satisfies a dependency."""

    ON_SUCCESS = 1
    ON_COMPLETE = 2
    ON_FAILURE = 3


class MissPolicy(IntEnum):
    """What happens to a task whose fixed start passed unserved."""

    RUN_LATE = 1
    SKIP = 2
    FAIL = 3


class Supersede(IntEnum):
    """Which earlier tasks of its sequence a new task cancels."""

    NONE = 0
    WAITING = 1
    """The one that has not started and was itself submitted with `supersede`."""
    ALL = 2
    """That one, and the one that has started."""


class Overlap(IntEnum):
    """What an occurrence does while an earlier one of its schedule is alive."""

    SKIP = 1
    """It is not created."""
    ALLOW = 2
    """It runs side by side."""
    QUEUE = 3
    """It waits for the one before, whatever that one's outcome."""
    QUEUE_ON_SUCCESS = 4
    """It waits for the one before to succeed; any other end breaks the chain."""


class EntryKind(IntEnum):
    """What a journal entry is about."""

    STEP = 1
    SLEEP = 2
    RECEIVE = 3
    SUBTASK = 4
    SIGNAL = 5
    COMPENSATION = 6
    RESTART = 7


class EntryState(IntEnum):
    """The state of a journal entry.

    A signal is open until a receive takes it, a step between its tries, and a compensation until
    it has run.
    """

    OPEN = 1
    DONE = 2
    TIMED_OUT = 3
    FAILED = 4
    LOST = 5


class Rewind(msgspec.Struct, frozen=True, gc=False):
    """Where a redrive continues: at the journal entry of this name, or else at the start.

    With `keep_compensations`, the operator confirms that the earlier registrations still fit.
    """

    entry: str = ""
    keep_compensations: bool = False


class BulkAction(IntEnum):
    """What is done to every task that matches a filter."""

    CANCEL = 1
    RETRY = 2
    DELETE = 3
    RESCHEDULE = 4
    """It has a call of its own, and no number on the wire."""


class Rescheduling(msgspec.Struct, frozen=True, gc=False):
    """A waiting task's new start, as a delay or a wall instant, and priority; 0 = it stays."""

    delay: Duration | None = None
    not_before: Instant | None = None
    priority: int = 0


class Overflow(StrEnum):
    """What a full queue does with a new task."""

    WAIT = "wait"
    REJECT = "reject"
    SHED_LOWEST = "shed_lowest"
    SHED_OLDEST = "shed_oldest"


class ErrorReason(StrEnum):
    """Why something was refused; one list for the engine, the wire and all SDKs."""

    INVALID_FIELD = "invalid_field"
    FIELD_CONFLICT = "field_conflict"
    TOO_LARGE = "too_large"
    CYCLE = "cycle"
    DUPLICATE_KEY_IN_BATCH = "duplicate_key_in_batch"
    BATCH_TOO_LARGE = "batch_too_large"
    RESOURCE_UNKNOWN = "resource_unknown"
    RESOURCE_EXCEEDS_CAPACITY = "resource_exceeds_capacity"
    CROSS_SHARD_DEPENDENCY = "cross_shard_dependency"
    CROSS_SHARD_BATCH = "cross_shard_batch"
    CROSS_SHARD_RESOURCE = "cross_shard_resource"
    CRON_INVALID = "cron_invalid"
    CRON_NEVER_FIRES = "cron_never_fires"
    ZONE_UNKNOWN = "zone_unknown"
    UNAUTHENTICATED = "unauthenticated"
    ROLE_NOT_ALLOWED = "role_not_allowed"
    POOL_NOT_ALLOWED = "pool_not_allowed"
    LABEL_NOT_ALLOWED = "label_not_allowed"
    TENANT_NOT_ALLOWED = "tenant_not_allowed"
    KEY_IN_USE = "key_in_use"
    TASK_UNKNOWN = "task_unknown"
    POOL_UNKNOWN = "pool_unknown"
    DEPENDENCY_UNKNOWN = "dependency_unknown"
    SCHEDULE_UNKNOWN = "schedule_unknown"
    RESOURCE_NOT_FOUND = "resource_not_found"
    RESERVATION_CONFLICT = "reservation_conflict"
    WRONG_SHARD = "wrong_shard"
    KEY_AMBIGUOUS = "key_ambiguous"
    DEPENDENCY_IMPOSSIBLE = "dependency_impossible"
    NOT_TERMINAL = "not_terminal"
    QUEUE_FULL = "queue_full"
    SHED_NONE = "shed_none"
    TOO_MANY_REQUESTS = "too_many_requests"
    TOO_MANY_STREAMS = "too_many_streams"
    RATE_LIMITED = "rate_limited"
    NOT_LEADER = "not_leader"
    STOPPING = "stopping"
    STORE_UNAVAILABLE = "store_unavailable"
    SHARD_UNAVAILABLE = "shard_unavailable"
    WAIT_TIMEOUT = "wait_timeout"
    WATCH_TOO_SLOW = "watch_too_slow"
    CURSOR_UNKNOWN = "cursor_unknown"
    UNSUPPORTED = "unsupported"
    IDS_EXHAUSTED = "ids_exhausted"
    INTERNAL = "internal"
    TASK_ENDED = "task_ended"
    MAILBOX_FULL = "mailbox_full"
    NOT_REDRIVABLE = "not_redrivable"
    DATA_DAMAGED = "data_damaged"
    PREDECESSOR_REFUSED = "predecessor_refused"
    NOT_RESCHEDULABLE = "not_reschedulable"
    WAIT_MISMATCH = "wait_mismatch"


class Refusal(msgspec.Struct, frozen=True):
    """A refused request, as a value: the engine never raises for bad input.

    Attributes:
        reason: The machine-readable reason.
        message: Human-readable; names the field and the limit.
        details: Further machine-readable facts, for example the index within a batch.
    """

    reason: ErrorReason
    message: str
    details: Pairs = ()


def no_task_with(target: TaskRef) -> str:
    """The text for an unknown task. It is the same for one that the caller may not see."""
    named = f"key {target!r}" if isinstance(target, str) else f"id {target}"
    return f"no task with {named}"


def no_parent(target: TaskRef) -> Refusal:
    """The refusal for a dependency on an unknown task, or on one that the caller may not see."""
    details = (("dependency", target),) if isinstance(target, str) else ()
    message = f"dependencies: there is {no_task_with(target)}"
    return Refusal(ErrorReason.DEPENDENCY_UNKNOWN, message, details)


class RetryPolicy(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Whether and when a failed attempt is tried again. Zero means: the pool's, then the default.

    Attributes:
        max_attempts: Attempts in total, the first included.
        initial_backoff: Wait before the second attempt, nanoseconds.
        multiplier: Growth of the wait from attempt to attempt.
        max_backoff: Upper bound of the wait, nanoseconds.
        jitter: Whether the wait is drawn uniformly from zero to its value.
        inherit_jitter: Whether the pool decides on jitter instead.
    """

    max_attempts: int = 0
    initial_backoff: Duration = 0
    multiplier: float = 0.0
    max_backoff: Duration = 0
    jitter: bool = True
    inherit_jitter: bool = False


DEFAULT_RETRY = RetryPolicy(
    max_attempts=3, initial_backoff=SECOND, multiplier=2.0, max_backoff=60 * SECOND, jitter=True
)


class Dependency(msgspec.Struct, frozen=True, gc=False):
    """An edge to a parent, by id or by key."""

    target: TaskRef
    condition: EdgeCondition = EdgeCondition.ON_SUCCESS


class Inherited(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a task takes over from the unstarted one that it supersedes.

    Attributes:
        created_at: Wall instant of the oldest submit in the chain, from which `max_delay` counts.
        ready_at: Wall instant at which a task of the chain first became ready; None = none did.
    """

    created_at: Instant
    ready_at: Instant | None = None


class ParentScope(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The tasks that a child's submitter could see. Another one may reuse a parent's key later.

    Attributes:
        pools: The only pools of its parents; None = any.
        is_tenant_bound: Whether its parents must have its tenant.
    """

    pools: tuple[str, ...] | None
    is_tenant_bound: bool


class TaskSpec(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A task as submitted; relative times stay relative to its arrival.

    Durations are nanoseconds, `*_at` are wall instants; None means not given. Maps are sorted
    pairs. `supersede` is a number of `Supersede`. The engine alone sets `inherited`, `starter` (the
    task that submitted this one as its subtask), `step_key_prefix` (see `steps/keys.py`),
    `starter_marks` (see `marks.py`), `await_limit` (its pool's, if it named an unknown key) and
    `parent_scope` (if a restricted caller named a parent by key).
    """

    pool: str
    kind: str
    payload: bytes = b""
    content_type: str = ""
    priority: int = 3
    key: str = ""
    deadline_in: Duration | None = None
    deadline_at: Instant | None = None
    start_in: Duration | None = None
    start_at: Instant | None = None
    tolerance: Duration | None = None
    on_miss: int = 1
    duration_hint: Duration | None = None
    timeout: Duration | None = None
    retry: RetryPolicy | None = None
    dependencies: tuple[Dependency, ...] = ()
    resources: tuple[tuple[str, int], ...] = ()
    tags: Pairs = ()
    labels: Pairs = ()
    tenant: str = ""
    trace_context: Pairs = ()
    delay: Duration | None = None
    not_before: Instant | None = None
    expires_in: Duration | None = None
    starter: int = 0
    sequence: str = ""
    supersede: int = 0
    max_delay: Duration | None = None
    hold_on_failure: bool = False
    inherited: Inherited | None = None
    step_key_prefix: str = ""
    starter_marks: bytes = b""
    await_limit: Duration = 0
    parent_scope: ParentScope | None = None

    def may_depend_on(self, pool: str, tenant: str) -> bool:
        """Whether a task of this pool and tenant can be its parent."""
        scope = self.parent_scope
        if scope is None:
            return True
        is_own = not scope.is_tenant_bound or tenant == self.tenant
        return is_own and (scope.pools is None or pool in scope.pools)


DECLARATION_BYTES_MAX = 64 * 1024
"""Most bytes of one kind's record."""


class Declaration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What a definition states about its kind; None = it does not state this part.

    `options` has no pool and no kind, and priority 0 if it declares none. Schemas are JSON text.
    """

    name: str
    description: str | None = None
    options: TaskSpec | None = None
    payload_schema: str | None = None
    result_schema: str | None = None


class Declarer(msgspec.Struct, frozen=True, gc=False):
    """Who declares a kind: what it calls itself and its SDK, and what the audit log needs."""

    name: str = ""
    sdk: str = ""
    credential: str = ""
    role: str = ""
    origin: str = ""


class Progress(msgspec.Struct, frozen=True, gc=False):
    """Progress reported by a handler: up to 1 KiB of data, and a fraction from 0 to 1."""

    content: bytes = b""
    fraction: float | None = None


class FailureInfo(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a handler says about its failure for programs: a code, and details in JSON."""

    code: str = ""
    details_json: bytes = b""

    @property
    def details(self) -> Any:
        """The details, decoded as in the SDK, for the embedded scheduler; None = none."""
        return msgspec.json.decode(self.details_json or b"null")

    @property
    def size(self) -> int:
        """About its bytes."""
        return len(self.code) + len(self.details_json)


class PastAttempt(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One ended attempt that did not succeed, kept with its task (the last 20).

    Attributes:
        number: The attempt's number, from 1.
        worker: The name the worker gave itself.
        started_at: Wall instant of dispatch.
        ended_at: Wall instant of its end.
        outcome: A value of `Outcome`.
        message: The failure message.
        repeats: How many snoozes directly before this one it also stands for.
        was_last: Whether it used up the budget, or the task was redriven after it.
    """

    number: int
    worker: str
    started_at: Instant
    ended_at: Instant
    outcome: str
    message: str
    repeats: int = 0
    was_last: bool = False


class Outcome(StrEnum):
    """How an attempt that did not succeed ended."""

    FAILED = "failed"
    FAILED_PERMANENTLY = "failed_permanently"
    CANCELLED_BY_WORKER = "cancelled_by_worker"
    CANCELLED_BY_CLIENT = "cancelled_by_client"
    TIMED_OUT = "timed_out"
    LEASE_EXPIRED = "lease_expired"
    WORKER_LOST = "worker_lost"
    REFUSED_TOO_OFTEN = "refused_too_often"
    LEADER_LOST = "leader_lost"
    INTERRUPTED = "interrupted"
    SNOOZED = "snoozed"


def resource_of(name: str, per_value: Container[str]) -> str:
    """The resource among `per_value` of which `name` is a value, or else `name` itself.

    Both a resource's name and a value may contain colons.
    """
    colon = name.find(":")
    while colon > 0 and name[:colon] not in per_value:
        colon = name.find(":", colon + 1)
    return name[:colon] if colon > 0 else name


class TaskFilter(msgspec.Struct, frozen=True):
    """Which tasks a listing, a bulk action or a look-up concerns; an empty part allows all.

    Attributes:
        text: Part of a key, kind, tag, tenant, sequence or message, in any case of ASCII letters.
        ended_since: Only tasks that ended at or after this wall instant.
        ended_before: Only tasks that ended before this wall instant.
        signature: Of the message, see `insight.signature`.
        resource: Only tasks that need this resource, or any value of it.
        starter: Only subtasks and compensations of this task.
        sequence: Only tasks in a sequence of this name.
        has_dependencies: Only tasks that depend on others.
        without_tenant: Only tasks that have no tenant.
        related_resources: Name and `per_value` of the resources that `resource` can be confused
            with, see `filters.with_resources`.
    """

    pools: tuple[str, ...] = ()
    statuses: tuple[int, ...] = ()
    kinds: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    tags: Pairs = ()
    tenants: tuple[str, ...] = ()
    schedule: str = ""
    text: str = ""
    ended_since: Instant | None = None
    ended_before: Instant | None = None
    signature: str = ""
    resource: str = ""
    starter: int = 0
    sequence: str = ""
    has_dependencies: bool = False
    without_tenant: bool = False
    related_resources: tuple[tuple[str, bool], ...] = ()


class ScheduleSpec(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The definition of a schedule.

    Attributes:
        name: Its name, unique within a shard.
        cron: The expression; empty for an interval.
        zone: IANA zone in which the expression is read.
        template: The spec of each occurrence; no dependencies, no absolute times.
        overlap: A number of `Overlap`.
        gap: A number of `cron.Gap`.
        fold: A number of `cron.Fold`.
        catch_up: A number of `cron.CatchUp`.
        every: The interval between occurrences; 0 = it has an expression.
        start_at: No occurrence is before this wall instant.
        end_at: No occurrence is after this wall instant, jitter aside.
        jitter: The longest delay of an occurrence.
        both_days: Whether a day must match both day fields of the expression.
        kind_defaults: Whether each occurrence gets the defaults of its kind.
        lacks_priority: With `kind_defaults`, whether the template was put without a priority.
        is_declared: Whether a worker put it from its code; the engine only stores this.
        paused_in_code: Whether the worker that put it declares a pause; None = a client put it.
    """

    name: str
    cron: str
    template: TaskSpec
    zone: str = "UTC"
    overlap: int = 1
    gap: int = 1
    fold: int = 1
    catch_up: int = 1
    every: Duration = 0
    start_at: Instant | None = None
    end_at: Instant | None = None
    jitter: Duration = 0
    both_days: bool = False
    kind_defaults: bool = False
    lacks_priority: bool = False
    is_declared: bool = False
    paused_in_code: bool | None = None


class AutoscaleSettings(msgspec.Struct, frozen=True):
    """How a pool's wanted number of slots follows its load; durations in nanoseconds."""

    min: int = 0
    target_utilization: float = 0.75
    drain_time: Duration = 30 * SECOND
    interval: Duration = SECOND
    stabilization_window: Duration = 60 * SECOND
    cooldown: Duration = 30 * SECOND
    max_step_up: int = 4
    max_step_down: int = 1


NO_WAIT_DETAIL = ("no_wait", "true")
"""Marks a `queue_full` that comes even if the call may wait; a client need not try that."""

FAR_FUTURE_DETAIL = ("limit", "far_future")
"""Marks a `queue_full` that only far-future tasks get."""

FAR_FUTURE_PERCENT = 90
"""Share of a limit that tasks may use which start more than an hour later."""


class PoolSettings(msgspec.Struct, frozen=True):
    """One pool's rules; defaults as in the configuration reference.

    Attributes:
        name: The pool's name.
        max: Most slots in use at a time; None = no bound.
        max_pending: Most pending tasks.
        overflow: What a full queue does.
        lease_ttl: How long a lease lives without a heartbeat, nanoseconds.
        retry: Retry policy of tasks that name none, or leave numbers at zero.
        default_duration: Expected duration of a kind not yet seen, nanoseconds.
        max_slots_per_worker: Most slots one session is granted; None = the server's limit.
        fair_share: Whether tenants share a class by weight.
        tenant_weights: Weight per tenant; others weigh 1.
        await_unknown_dependencies: How long a task waits for a key nobody has submitted; 0 = not.
        reservable_fraction: Share of `max` that fixed starts may book at any instant.
        max_hold: How long before a fixed start a slot is kept free for it, nanoseconds.
        autoscale: How its wanted number of slots is computed.
        max_far_future: Most pending tasks, not counting ready ones, up to which it takes tasks that
            start more than an hour later; None = no bound of its own.
        has_scaler: Whether a webhook acts on its desired slots, which are then stored.
    """

    name: str
    max: int | None = None
    max_pending: int = 1_000_000
    overflow: Overflow = Overflow.WAIT
    lease_ttl: Duration = 30 * SECOND
    retry: RetryPolicy = DEFAULT_RETRY
    default_duration: Duration = SECOND
    max_slots_per_worker: int | None = None
    fair_share: bool = False
    tenant_weights: tuple[tuple[str, float], ...] = ()
    await_unknown_dependencies: Duration = 0
    reservable_fraction: float = 0.5
    max_hold: Duration = 10 * SECOND
    autoscale: AutoscaleSettings = AutoscaleSettings()
    max_far_future: int | None = None
    has_scaler: bool = False


class ResourceSettings(msgspec.Struct, frozen=True):
    """One resource's rules: a `semaphore` has permits, a `token_bucket` rate and burst."""

    name: str
    kind: str = "semaphore"
    permits: int = 0
    rate: float = 0.0
    burst: int = 0
    per_value: bool = False


class EngineSettings(msgspec.Struct, frozen=True):
    """The engine's settings.

    Attributes:
        pools: The pools it runs.
        resources: The resources it keeps account of.
        shard: The shard's number, or None when unsharded.
        epoch: The full epoch of this leadership.
        high_water: The highest id in any committed batch, or 0.
        first_id: The first id of this leadership; 0 = the first of its epoch.
        lease_floor: The leases of this leadership are above this id.
        skipped_ids: Inclusive ranges of ids whose tasks the store may have lost.
        lost_until: The store may have lost commits before this instant; None = it has all.
        max_pending_total: Bound on pending tasks over all pools.
        max_slots_per_worker: Bound on one session's slots.
        key_retention: How long a finished task keeps its key, nanoseconds.
        finished_max: How many finished tasks are remembered at most.
        max_list: Longest page of a listing.
        store_retention: How long a store that remembers keeps finished tasks, nanoseconds.
        store_remembers: Whether the store knows finished tasks that the engine forgot.
        catch_up_max: Most missed occurrences that one schedule creates after a pause.
        catch_up_window: How old a missed occurrence may be to be created, nanoseconds.
        backfill_max: Most occurrences that one backfill creates.
        store_journals: Whether the store keeps journals.
        max_journal_rows: Most rows in one journal; a step or a signal is one, a wait two.
        max_journal_bytes: Most bytes of contents and messages in one journal.
        max_waits: Most waits of one suspension.
        max_unread_signals: Most signals that one task has not received yet.
        store_holds: Whether the store keeps the holds of sequences.
        store_buckets: Whether the store keeps the levels of token buckets.
        store_trees: Whether the store keeps branches and fences.
        store_declarations: Whether the store keeps declarations and the pauses of kinds.
        store_tombstones: Whether the store keeps tombstones.
        store_children: Whether the store keeps links from parents to children.
        max_memory_bytes: Bytes of tasks and calls from which on submits are refused.
        payload_budget: Bytes of live tasks beyond which new ones leave large payloads to the
            store; None = every payload stays, as the store is in memory too.
        webhook_timeouts: The pools that have a webhook, each with how long a request may take.
        strict_tenant_keys: Whether a submit for a tenant is refused if another's task has its key.
    """

    pools: tuple[PoolSettings, ...]
    resources: tuple[ResourceSettings, ...] = ()
    shard: int | None = None
    epoch: int = 1
    high_water: int = 0
    max_pending_total: int = 10_000_000
    max_slots_per_worker: int = 10_000
    key_retention: Duration = 3600 * SECOND
    finished_max: int = 1_000_000
    max_list: int = 1000
    store_remembers: bool = True
    catch_up_max: int = 1000
    catch_up_window: Duration = 604_800 * SECOND
    backfill_max: int = 1000
    store_journals: bool = True
    max_journal_rows: int = 10_000
    max_journal_bytes: int = 16 * 1024 * 1024
    max_waits: int = 1000
    max_unread_signals: int = 100
    store_holds: bool = True
    max_memory_bytes: int = 1 << 50
    payload_budget: int | None = None
    first_id: int = 0
    skipped_ids: tuple[tuple[int, int], ...] = ()
    store_buckets: bool = True
    store_trees: bool = True
    lease_floor: int = 0
    store_declarations: bool = True
    webhook_timeouts: tuple[tuple[str, Duration], ...] = ()
    lost_until: Instant | None = None
    store_retention: Duration = 604_800 * SECOND
    store_tombstones: bool = True
    store_children: bool = True
    strict_tenant_keys: bool = False
