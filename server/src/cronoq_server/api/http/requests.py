"""Schemas of HTTP request bodies and queries.

Unknown fields are refused, so a typo cannot silently select a default. Validation beyond the schema
is shared with gRPC.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from cronoq_server.api.http.names import (
    ActionName,
    CatchUpName,
    ConditionName,
    FoldName,
    GapName,
    MissPolicyName,
    OverlapName,
    PriorityName,
    StatusName,
    SupersedeName,
    Whole,
)
from cronoq_server.api.messages.validators import UINT32_MAX

Uint32: TypeAlias = Annotated[int, Meta(ge=0, le=UINT32_MAX)]


class Request(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Base class of request schemas."""


class NewDep(Request, kw_only=True):
    """A task to wait for: exactly one of `id` and `key`."""

    id: Whole | None = None
    key: str | None = None
    cond: ConditionName = "on_success"


class Retry(Request, kw_only=True):
    """When a failed attempt is tried again; a number that is 0 or absent is the pool's."""

    max_attempts: Annotated[Uint32, Meta(description="Attempts in total.")] = 0
    initial_backoff_s: Annotated[float, Meta(description="First backoff, in seconds.")] = 0.0
    multiplier: Annotated[float, Meta(description="Backoff factor per attempt.")] = 0.0
    max_backoff_s: Annotated[float, Meta(description="Longest backoff, in seconds.")] = 0.0
    jitter: Annotated[
        bool | None, Meta(description="Draw from zero to the backoff. Absent: the pool's.")
    ] = None
    inherit_jitter: Annotated[bool, Meta(description="The pool decides, despite `jitter`.")] = False


class TaskOptions(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The options of a task that look the same in requests and responses."""

    key: Annotated[
        str,
        Meta(description="Idempotency key; unique while the task is live or retained."),
    ] = ""
    deadline_in_s: Annotated[float | None, Meta(description="Soft deadline, from now.")] = None
    start_in_s: Annotated[float | None, Meta(description="Fixed start, from now.")] = None
    tolerance_s: Annotated[float | None, Meta(description="How late a fixed start may be.")] = None
    duration_hint_s: Annotated[float | None, Meta(description="Expected run time.")] = None
    timeout_s: Annotated[float | None, Meta(description="Longest run time of an attempt.")] = None
    resources: Annotated[dict[str, Uint32], Meta(description="Amounts taken while it runs.")] = {}
    tags: Annotated[dict[str, str], Meta(description="Arbitrary pairs for filtering.")] = {}
    labels: Annotated[dict[str, str], Meta(description="Labels that its worker must have.")] = {}
    tenant: Annotated[str, Meta(description="The tenant that it belongs to.")] = ""
    trace_context: Annotated[
        dict[str, str],
        Meta(description="W3C trace context. Absent: that of the request's headers."),
    ] = {}
    delay_s: Annotated[float | None, Meta(description="Not before, from now.")] = None
    expires_in_s: Annotated[
        float | None, Meta(description="Ends as `missed` if it has not started by then.")
    ] = None
    sequence: Annotated[
        str, Meta(description="Tasks with the same one run one at a time, in order.")
    ] = ""
    supersede: Annotated[
        SupersedeName | None,
        Meta(description="Cancels the waiting task of its sequence; `all`: the started one too."),
    ] = None
    max_delay_s: Annotated[
        float | None, Meta(description="Bounds `delay_s`, from the oldest submit it supersedes.")
    ] = None
    hold_on_failure: Annotated[bool, Meta(description="Its sequence stops if it fails.")] = False


class NewTask(TaskOptions, forbid_unknown_fields=True):
    """A task to submit. At most one of the three forms of its payload may be given.

    Options that are absent get the defaults that its kind declares.
    """

    kind: Annotated[str, Meta(description="Selects the handler. Absent: `default`.")] = ""
    pool: Annotated[str, Meta(description="Absent: `default`, or the only pool.")] = ""
    payload: Annotated[
        Raw | UnsetType,
        Meta(
            description="Any JSON value; its bytes are kept as they are sent. The content type is "
            "`application/json` unless another JSON type is given."
        ),
    ] = UNSET
    payload_text: Annotated[
        str | None,
        Meta(description="A text, kept as UTF-8; `text/plain; charset=utf-8` unless given."),
    ] = None
    payload_base64: Annotated[str | None, Meta(description="Any bytes, in base64.")] = None
    content_type: Annotated[str, Meta(description="Media type of the payload.")] = ""
    priority: Annotated[
        PriorityName | None, Meta(description="Priority class. Absent: its kind's, or `normal`.")
    ] = None
    deadline_unix_ns: Annotated[Whole | None, Meta(description="Soft deadline.")] = None
    start_unix_ns: Annotated[Whole | None, Meta(description="Fixed start.")] = None
    on_miss: Annotated[MissPolicyName, Meta(description="If the start is missed.")] = "run_late"
    retry: Annotated[Retry | None, Meta(description="Absent: its kind's, or the pool's.")] = None
    deps: Annotated[list[NewDep], Meta(description="Tasks that must end before.")] = []
    not_before_unix_ns: Annotated[Whole | None, Meta(description="Not before.")] = None
    inherited_priority: Annotated[
        PriorityName | None,
        Meta(
            description="A `priority` that equals this counts as absent. So a schedule's template "
            "that is read and put back still follows its kind."
        ),
    ] = None


class WaitRef(Request, kw_only=True):
    """A wait, by the fields of its open journal entry."""

    name: str
    attempt: Annotated[int, Meta(ge=0, lt=2**32)]


class NewSignal(Request, kw_only=True):
    """A signal for a task. At most one of the three forms of its payload may be given."""

    name: Annotated[str, Meta(description="The name that the handler receives it by.")]
    payload: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    payload_text: Annotated[str | None, Meta(description="A text, kept as UTF-8.")] = None
    payload_base64: Annotated[str | None, Meta(description="Any bytes, in base64.")] = None
    content_type: Annotated[str, Meta(description="Media type of the payload.")] = ""
    id: Annotated[str, Meta(description="Idempotency id; the task remembers its last 100.")] = ""
    wait: Annotated[
        WaitRef | None, Meta(description="Refuse the signal unless this open wait takes it.")
    ] = None


class NewBatch(Request, kw_only=True):
    """Tasks to submit together."""

    tasks: Annotated[list[NewTask], Meta(description="Parents need not come first.")]
    atomic: Annotated[
        bool,
        Meta(
            description="True: all are admitted or none, and members may depend on each other's "
            "keys. False: each is admitted or refused independently."
        ),
    ] = True


class BatchHead(Request, kw_only=True):
    """A `NewBatch` whose tasks are not read before their number is known to be within its limit.

    A body of 4 MiB has room for more than a million tasks, which would keep the server busy for
    many seconds and fill a gigabyte.
    """

    tasks: list[Raw]
    atomic: bool = True


class Search(Request, kw_only=True):
    """The conditions that a filter and a listing's query have under the same names."""

    text: Annotated[
        str, Meta(description="Part of a key, kind, tag, tenant, sequence or message.")
    ] = ""
    signature: Annotated[str, Meta(description="Signature of the message.")] = ""
    resource: Annotated[str, Meta(description="Needs this resource, or a value of it.")] = ""
    ended_since_unix_ns: Annotated[Whole | None, Meta(description="Ended then or later.")] = None
    ended_before_unix_ns: Annotated[Whole | None, Meta(description="Ended earlier.")] = None
    sequence: Annotated[str, Meta(description="In a sequence of this name.")] = ""
    without_tenant: Annotated[bool, Meta(description="Has no tenant.")] = False
    excluded_shards: Annotated[list[str], Meta(description="Treat these as unavailable.")] = []


class TaskFilter(Search):
    """The tasks that meet every given condition. An empty list is no condition."""

    pools: Annotated[list[str], Meta(description="Any of these.")] = []
    statuses: Annotated[list[StatusName], Meta(description="Any of these.")] = []
    kinds: Annotated[list[str], Meta(description="Any of these.")] = []
    keys: Annotated[list[str], Meta(description="Any of these.")] = []
    tags: Annotated[dict[str, str], Meta(description="All of these.")] = {}
    tenants: Annotated[list[str], Meta(description="Any of these.")] = []
    schedule: Annotated[str, Meta(description="Made by this schedule.")] = ""
    last_ids: Annotated[
        list[Whole],
        Meta(
            description="The highest id that may match in each shard, so that later tasks are "
            "spared. If any is given, nothing matches in a shard without one."
        ),
    ] = []


class BulkOrder(Request, kw_only=True):
    """An action to apply to one page of tasks."""

    action: ActionName
    filter: TaskFilter = msgspec.field(default_factory=TaskFilter)
    limit: Annotated[Uint32, Meta(description="Maximum tasks to change. 0: the limit.")] = 0
    after: Annotated[Whole, Meta(description="`next_after` of the call before.")] = 0
    dry_run: Annotated[bool, Meta(description="Count only.")] = False
    force: Annotated[bool, Meta(description="A cancel skips compensations.")] = False
    ids: Annotated[
        list[Whole] | UnsetType | None,
        Meta(
            description="Cancel exactly these tasks, in one step: at most 100, all of one shard. "
            "Give no other field but `action`. Empty or null: no task."
        ),
    ] = UNSET


class WaitOrder(Request, kw_only=True):
    """Tasks to wait for."""

    ids: Annotated[list[Whole], Meta(description="By id.")] = []
    keys: Annotated[list[str], Meta(description="By key.")] = []
    timeout_s: Annotated[
        float | None, Meta(description="Longest wait, capped at the server's limit.")
    ] = None
    without_output: Annotated[bool, Meta(description="Leave outputs out.")] = False


class Timing(Request, kw_only=True):
    """When a schedule's occurrences are."""

    cron: Annotated[
        str | None,
        Meta(description="5 fields, 6 with seconds first, or an alias such as `@hourly`."),
    ] = None
    every_s: Annotated[float, Meta(description="An interval instead of `cron`.")] = 0.0
    tz: Annotated[str, Meta(description="IANA time zone.")] = "UTC"
    gap: Annotated[GapName, Meta(description="Local times that are skipped.")] = "run_after"
    fold: Annotated[FoldName, Meta(description="Local times that come twice.")] = "first"
    start_unix_ns: Annotated[Whole | None, Meta(description="No occurrence is earlier.")] = None
    end_unix_ns: Annotated[Whole | None, Meta(description="No occurrence is later.")] = None
    jitter_s: Annotated[float, Meta(description="Longest delay of an occurrence.")] = 0.0
    both_days: Annotated[bool, Meta(description="A day must match both day fields.")] = False


class NewSchedule(Timing, kw_only=True):
    """A schedule; its name is in the path."""

    template: Annotated[NewTask, Meta(description="Task template for each occurrence.")]
    overlap: Annotated[OverlapName, Meta(description="If the last one has not ended.")] = "skip"
    catch_up: Annotated[CatchUpName, Meta(description="Occurrences missed.")] = "latest"
    paused: Annotated[bool, Meta(description="Whether to save it as paused.")] = False
    kind_defaults: Annotated[bool, Meta(description="Occurrences get their kind's defaults.")] = (
        True
    )


class SchedulePreview(Timing, kw_only=True):
    """A schedule whose next occurrences are wanted."""

    count: Annotated[Uint32, Meta(description="1 to 100. 0: 10.")] = 0


class Backfill(Request, kw_only=True):
    """A past range whose occurrences are to be made."""

    from_unix_ns: Annotated[Whole, Meta(description="Start, included.")]
    to_unix_ns: Annotated[Whole, Meta(description="End, not included, not in the future.")]
    dry_run: Annotated[bool, Meta(description="Count only.")] = False


class ResourceSize(Request, kw_only=True):
    """A new size for a resource; absent fields are unchanged."""

    permits: Annotated[Uint32 | None, Meta(description="Of a semaphore.")] = None
    rate: Annotated[float | None, Meta(description="Tokens per second of a bucket.")] = None
    burst: Annotated[Uint32 | None, Meta(description="Capacity of a token bucket.")] = None
    restore: Annotated[bool, Meta(description="Back to the configured size instead.")] = False


class OutboxRowFilter(Request, kw_only=True):
    """The outbox rows of one customer; a tenant or a tag is required."""

    tenant: Annotated[str, Meta(description="The tenant that their tasks would get.")] = ""
    tags: Annotated[dict[str, str], Meta(description="All of these.")] = {}
    dry_run: Annotated[bool, Meta(description="Only count.")] = False


class RefusedRows(Request, kw_only=True):
    """Refused rows of an outbox: either `keys` or `all`. A drop takes `matching` instead."""

    keys: Annotated[list[str], Meta(description="The rows with these keys.")] = []
    all: Annotated[bool, Meta(description="Every refused row.")] = False
    matching: Annotated[
        OutboxRowFilter | None, Meta(description="The rows that match, also those that wait.")
    ] = None


# Queries


class NoQuery(Request, kw_only=True):
    """An empty query."""


class KeyQuery(Request, kw_only=True):
    """A task by its key."""

    key: Annotated[str, Meta(description="The key.")]


class DetailQuery(Request, kw_only=True):
    """Which details to show."""

    entry_index: Annotated[
        Uint32 | None,
        Meta(description="Only this journal entry, from 0, and no payload or attempts."),
    ] = None


class KeyDetailQuery(DetailQuery, kw_only=True):
    """A task by its key, and which details to show."""

    key: Annotated[str, Meta(description="The key.")]


class CancelQuery(Request, kw_only=True):
    """How to cancel."""

    force: Annotated[
        bool, Meta(description="End it at once, without its or its subtasks' compensations.")
    ] = False
    release: Annotated[
        bool, Meta(description="Like `force`, and what follows it stops waiting for its handlers.")
    ] = False
    if_ended: Annotated[
        bool, Meta(description="Refuse a live task, so that `release` spares a redriven one.")
    ] = False


class KeyCancelQuery(CancelQuery, kw_only=True):
    """A task by its key, and how to cancel it."""

    key: Annotated[str, Meta(description="The key.")]


class SubmitQuery(Request, kw_only=True):
    """How to submit."""

    wait: Annotated[bool, Meta(description="Answer when the task has ended.")] = False
    wait_timeout_s: Annotated[
        float | None, Meta(description="Longest wait for the end, capped at the server's limit.")
    ] = None
    timeout_s: Annotated[
        float | None,
        Meta(description="How long to wait at a full queue, capped at the server's limit."),
    ] = None


class BatchQuery(Request, kw_only=True):
    """How to submit a batch."""

    timeout_s: Annotated[
        float | None,
        Meta(description="How long to wait at a full queue, capped at the server's limit."),
    ] = None


class WaitQuery(Request, kw_only=True):
    """How long to wait."""

    timeout_s: Annotated[
        float | None, Meta(description="Longest wait, capped at the server's limit.")
    ] = None


class KeyWaitQuery(WaitQuery, kw_only=True):
    """A task by its key, and how long to wait for it."""

    key: Annotated[str, Meta(description="The key.")]


class ListQuery(Search):
    """Which tasks to list. A repeated parameter matches any value; repeated tags must all match."""

    pool: list[str] = []
    status: list[StatusName] = []
    kind: list[str] = []
    key: list[str] = []
    tag: Annotated[list[str], Meta(description="`name=value`.")] = []
    tenant: list[str] = []
    schedule: str = ""
    starter: Annotated[Whole, Meta(description="Subtasks and compensations of this task.")] = 0
    after: Annotated[Whole, Meta(description="`next_after` of the page before.")] = 0
    limit: Annotated[Uint32, Meta(description="Page size. 0: the limit.")] = 0
    newest_first: bool = False


class TaskListQuery(ListQuery):
    """Which tasks to list. A repeated parameter matches any value; repeated tags must all match."""

    payload_previews: Annotated[
        bool, Meta(description="Add the start of each payload; a page then has at most 100 tasks.")
    ] = False


class PageQuery(Request, kw_only=True):
    """Which entries to list. Without parameters, schedules and workers fill a message."""

    pool: str = ""
    text: Annotated[str, Meta(description="Part of the name, in any case.")] = ""
    after: Annotated[str, Meta(description="`next_after` of the page before.")] = ""
    limit: Annotated[Uint32, Meta(description="Page size. 0: the limit.")] = 0


class WatchQuery(Request, kw_only=True):
    """Which events to stream."""

    pool: list[str] = []
    id: list[Whole] = []
    key: list[str] = []
    all_transitions: Annotated[bool, Meta(description="Include non-terminal statuses.")] = False
    after_cursor: Annotated[
        str, Meta(description="Resume after this; the header `Last-Event-ID` overrides it.")
    ] = ""


class ScheduleQuery(Request, kw_only=True):
    """Which of several schedules with one name."""

    pool: Annotated[str, Meta(description="The pool of its tasks.")] = ""


class ResumeQuery(ScheduleQuery, kw_only=True):
    """How to resume a schedule."""

    repair_chain: Annotated[
        bool, Meta(description="Also if `queue_on_success` has stopped it.")
    ] = False


class NextQuery(ScheduleQuery, kw_only=True):
    """How many occurrences to compute."""

    count: Annotated[Uint32, Meta(description="1 to 100. 0: 10.")] = 0
