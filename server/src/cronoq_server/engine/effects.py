"""The engine's outputs: effects to perform once a step's mutations are durable.

The driver hands effects on in step order. An effect never carries state that a crash
could undo, because nothing leaves before its commit.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

import msgspec

from cronoq_server.engine.insight.quality import Spread
from cronoq_server.engine.model import (
    Declarer,
    FailureInfo,
    Instant,
    Pairs,
    PastAttempt,
    Progress,
    Refusal,
    TaskFilter,
    TaskRef,
    TaskSpec,
)
from cronoq_server.engine.mutations import Hold, JournalEntry, OpenAlert, StoredKind, StoredSchedule


class Admitted(msgspec.Struct, frozen=True, gc=False):
    """Answer to a submit.

    Attributes:
        ids: One id per spec, in order; 0 where `refusals` has an entry.
        duplicates: Indexes of those that existed before, ascending.
        refusals: (index, refusal) of those that were not admitted (mode MANY only).
    """

    ids: list[int]
    duplicates: tuple[int, ...] = ()
    refusals: tuple[tuple[int, Refusal], ...] = ()


class Done(msgspec.Struct, frozen=True, gc=False):
    """The answer to a change: whether the requested state now holds."""

    changed: bool
    compensating: bool = False
    """Of a cancel: whether the task stays live until its compensations have ended."""
    released: bool = False
    """Of a forced cancel: whether the task had ended, and its tree was not quiet."""
    held_by: int = 0
    """Of the release of a sequence: the task whose hold has ended."""
    shares_keys: bool = False
    """Of the put of a schedule: whether another one gives its occurrences the same keys."""
    is_contested: bool = False
    """Of the put of a schedule: whether a connected worker declares its name for another pool."""


class IdleNames(msgspec.Struct, frozen=True, gc=False):
    """Tenants in a pool's statistics, and values of token buckets, that no live task has there."""

    tenants: tuple[str, ...]
    buckets: tuple[str, ...]


class Redriven(msgspec.Struct, frozen=True, gc=False):
    """The answer to a redrive: what it did, or would do.

    Attributes:
        changed: False if the task has succeeded.
        forgotten: The entries that its journal loses, oldest first.
        dropped_signals: Names of the signals that those had taken.
        unread_signals: Names of the signals that it keeps for later.
        redriven_subtasks: Subtasks at any depth that are redriven with it.
        cancelled_subtasks: Live subtasks that it forgets.
        repeats_failure: Whether a handler will replay to the same recorded failure.
        starter_waits: Whether its starter waits for it again.
        repeated_steps: Names of the successful steps and subtasks that will run again.
        warnings: Notes for the operator.
        may_leave_work: Whether one is about subtasks that do not run again.
        may_overlap: Whether one is about other occurrences of its schedule.
        may_lack_slot: Whether one is about a fixed start that cannot be booked.
        may_repeat_failure: Whether one is about a kept failure that may end a task.
        may_repeat_sibling: Whether one is about steps that may have begun beside the named entry.
        may_keep_follower: Whether one is about kept steps that may have used a forgotten result.
        has_unfinished_sibling: Whether one is about unfinished steps that get new keys.
        may_have_fallback: Whether one is about an unrecorded fallback of a forgotten failure.
        has_full_journal: Whether one is about a journal that may lack room for another step.
        has_late_subtask: Whether one is about a subtask that loses its place in a sequence.
    """

    changed: bool
    forgotten: tuple[JournalEntry, ...] = ()
    dropped_signals: tuple[str, ...] = ()
    unread_signals: tuple[str, ...] = ()
    redriven_subtasks: tuple[int, ...] = ()
    cancelled_subtasks: tuple[int, ...] = ()
    repeats_failure: bool = False
    starter_waits: bool = False
    repeated_steps: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    may_leave_work: bool = False
    may_overlap: bool = False
    may_lack_slot: bool = False
    may_repeat_failure: bool = False
    may_repeat_sibling: bool = False
    may_keep_follower: bool = False
    has_unfinished_sibling: bool = False
    may_have_fallback: bool = False
    has_full_journal: bool = False
    has_late_subtask: bool = False
    has_expired: bool = False


class TaskView(msgspec.Struct, frozen=True, gc=False):
    """What a task looks like from outside (instants are wall, None = not yet).

    `sequence_head` is the task ahead of it that its sequence waits for, or 0.
    `journal_generation` is the highest that the first of its `journal_rows` can have.
    """

    task_id: int
    spec: TaskSpec
    status: int
    attempt: int
    attempts_max: int
    created_at: Instant
    started_at: Instant | None
    finished_at: Instant | None
    message: str
    has_output: bool
    next_run_at: Instant | None = None
    progress: Progress | None = None
    waiting_for: tuple[str, ...] = ()
    journal_rows: int = 0
    worker: str = ""
    compensating: bool = False
    sequence_head: int = 0
    superseded_by: int = 0
    failure: FailureInfo | None = None
    snoozed: bool = False
    attempt_ended_at: Instant | None = None
    journal_generation: int = 0


class QueuePosition(msgspec.Struct, frozen=True, gc=False):
    """How long a ready task has waited, and estimates of what is to come; in nanoseconds."""

    waited: int
    ahead: int
    start_in: int | None


class ParentView(msgspec.Struct, frozen=True, gc=False):
    """A dependency and its parent's status; status 0 = no longer known."""

    target: TaskRef
    condition: int
    status: int


class TaskDetail(msgspec.Struct, frozen=True, gc=False):
    """A task with its past attempts, its parents, its first 100 children and its journal.

    `evicted_bytes` is as in `Lease`. With `is_stale`, the journal was replaced after `view` was
    taken, by a restart or a redrive from the start.
    """

    view: TaskView
    attempts: tuple[PastAttempt, ...]
    parents: tuple[ParentView, ...]
    children: tuple[int, ...]
    journal: tuple[JournalEntry, ...] = ()
    queue: QueuePosition | None = None
    evicted_bytes: int = 0
    is_stale: bool = False
    is_redriven: bool = False


class JournalView(msgspec.Struct, frozen=True, gc=False):
    """The steps and waits of a leased task; if there are none, the loader asks the store."""

    lease: int
    task_id: int
    rows: int
    entries: tuple[JournalEntry, ...] = ()
    size: int = 0  # of all rows, as counted against `max_journal_bytes`


class Page(msgspec.Struct, frozen=True, gc=False):
    """One page of a listing; `next_after` 0 = the last one."""

    tasks: tuple[TaskView, ...]
    next_after: int


class BulkResult(msgspec.Struct, frozen=True, gc=False):
    """Answer to a bulk action: one page's counts, and where the next one begins (0 = done).

    A redrive also counts the subtasks that it skipped and the matched tasks that it refused. A
    reschedule counts the refused ones also by cause, and those that needed no change. The dry run
    of a redrive counts the finished steps that would run again. `ended_children` are those children
    of its tasks that may be skipped; some are only in the store. `revived` answers `Bulk.revived`
    with the tasks that this page adds. `specs` has the tasks that the dry run of a deletion
    matched, by id. `last_end` is the latest end that a redrive or deletion with `last_id` found.
    `cancelled_ids` answers `Bulk.ids` with the tasks that count as changed. `newest_id` is the
    highest id that existed before the page of a cancel or reschedule.
    """

    matched: int
    changed: int
    next_after: int
    skipped_subtasks: int = 0
    refused: int = 0
    unchanged: int = 0
    refused_by_cause: tuple[tuple[str, int], ...] = ()
    repeated_steps: int = 0
    warnings: tuple[str, ...] = ()
    ended_children: tuple[int, ...] = ()
    revived: tuple[int, ...] = ()
    specs: tuple[tuple[int, TaskSpec], ...] = ()
    last_end: Instant = 0
    cancelled_ids: tuple[int, ...] = ()
    newest_id: int = 0


class ScheduleView(msgspec.Struct, frozen=True, gc=False):
    """The current state of a schedule, and whether it lastingly differs from its workers' code."""

    stored: StoredSchedule
    has_drifted: bool = False
    is_contested: bool = False


class HoldView(msgspec.Struct, frozen=True, gc=False):
    """A held sequence, and how many live tasks wait in it."""

    hold: Hold
    waiting: int


class Triggered(msgspec.Struct, frozen=True, gc=False):
    """Answer to a trigger: the task it created."""

    task_id: int


class Backfilled(msgspec.Struct, frozen=True, gc=False):
    """Answer to a backfill.

    Attributes:
        created: How many occurrences were created (or would be, in a dry run).
        next_at: Where to go on, if the bound cut it; None = the range is done.
        foreign_keys: How many were left out because another tenant's task has their key.
        may_repeat: Whether some may have run in commits that the store has lost within a day.
        is_past_retention: Whether some are so old that an earlier run would be forgotten.
    """

    created: int
    next_at: Instant | None
    foreign_keys: int = 0
    may_repeat: bool = False
    is_past_retention: bool = False


class ResourceView(msgspec.Struct, frozen=True, gc=False):
    """One resource.

    Attributes:
        name: Its name, or `name:value` of a counter made by first use.
        kind: `semaphore` or `token_bucket`.
        permits: Size of a semaphore, else 0.
        rate: Nano-tokens per second of a bucket, else 0.
        burst: Whole tokens a bucket holds, else 0.
        held: Permits that running attempts have.
        tokens: Nano-tokens a bucket has now.
        waiting: Waiting tasks that want some.
        overridden: Whether it was resized at run time.
        per_value: Whether each value has a counter of its own.
        values: How many of its values are in use.
        unnamed: How many of those cannot be listed, since the store has only their digests.
    """

    name: str
    kind: str
    permits: int
    rate: int
    burst: int
    held: int
    tokens: int
    waiting: int
    overridden: bool
    per_value: bool
    values: int = 0
    unnamed: int = 0


class Wanted(IntEnum):
    """What the loader makes of a task that only the store holds."""

    VIEW = 1
    """A `TaskView`."""
    DETAIL = 2
    """A `TaskDetail` with the payload (`views.stored_detail`)."""
    CANCELLED = 3
    """`Done(whether it ended as cancelled)`."""
    OUTPUT = 4
    """A `Result` with its output, for a worker that asks for a parent's."""
    SIGNAL = 5
    """`Done(False)` if it had a signal with `signal_id`, else the refusal `task_ended`."""


class FromStore(msgspec.Struct, frozen=True, gc=False):
    """The engine does not hold this task: the loader asks the store, after the commit.

    Not there, or in a pool outside `scope`: the call is refused with `task_unknown`.
    """

    target: TaskRef
    want: Wanted
    scope: frozenset[str] | None = None
    signal_id: str = ""


class PartPage(msgspec.Struct, frozen=True, gc=False):
    """The live part of a page; the loader adds the finished part (`views.merge_page`).

    Attributes:
        live: Live tasks of the page, in its order.
        live_next: Cursor behind what was looked at among live tasks; 0 = all was.
        filter: The page's filter; its pools are already cut down to what the caller may see.
        after: The page's cursor.
        limit: Most tasks of the page.
        newest_first: Its direction.
        finished: Whether the filter lets finished tasks through at all.
    """

    live: tuple[TaskView, ...]
    live_next: int
    filter: TaskFilter
    after: int
    limit: int
    newest_first: bool
    finished: bool


class Result(msgspec.Struct, frozen=True, gc=False):
    """How a task ended.

    `output` is None when the task has none, or when the loader has to fetch it from the store
    (`fetch`).
    """

    task_id: int
    status: int
    message: str = ""
    output: bytes | None = None
    content_type: str = ""
    fetch: bool = False
    superseded_by: int = 0
    failure: FailureInfo | None = None


class WorkerView(msgspec.Struct, frozen=True, gc=False):
    """One connected session. With `may_hide_hung`, the count `hung` may be too low."""

    session: int
    name: str
    pool: str
    labels: Pairs
    kinds: tuple[str, ...]
    slots: int
    busy: int
    connected_at: Instant
    sdk: str
    unresponsive: bool = False
    known_kinds: tuple[str, ...] = ()
    outage: str = ""
    prefetch: int = 0
    ahead: int = 0
    hung: int = 0
    may_hide_hung: bool = False


class WorkerGroupView(msgspec.Struct, frozen=True, gc=False):
    """Sessions of one pool that carry the same labels."""

    labels: Pairs
    capacity: int
    busy: int


class LostWorkerView(msgspec.Struct, frozen=True, gc=False):
    """A worker that was lost at a wall instant, with its attempts then and its leases now."""

    name: str
    lost_at: Instant
    attempts: int
    leases: int


class PoolView(msgspec.Struct, frozen=True, gc=False):
    """Counts and figures of one pool.

    `pending_by_class` goes from critical to low, `waits` are the median, the 90th and the 99th
    percentile in seconds, `cost` is in slot-seconds, `waited`, `ran`, `lagged`
    and `woke` count nanoseconds; formulas stand in `quality`.
    """

    name: str
    capacity: int
    busy: int
    stuck: int
    pending_by_class: tuple[int, ...]
    workers_connected: int
    dispatched: int
    succeeded: int
    failed: int
    groups: tuple[WorkerGroupView, ...]
    paused: bool
    oldest_ready_at: Instant | None
    held: int = 0
    desired: int = 0
    reservations: int = 0
    priority_adherence: float = 1.0
    fixed_start_hit_rate: float = 1.0
    utilization: float = 0.0
    schedule_efficiency: float = 1.0
    waits: tuple[float, float, float] = (0.0, 0.0, 0.0)
    cost: float = 0.0
    waited: Spread = Spread()
    ran: Spread = Spread()
    lagged: Spread = Spread()
    suspended: int = 0
    woke: Spread = Spread()
    by_status: tuple[int, ...] = (0,) * 13
    waiting_for: tuple[str, ...] = ()
    unresponsive: int = 0
    workers_disconnected: int = 0
    sequences_held: int = 0
    lost_workers: tuple[LostWorkerView, ...] = ()
    ahead: int = 0
    snoozed: int = 0
    unstartable: int = 0
    """Ready tasks that no free slot would start. Only `with_refills` counts hung permits."""
    hung: int = 0
    """Aborted handlers that have outlived their leases; they count as busy."""
    of_paused_kinds: int = 0
    """Ready tasks whose kind is paused."""
    is_down: bool = False
    """Whether only a webhook that is down could start its tasks."""
    refilled_in: int | None = 0
    """Nanoseconds until buckets have supplied its ready tasks; None if never, or unknown."""


class TotalsView(msgspec.Struct, frozen=True, gc=False):
    """Counts since this leadership began; `entries` are by kind, the rest by outcome.

    `superseded` is part of `cancelled`.
    """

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
    entries: tuple[tuple[str, int], ...] = ()
    signals: tuple[tuple[str, int], ...] = ()
    compensations: tuple[tuple[str, int], ...] = ()
    superseded: int = 0
    snoozes: int = 0


class MemoryView(msgspec.Struct, frozen=True, gc=False):
    """Bytes that count against the limit, that limit, evicted payloads, and tasks held back."""

    used: int
    limit: int
    evicted: int
    held: int = 0


class SnapshotView(msgspec.Struct, frozen=True, gc=False):
    """Counts of all pools that the caller may see; `memory` only if those are all."""

    pools: tuple[PoolView, ...]
    live_tasks: int
    running: int
    pending: int
    totals: TotalsView
    workers_connected: int
    memory: MemoryView | None = None


class TenantView(msgspec.Struct, frozen=True, gc=False):
    """One tenant's tasks in one pool; `used` and `recent` are slot time in nanoseconds."""

    tenant: str
    pool: str
    pending: int
    ready: int
    running: int
    succeeded: int
    failed: int
    missed_or_shed: int
    used: int
    recent: int


class UnservedView(msgspec.Struct, frozen=True, gc=False):
    """Live tasks of one kind that no connected worker can run."""

    pool: str
    kind: str
    waiting_for: tuple[str, ...]
    count: int


class ServedView(msgspec.Struct, frozen=True, gc=False):
    """A pool's ready tasks apart from the unserved ones, and the oldest one's wait."""

    pool: str
    ready: int
    waited: int = 0
    waiting_for: tuple[str, ...] = ()


class LoadView(msgspec.Struct, frozen=True, gc=False):
    """The busiest tenants, the resources with their busiest values, and the kinds in use."""

    tenants: tuple[TenantView, ...]
    resources: tuple[ResourceView, ...]
    kinds: tuple[str, ...]
    unserved: tuple[UnservedView, ...] = ()
    lacking: dict[str, dict[str, int]] = {}
    """By resource and pool, the waiting tasks that need more than is left."""
    pools: tuple[str, ...] = ()
    memory_shortage: str = ""
    served: tuple[ServedView, ...] = ()


class KindView(msgspec.Struct, frozen=True, gc=False):
    """One kind of one pool.

    Attributes:
        record: None if nobody has declared it.
        workers: Connected workers that take it.
        waiting: Its ready tasks; None if the caller may not count them.
        nearest: If it has neither a record nor workers, a similar name that has.
        has_leftover_options: It has options, but its connected workers declare it without any.
    """

    pool: str
    name: str
    record: StoredKind | None
    workers: int
    waiting: int | None
    paused: bool
    nearest: str | None = None
    has_leftover_options: bool = False


class Declared(msgspec.Struct, frozen=True, gc=False):
    """The answer to a declaration of kinds: those whose records have changed."""

    changed: tuple[str, ...]


class CapacityDeclared(msgspec.Struct, frozen=True, gc=False):
    """The pools and resources whose declarations have changed, and what is not in effect."""

    pools: tuple[str, ...]
    resources: tuple[str, ...]
    warnings: tuple[str, ...]


Answer: TypeAlias = (
    Admitted
    | Done
    | IdleNames
    | Redriven
    | TaskView
    | TaskDetail
    | LoadView
    | JournalView
    | Page
    | Result
    | FromStore
    | PartPage
    | BulkResult
    | ScheduleView
    | tuple[ScheduleView, ...]
    | tuple[HoldView, ...]
    | tuple[OpenAlert, ...]
    | tuple[KindView, ...]
    | KindView
    | Declared
    | CapacityDeclared
    | Triggered
    | Backfilled
    | tuple[ResourceView, ...]
    | SnapshotView
    | tuple[WorkerView, ...]
    | ResourceView
    | Refusal
)


class Reply(msgspec.Struct, frozen=True, gc=False):
    """The one answer to a call."""

    call: int
    answer: Answer


class Results(msgspec.Struct, frozen=True, gc=False):
    """Task results for a waiting call.

    Attributes:
        call: The call that waits.
        results: Tasks that have ended.
        refusals: Named tasks that cannot be waited for.
        unknown: Named tasks that the engine does not hold: the loader asks the store for their
            results, within `scope`; not there = refused with `task_unknown`.
        scope: Pools the caller may use (None = all).
        last: Whether the call is over; `timed_out` says that its time was.
    """

    call: int
    results: list[Result]
    refusals: tuple[tuple[TaskRef, Refusal], ...] = ()
    unknown: tuple[TaskRef, ...] = ()
    scope: frozenset[str] | None = None
    last: bool = False
    timed_out: bool = False


class LastAttempt(msgspec.Struct, frozen=True, gc=False):
    """Whether a recorded step would give a task another attempt, unless it fails at `place`."""

    renewable: bool
    place: str = ""


class Lease(msgspec.Struct, frozen=True, gc=False):
    """One attempt handed to a worker; `spec` carries payload, kind, key, tags and so on.

    `waited` says for how long the task had been ready, nanoseconds. `journal_rows` is 0 unless a
    handler has written to the journal. `entries` are all its steps and waits, or none: then the
    worker fetches them. `last_attempt` is set if the budget has no attempt after this one.
    `evicted_bytes` is the length of a payload that only the store has, and `spec` lacks.
    `tried` names the calls that earlier attempts have tried and that may have no entry.
    `step_key_prefix` is that of the spec, if the task uses it. `created_at` is the task's, and so
    is `put_back`, which differs after each redrive. After the wall instant `send_by`, the lease
    must be given back instead of sent.
    """

    lease: int
    task_id: int
    attempt: int
    spec: TaskSpec
    ttl: int
    deadline_at: Instant | None = None
    progress: Progress | None = None
    parents: tuple[int, ...] = ()
    waited: int = 0
    journal_rows: int = 0
    entries: tuple[JournalEntry, ...] = ()
    journal_bytes: int = 0
    generation: int = 0
    last_attempt: LastAttempt | None = None
    evicted_bytes: int = 0
    tried: tuple[str, ...] = ()
    step_key_prefix: str = ""
    created_at: Instant = 0
    put_back: int = 0
    send_by: Instant | None = None


class Dispatch(msgspec.Struct, frozen=True, gc=False):
    """All leases that one session gets in one step."""

    session: int
    leases: list[Lease]


class CancelAttempt(msgspec.Struct, frozen=True, gc=False):
    """Handlers of one session that must stop: (lease, reason)."""

    session: int
    aborts: tuple[tuple[int, str], ...]
    has_expired: bool = False
    """Whether one of the leases expired for lack of heartbeats."""


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """Up to which Reports a session's reports are durable, and which beat was read last."""

    session: int
    reports: int
    heartbeats: int
    renewed_ms: int = 0


class Joined(msgspec.Struct, frozen=True, gc=False):
    """A session was opened; its worker's first message."""

    session: int
    slots: int
    lease_ttl: int
    token: bytes
    adopted: tuple[int, ...] = ()
    reports_seen: int = 0
    journal_limits: tuple[int, int] = (0, 0)
    """Most rows and bytes in one journal."""
    refused_kinds: tuple[tuple[str, Refusal], ...] = ()
    """The declarations that were refused, by name."""
    prefetch: int = 0
    """Most leases that it gets beyond its slots."""


class NotJoined(msgspec.Struct, frozen=True, gc=False):
    """A registration was refused."""

    session: int
    refusal: Refusal


class Dropped(msgspec.Struct, frozen=True, gc=False):
    """A session was replaced by its own resume: its stream must end."""

    session: int


class StatusEvent(msgspec.Struct, frozen=True, gc=False):
    """One transition, as watchers see it."""

    task_id: int
    pool: str
    key: str
    status: int
    attempt: int
    at: Instant
    message: str = ""
    progress: Progress | None = None
    superseded_by: int = 0
    failure: FailureInfo | None = None


class Scaled(msgspec.Struct, frozen=True, gc=False):
    """A pool wants another number of slots than before."""

    pool: str
    desired: int


class KindDeclared(msgspec.Struct, frozen=True, gc=False):
    """The record of a kind has changed; for the audit log."""

    pool: str
    name: str
    who: Declarer


class ScheduleRestored(msgspec.Struct, frozen=True, gc=False):
    """A schedule has returned to a connected worker's version; for the audit log."""

    pool: str
    name: str
    who: Declarer


class JournalNearlyFull(msgspec.Struct, frozen=True, gc=False):
    """A task's journal is near one of its limits."""

    task_id: int
    rows: int
    size: int


class DefaultLeftOut(msgspec.Struct, frozen=True, gc=False):
    """A task did not get an option that its kind declares, since it would have been invalid."""

    pool: str
    kind: str
    option: str
    why: str


class ParentForgotten(msgspec.Struct, frozen=True, gc=False):
    """A task of this kind was admitted with a condition on a parent whose end is not known."""

    kind: str
    parent: int


class SupersedeIgnored(msgspec.Struct, frozen=True, gc=False):
    """A subtask of this kind has `Supersede.WAITING`, which does not apply to subtasks."""

    kind: str


class TenantIgnored(msgspec.Struct, frozen=True, gc=False):
    """A submit of this kind named a tenant, and was a duplicate of a task of another."""

    kind: str


class DelayIgnored(msgspec.Struct, frozen=True, gc=False):
    """A task of this kind has a fixed start before the end of its delay."""

    kind: str


class MissPolicyIgnored(msgspec.Struct, frozen=True, gc=False):
    """A task of this kind is to end if it misses its fixed start, but has none."""

    kind: str


class CaughtUpLate(msgspec.Struct, frozen=True, gc=False):
    """An occurrence was created later than its template's expiry or deadline, and still runs."""

    schedule: str


class FindKeys(msgspec.Struct, frozen=True, gc=False):
    """Asks which of a schedule's keys finished tasks have; the event `KeysFound` answers."""

    schedule: str
    number: int
    keys: tuple[str, ...]


class ReadJournal(msgspec.Struct, frozen=True, gc=False):
    """Asks for a journal's first rows; the event `JournalRead` with this number brings them."""

    task_id: int
    number: int
    rows: int


class Publish(msgspec.Struct, frozen=True, gc=False):
    """This step's transitions in order, for watchers."""

    events: list[StatusEvent]


class Watching(msgspec.Struct, frozen=True, gc=False):
    """A watch was opened.

    Attributes:
        call: The call that opened it.
        ended: Events of named tasks that had ended before.
        unknown: Named tasks that the engine does not hold: the store may know their end.
    """

    call: int
    ended: tuple[StatusEvent, ...] = ()
    unknown: tuple[TaskRef, ...] = ()


Effect: TypeAlias = (
    Reply
    | Results
    | Dispatch
    | CancelAttempt
    | Receipt
    | Joined
    | NotJoined
    | Dropped
    | Publish
    | Scaled
    | KindDeclared
    | ScheduleRestored
    | JournalNearlyFull
    | DefaultLeftOut
    | ParentForgotten
    | SupersedeIgnored
    | TenantIgnored
    | DelayIgnored
    | MissPolicyIgnored
    | CaughtUpLate
    | ReadJournal
    | FindKeys
    | Watching
)
