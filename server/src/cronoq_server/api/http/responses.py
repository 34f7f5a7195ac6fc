"""Schemas of HTTP responses.

Optional fields are omitted when empty. Required fields are always present.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from cronoq_server.api.http.names import (
    CatchUpName,
    ConditionName,
    Digits,
    EntryKindName,
    EntryStateName,
    FoldName,
    GapName,
    MissPolicyName,
    OverlapName,
    PriorityName,
    StatusName,
)
from cronoq_server.api.http.requests import TaskOptions

Counted: TypeAlias = Annotated[int, Meta(ge=0)]
Shards: TypeAlias = Annotated[
    list[str], Meta(description="Shards that could not be reached. Empty: all were.")
]
Compensating = Annotated[
    bool, Meta(description="It will not succeed, and stays live until its compensations end.")
]
SupersededBy = Annotated[
    Digits | None, Meta(description="The task that cancelled it by superseding it.")
]
NextPage = Annotated[
    str | None, Meta(description="`after` of the next page. Absent: there are no more.")
]
ValuesOmitted = Annotated[
    Counted, Meta(description="Resource values left out; `/v1/load` finds them by name.")
]


class Answer(msgspec.Struct, omit_defaults=True, gc=False):
    """Base class of response schemas."""


class ErrorBody(Answer, kw_only=True):
    """Why a call was refused.

    `code` is the HTTP status. `reason` is listed in the error reference; clients fall back to
    `code` for reasons they do not know.
    """

    code: int
    reason: str
    message: Annotated[str, Meta(description="Human-readable; names the field and the limit.")]
    field: Annotated[str | None, Meta(description="The field that is wrong.")] = None
    details: Annotated[dict[str, str], Meta(description="Further facts.")]


class Error(Answer, kw_only=True):
    """A refusal."""

    error: ErrorBody


class Progress(Answer, kw_only=True):
    """Progress reported by a handler."""

    fraction: Annotated[float | None, Meta(description="0 to 1.")] = None
    data: Annotated[Raw | UnsetType, Meta(description="If its bytes are JSON.")] = UNSET
    data_text: Annotated[str | None, Meta(description="If they are text.")] = None
    data_base64: Annotated[str | None, Meta(description="If they are neither.")] = None


class Failure(Answer, kw_only=True):
    """What a handler says about its failure for programs."""

    code: Annotated[str | None, Meta(description="Such as `out_of_stock`.")] = None
    details: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET


class Task(Answer, kw_only=True):
    """The current state of a task."""

    id: Digits
    status: StatusName
    pool: str
    kind: str
    priority: PriorityName
    key: str | None = None
    attempt: Annotated[Counted, Meta(description="Number of the last attempt.")]
    max_attempts: Counted
    created_unix_ns: Digits
    started_unix_ns: Annotated[Digits | None, Meta(description="Start of the last attempt.")] = None
    finished_unix_ns: Digits | None = None
    next_run_unix_ns: Digits | None = None
    attempt_ended_unix_ns: Annotated[
        Digits | None, Meta(description="When the last attempt of a retrying task ended.")
    ] = None
    message: str | None = None
    output_available: bool = False
    tenant: str | None = None
    schedule: str | None = None
    tags: dict[str, str] = {}
    labels: dict[str, str] = {}
    progress: Progress | None = None
    waiting_for: Annotated[list[str], Meta(description="Why it has not started.")] = []
    worker: Annotated[str | None, Meta(description="The worker that runs it.")] = None
    starter: Annotated[Digits | None, Meta(description="The task whose subtask it is.")] = None
    journal: Annotated[Counted, Meta(description="Rows in its journal.")] = 0
    compensating: Compensating = False
    sequence: str | None = None
    sequence_head: Annotated[
        Digits | None, Meta(description="The task that its sequence waits for.")
    ] = None
    superseded_by: SupersededBy = None
    failure: Failure | None = None
    snoozed: Annotated[bool, Meta(description="It snoozed, or is held back for memory.")] = False
    payload_preview: Annotated[
        str | None, Meta(description="The start of its payload, in a listing that asks for it.")
    ] = None
    unavailable_shards: Shards = []


class TaskPage(Answer, kw_only=True):
    """One page of a listing. It may be short or empty and still not be the last."""

    tasks: list[Task]
    next_after: Annotated[
        Digits | None, Meta(description="Pass as `after` for the next page. null: this is the last")
    ]
    unavailable_shards: Shards


class Result(Answer, kw_only=True):
    """How a task ended. Its output has one of three forms, by its content type."""

    id: Digits
    status: StatusName
    message: str | None = None
    output_available: bool
    content_type: str | None = None
    output: Annotated[Raw | UnsetType, Meta(description="If it is JSON.")] = UNSET
    output_text: Annotated[str | None, Meta(description="If it is text.")] = None
    output_base64: Annotated[str | None, Meta(description="If it is neither.")] = None
    superseded_by: SupersededBy = None
    failure: Failure | None = None
    unavailable_shards: Shards = []


class Submitted(Answer, kw_only=True):
    """A task that was admitted."""

    id: Digits
    duplicate: Annotated[bool, Meta(description="Whether its key had a task already.")]
    result: Annotated[Result | None, Meta(description="If it was waited for and has ended.")] = None


class Outcome(Answer, kw_only=True):
    """The outcome for one task of a batch: an id or an error."""

    id: Digits | None = None
    duplicate: bool | None = None
    error: ErrorBody | None = None


class SubmittedBatch(Answer, kw_only=True):
    """The outcomes of a batch, in request order."""

    tasks: list[Outcome]


class Cancelled(Answer, kw_only=True):
    """Outcome of a cancellation."""

    cancelled: Annotated[bool, Meta(description="Whether the task is cancelled, or will be.")]
    compensating: Compensating = False
    released: Annotated[bool, Meta(description="The call released what waited for its tree.")] = (
        False
    )


class Retried(Answer, kw_only=True):
    """Outcome of a redrive."""

    retried: Annotated[bool, Meta(description="Whether the task was requeued.")]


class Deleted(Answer, kw_only=True):
    """Outcome of a deletion."""

    deleted: Annotated[bool, Meta(description="Whether there was a task to delete.")]


class Bulked(Answer, kw_only=True):
    """What one step of a bulk call did."""

    matched: Counted
    changed: Counted
    skipped_subtasks: Annotated[Counted, Meta(description="Of a redrive; not in `matched`.")] = 0
    refused: Annotated[Counted, Meta(description="Matched tasks that cannot be changed.")] = 0
    unchanged: Annotated[Counted, Meta(description="Of a reschedule: already as wanted.")] = 0
    repeated_steps: Annotated[
        Counted, Meta(description="Of a redrive's dry run: finished steps that would run again.")
    ] = 0
    warnings: Annotated[list[str], Meta(description="About tasks or outbox rows, for people.")] = []
    last_end_unix_ns: Annotated[
        Digits | None,
        Meta(description="Of a redrive or deletion with `last_ids`: the latest end that it found."),
    ] = None
    cancelled_ids: Annotated[list[Digits], Meta(description="Of `ids`: those in `changed`.")] = []
    refused_by_cause: Annotated[
        dict[str, Counted], Meta(description="Of a reschedule or cancel: refused tasks by cause.")
    ] = msgspec.field(default_factory=dict)
    next_after: Annotated[
        Digits | None, Meta(description="Pass as `after` to continue. null: there is nothing left.")
    ]
    unavailable_shards: Shards


class Attempt(Answer, kw_only=True):
    """One attempt that did not succeed."""

    number: Counted
    worker: str
    started_unix_ns: Digits
    ended_unix_ns: Digits
    outcome: str
    message: str


class Parent(Answer, kw_only=True):
    """A task that another one waits for."""

    id: Digits | None = None
    key: str | None = None
    cond: ConditionName
    status: Annotated[StatusName | None, Meta(description="Absent: no longer known.")] = None


class Dep(Answer, kw_only=True):
    """A dependency as submitted."""

    id: Digits | None = None
    key: str | None = None
    cond: ConditionName


class RetryPolicy(Answer, kw_only=True):
    """When a failed attempt is tried again; 0 or null: the pool's."""

    max_attempts: Counted
    initial_backoff_s: float
    multiplier: float
    max_backoff_s: float
    jitter: bool
    inherit_jitter: bool = False


class Spec(TaskOptions):
    """The spec as submitted. Its payload has one of three forms, by its type."""

    kind: str
    pool: str
    priority: PriorityName
    on_miss: MissPolicyName
    payload: Annotated[Raw | UnsetType, Meta(description="If it is JSON.")] = UNSET
    payload_text: Annotated[str | None, Meta(description="If it is text.")] = None
    payload_base64: Annotated[str | None, Meta(description="If it is neither.")] = None
    content_type: str | None = None
    deadline_unix_ns: Digits | None = None
    start_unix_ns: Digits | None = None
    retry: RetryPolicy | None = None
    deps: list[Dep] = msgspec.field(default_factory=list)
    inherited_priority: Annotated[
        PriorityName | None,
        Meta(description="Repeats `priority` if a schedule's template follows its kind's."),
    ] = None
    not_before_unix_ns: Digits | None = None


class JournalEntry(Answer, kw_only=True):
    """A step, wait, signal, compensation or restart. Its content has one of three forms."""

    name: str
    kind: EntryKindName
    state: EntryStateName
    at_unix_ns: Annotated[Digits, Meta(description="When it reached this state.")]
    attempt: Counted
    content: Annotated[Raw | UnsetType, Meta(description="If it is JSON.")] = UNSET
    content_text: Annotated[str | None, Meta(description="If it is text.")] = None
    content_base64: Annotated[str | None, Meta(description="If it is neither.")] = None
    content_type: str | None = None
    content_omitted: Annotated[bool, Meta(description="The content did not fit.")] = False
    limit_unix_ns: Annotated[Digits | None, Meta(description="Latest end of the wait.")] = None
    signal: Annotated[str | None, Meta(description="What a receive waits for.")] = None
    task_id: Annotated[Digits | None, Meta(description="The subtask.")] = None
    status: Annotated[StatusName | None, Meta(description="How the subtask ended.")] = None
    message: str | None = None
    began_unix_ns: Annotated[Digits | None, Meta(description="Absent: unknown.")] = None
    first: Annotated[str | None, Meta(description="The `first` that it is part of.")] = None
    tries: Annotated[Counted, Meta(description="Of a step with its own retry policy.")] = 0
    error_type: Annotated[str | None, Meta(description="Of the step's last error.")] = None
    generation: Annotated[Counted, Meta(description="Part of a step's idempotency key.")] = 0
    superseded_by: Annotated[Digits | None, Meta(description="The subtask's successor.")] = None
    failure: Failure | None = None


class Signalled(Answer, kw_only=True):
    """Outcome of a signal."""

    duplicate: Annotated[bool, Meta(description="Whether the task had one with this id already.")]


class QueuePosition(Answer, kw_only=True):
    """Where a ready task stands in its pool's queue."""

    waited_s: Annotated[float, Meta(description="Since it became ready.")]
    ahead: Annotated[Counted | None, Meta(description="Estimated tasks before it.")] = None
    start_in_s: Annotated[float | None, Meta(description="Estimated time to its start.")] = None


class TaskDetail(Answer, kw_only=True):
    """Everything known of a task."""

    task: Task
    spec: Spec
    attempts: list[Attempt]
    parents: list[Parent]
    children: Annotated[list[Digits], Meta(description="The first 100.")]
    queue: Annotated[QueuePosition | None, Meta(description="If it is ready.")] = None
    signature: Annotated[str | None, Meta(description="Of its message, for searches.")] = None
    entries: Annotated[list[JournalEntry], Meta(description="Its journal, oldest first.")] = []
    entries_omitted: Annotated[Counted, Meta(description="Older entries that did not fit.")] = 0
    unavailable_shards: Shards = []


class Event(Answer, kw_only=True):
    """A change of a task's status."""

    id: Digits
    pool: str
    key: str | None = None
    status: StatusName
    attempt: Counted
    at_unix_ns: Digits
    message: str | None = None
    progress: Progress | None = None
    superseded_by: SupersededBy = None
    failure: Failure | None = None


class WaitLine(Answer, kw_only=True):
    """One line of a wait for many: a result, or why there is none for a task."""

    result: Result | None = None
    id: Digits | None = None
    key: str | None = None
    error: ErrorBody | None = None


class Schedule(Answer, kw_only=True):
    """The current state of a schedule."""

    name: str
    cron: str
    tz: str
    pool: str
    kind: str
    overlap: OverlapName
    gap: GapName
    fold: FoldName
    catch_up: CatchUpName
    paused: bool
    next_unix_ns: Annotated[Digits | None, Meta(description="Absent: never again.")] = None
    last_task_id: Digits | None = None
    skipped_unix_ns: Annotated[Digits | None, Meta(description="The last skip.")] = None
    skip_reason: str | None = None
    quarantined: Annotated[
        bool, Meta(description="Its stored row cannot be read, so only its name is known.")
    ] = False
    every_s: Annotated[float, Meta(description="Its interval, if `cron` is empty.")] = 0.0
    warnings: Annotated[list[str], Meta(description="Settings without the intended effect.")] = []
    undeclared: Annotated[bool, Meta(description="It has left the workers' code.")] = False
    chain_broken: Annotated[bool, Meta(description="`queue_on_success` has stopped it.")] = False


class ScheduleDetail(Answer, kw_only=True):
    """A schedule in full."""

    schedule: Schedule
    template: Spec
    skipped: Annotated[Counted, Meta(description="Occurrences skipped.")]
    chain_broken: bool
    start_unix_ns: Digits | None = None
    end_unix_ns: Digits | None = None
    jitter_s: float = 0.0
    both_days: bool = False
    unavailable_shards: Shards = []
    kind_defaults: Annotated[bool, Meta(description="Occurrences get their kind's defaults.")]


class Schedules(Answer, kw_only=True):
    """The schedules, by name."""

    schedules: list[Schedule]
    next_after: NextPage = None
    unavailable_shards: Shards


class Removed(Answer, kw_only=True):
    """Outcome of a removal."""

    removed: bool


class Triggered(Answer, kw_only=True):
    """The occurrence that was made."""

    task_id: Digits


class Backfilled(Answer, kw_only=True):
    """Outcome of a backfill."""

    created: Counted
    next_unix_ns: Annotated[
        Digits | None, Meta(description="Where to continue. null: the range is done.")
    ]
    warnings: Annotated[list[str], Meta(description="Of occurrences that will be skipped.")] = []


class Occurrences(Answer, kw_only=True):
    """The next occurrences, in order."""

    at_unix_ns: list[Digits]


class Classes(Answer, kw_only=True):
    """Pending tasks by priority."""

    critical: Counted
    high: Counted
    normal: Counted
    low: Counted


class WorkerGroup(Answer, kw_only=True):
    """Workers of one pool with equal labels."""

    labels: dict[str, str]
    capacity: Counted
    busy: Counted


class LostWorker(Answer, kw_only=True):
    """A worker whose connection broke within the last hour, and that has not returned."""

    name: str
    lost_unix_ns: Digits
    attempts: Annotated[Counted, Meta(description="Attempts that it ran at that time.")]
    leases: Annotated[Counted, Meta(description="Those whose leases have not expired yet.")]


class Pool(Answer, kw_only=True):
    """Statistics of one pool; counters run since the leader took over."""

    name: str
    paused: bool
    capacity: Counted
    busy: Counted
    held: Counted
    desired: Counted
    pending_by_class: Classes
    reservations: Counted
    dispatched: Counted
    succeeded: Counted
    failed: Counted
    priority_adherence: float
    fixed_start_hit_rate: float
    utilization: float
    schedule_efficiency: float
    wait_p50_s: float
    wait_p90_s: float
    wait_p99_s: float
    cost: float
    workers_connected: Counted
    workers_disconnected: Annotated[Counted, Meta(description="Gone, and still holding leases.")]
    groups: Annotated[list[WorkerGroup], Meta(description="At most the 100 largest.")]
    groups_omitted: Counted = 0
    lost_workers: list[LostWorker] = []
    missed_or_shed: Annotated[Counted, Meta(description="Not part of `failed`.")] = 0
    snoozed: Annotated[
        Counted, Meta(description="Retrying tasks that are snoozed or held back.")
    ] = 0
    oldest_ready_s: float
    ready: Counted
    of_paused_kinds: Annotated[Counted, Meta(description="Ready tasks whose kind is paused.")] = 0
    retrying: Counted
    waiting_for: Annotated[list[str], Meta(description="Why its oldest ready task waits.")]


class Pools(Answer, kw_only=True):
    """The pools, by name."""

    pools: list[Pool]
    unavailable_shards: Shards


class Totals(Answer, kw_only=True):
    """Counters since the leader took over."""

    submitted: Counted
    dispatched: Counted
    succeeded: Counted
    failed: Counted
    dead_lettered: Counted
    cancelled: Counted
    skipped: Counted
    missed: Counted
    shed: Counted
    retries: Counted
    timeouts: Counted
    lease_expiries: Counted
    stale_completions: Counted


class Resource(Answer, kw_only=True):
    """A limit that tasks share across pools."""

    name: str
    kind: str
    permits: Counted
    rate: float
    burst: Counted
    held: Counted
    tokens: float
    waiting: Counted
    overridden: bool
    per_value: bool
    values: Annotated[Counted, Meta(description="Values in use, if `per_value`.")] = 0


class Resources(Answer, kw_only=True):
    """The configured resources and their busiest values."""

    resources: list[Resource]
    values_omitted: ValuesOmitted = 0
    unavailable_shards: Shards


class Snapshot(Answer, kw_only=True):
    """Statistics of the whole server or cluster."""

    pools: list[Pool]
    live_tasks: Counted
    running: Counted
    pending: Counted
    totals: Totals
    workers_connected: Counted
    resources: list[Resource]
    values_omitted: ValuesOmitted = 0
    unavailable_shards: Shards


class Worker(Answer, kw_only=True):
    """One connected session."""

    id: Digits
    name: str
    pool: str
    labels: dict[str, str]
    kinds: Annotated[list[str], Meta(description="Empty: any.")]
    slots: Counted
    busy: Counted
    connected_unix_ns: Digits
    sdk: str
    unresponsive: Annotated[bool, Meta(description="Its heartbeat is overdue.")] = False
    known_kinds: Annotated[
        list[str], Meta(description="If it takes any kind: those that it knows.")
    ] = []
    outage: Annotated[str, Meta(description="Of a webhook: why its endpoint is down.")] = ""
    prefetch: Annotated[Counted, Meta(description="Most leases it may hold beyond its slots.")] = 0
    ahead: Annotated[Counted, Meta(description="Leases that wait in it for a slot.")] = 0
    hung: Annotated[Counted, Meta(description="Aborted handlers that do not return.")] = 0


class Workers(Answer, kw_only=True):
    """The sessions, by number."""

    workers: list[Worker]
    next_after: NextPage = None
    unavailable_shards: Shards


class RefusedRow(Answer, kw_only=True):
    """A row of an outbox that did not become a task."""

    key: str
    pool: str
    reason: str
    message: str


class Outbox(Answer, kw_only=True):
    """One outbox, over the pools of all shards."""

    name: str
    error: Annotated[str | None, Meta(description="Why its rows cannot be relayed.")] = None
    waiting: Counted
    oldest_s: Annotated[float, Meta(description="Age of the oldest waiting row.")]
    refused: Counted
    refused_rows: Annotated[list[RefusedRow], Meta(description="The newest 20.")]
    wait_reason: Annotated[
        str | None, Meta(description="Why a waiting row of the answering shard was not admitted.")
    ] = None


class Outboxes(Answer, kw_only=True):
    """The configured outboxes."""

    outboxes: list[Outbox]


class RowsChanged(Answer, kw_only=True):
    """How many refused rows were put back or deleted."""

    changed: Counted
    warnings: Annotated[list[str], Meta(description="What they may do to newer tasks.")] = []
