"""The engine's inputs.

An event is either a caller's intent (`Submit`, `Cancel`, `Wait` …), which carries a `call`
number that the answer will name, or a fact (`WorkerJoined`, `AttemptsReported`, `Released` …).
Reads are events too, so that no reader can see what a crash could take back.

`scope` on an intent holds the pools its caller may use (None = all): a task outside of them is
answered as if it did not exist. `Submit.found` holds what the driver looked up in the store before
the event entered, for keys and parents that the engine no longer holds (`Engine.wants` names
them). Reads of tasks that only the store holds are completed after the step, by the loader.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import TypeAlias

import msgspec

from cronoq_server.engine.model import (
    BulkAction,
    Declaration,
    Declarer,
    Duration,
    EngineSettings,
    ErrorReason,
    FailureInfo,
    Instant,
    Pairs,
    PoolSettings,
    Progress,
    Rescheduling,
    ResourceSettings,
    RetryPolicy,
    Rewind,
    ScheduleSpec,
    TaskFilter,
    TaskRef,
    TaskSpec,
)
from cronoq_server.engine.mutations import (
    JournalEntry,
    KeysReplaced,
    OpenAlert,
    Output,
    StoredTask,
    Unhandled,
)
from cronoq_server.engine.schedules.cron import Calendar

Scope: TypeAlias = frozenset[str] | None
Found: TypeAlias = dict[TaskRef, StoredTask] | None


class SubmitMode(IntEnum):
    """How the tasks of one submit belong together."""

    ONE = 1
    """A single task; parks if its pool is full and the overflow policy is `wait`."""
    BATCH = 2
    """All or none; parks likewise."""
    MANY = 3
    """Independent tasks; never parks."""


class Submit(msgspec.Struct, frozen=True, gc=False):
    """Submits tasks.

    Attributes:
        call: Number of the call that waits for the answer.
        specs: Validated specs, in the caller's order.
        mode: How they belong together.
        until: Mono instant up to which the call may be parked.
        scope: Pools the caller may use.
        found: Finished tasks that the store holds under these keys or dependency ids.
        tenant: The tenant that the caller is bound to; another tenant's task cannot serve as
            duplicate or parent. None = bound to none.
        stop_reasons: In mode `MANY`, a task whose predecessor is refused for one of these ends the
            call: all later tasks share its refusal, so that they can be sent again in order.
    """

    call: int
    specs: list[TaskSpec]
    mode: SubmitMode
    until: Instant
    scope: Scope = None
    found: Found = None
    tenant: str | None = None
    stop_reasons: frozenset[ErrorReason] = frozenset()


class Cancel(msgspec.Struct, frozen=True, gc=False):
    """Cancels a task; `force` skips its compensations, and `release` also frees its followers.

    With `if_ended`, a live task is refused.
    """

    call: int
    target: TaskRef
    scope: Scope = None
    force: bool = False
    release: bool = False
    if_ended: bool = False


class Get(msgspec.Struct, frozen=True, gc=False):
    """What is known of a task; with `detail` also its attempts, parents and children."""

    call: int
    target: TaskRef
    detail: bool = False
    scope: Scope = None


class GetRelatives(msgspec.Struct, frozen=True, gc=False):
    """What the engine knows of the parents and children of a task that was read from the store."""

    call: int
    task: StoredTask


class ListTasks(msgspec.Struct, frozen=True, gc=False):
    """One page of live and finished tasks in id order."""

    call: int
    filter: TaskFilter
    after: int
    limit: int
    newest_first: bool = False
    scope: Scope = None


class Histories(msgspec.Struct, frozen=True):
    """What the store holds of the journals of tasks to be redriven, and of their subtasks.

    Attributes:
        journals: The rows of each task that has any; a damaged journal is left out.
        subtasks: The subtasks that the redrives would reopen, at any depth.
        outputs: The outputs of those that have succeeded.
        starters: The starters above a subtask that is redriven by its id, live or finished.
        too_large: Tasks whose subtasks were not all read, since they would not fit in memory.
        unchecked: Tasks of which not all subtasks that stay behind were read.
        repaired: Compensations that the redrives forget as failed, but that have succeeded since.
        gone: Forgotten subtasks that were pruned or deleted.
        unresumable: Siblings of a named subtask in whose trees one is gone or has compensated.
    """

    journals: dict[int, Sequence[JournalEntry]] = {}
    subtasks: dict[int, StoredTask] = {}
    outputs: dict[int, Output] = {}
    starters: dict[int, StoredTask] = {}
    too_large: set[int] = set()
    unchecked: set[int] = set()
    repaired: set[int] = set()
    gone: set[int] = set()
    unresumable: set[int] = set()


class Redrive(msgspec.Struct, frozen=True, gc=False):
    """Requeues a task that ended without success, with a fresh attempt budget.

    `found` holds the whole stored task, payload included, and those of its parents that have ended.
    """

    call: int
    target: TaskRef
    scope: Scope = None
    found: Found = None
    rewind: Rewind | None = None
    dry_run: bool = False
    histories: Histories | None = None


class Delete(msgspec.Struct, frozen=True, gc=False):
    """Deletes a finished task."""

    call: int
    target: TaskRef
    scope: Scope = None
    found: Found = None


class ReplaceKeys(msgspec.Struct, frozen=True, gc=False):
    """Has the store replace keys in the dependencies of finished tasks."""

    call: int
    replacement: KeysReplaced


class ForgetBuckets(msgspec.Struct, frozen=True, gc=False):
    """Forgets values of token buckets, such as `quota:acme`, unless a live task needs them."""

    call: int
    names: tuple[str, ...]


class ListIdleNames(msgspec.Struct, frozen=True, gc=False):
    """Asks for the `IdleNames`."""

    call: int


class ForgetIdleNames(msgspec.Struct, frozen=True, gc=False):
    """Forgets those of some `IdleNames` that are still idle, but refills no bucket."""

    call: int
    tenants: tuple[str, ...]
    buckets: tuple[str, ...]


class ForgetCustomer(msgspec.Struct, frozen=True, gc=False):
    """Forgets the statistics of idle tenants, and the sizes of values whose resource is gone."""

    call: int
    tenants: tuple[str, ...]
    values: tuple[str, ...]


class Bulk(msgspec.Struct, frozen=True, gc=False):
    """Applies an action to one page of the tasks that match a filter.

    Attributes:
        call: Number of the call that waits for the answer.
        filter: Which tasks.
        action: What is done to them.
        limit: Most tasks matched by this page, unless a redrive needs a later parent.
        after: The page's cursor; 0 = from the beginning.
        dry_run: Whether only to count.
        scope: Pools the caller may use.
        found: For `RETRY`: the page of finished tasks, whole, in id order.
        found_next: The store's cursor after them; 0 = no more.
        parents: Those of their parents that have ended, by the id or key that refers to them.
        histories: For `RETRY`: their journals and subtasks.
        rewind: For `RETRY`: where each task continues.
        force: For `CANCEL`: whether compensations are skipped.
        selected: For live tasks: the page's ids, if its text was looked for in evicted messages.
            For `DELETE`: if given, other tasks do not match.
        kept: For `DELETE`: the ids of tasks to refuse.
        change: For `RESCHEDULE`: what changes.
        earlier_parents: For a dry `RETRY`: the ids of `parents` that earlier pages have matched.
        revived: In their place, if known: all tasks that earlier pages would have made live.
        caller_limit: The limit in the request; 0: none. A redrive's page may grow up to it, and
            a cancel's page that reaches it counts as the last.
        lacks_parents: For `RETRY`: whether `found` had no room for a selected later parent.
        last_id: Tasks with higher ids do not match; None = no bound.
        ids: For `CANCEL`: if given, only these tasks match, and all of them make one page.
    """

    call: int
    filter: TaskFilter
    action: BulkAction
    limit: int
    after: int = 0
    dry_run: bool = False
    scope: Scope = None
    found: tuple[StoredTask, ...] | None = None
    found_next: int = 0
    parents: Found = None
    histories: Histories | None = None
    rewind: Rewind | None = None
    force: bool = False
    selected: tuple[int, ...] | None = None
    kept: frozenset[int] = frozenset()
    change: Rescheduling | None = None
    earlier_parents: frozenset[int] = frozenset()
    revived: set[int] | None = None
    caller_limit: int = 0
    lacks_parents: bool = False
    last_id: int | None = None
    ids: tuple[int, ...] | None = None

    def covers(self, task_id: int) -> bool:
        """Whether a task is within `last_id`."""
        return self.last_id is None or task_id <= self.last_id

    def cursor(self, following: int) -> int:
        """The cursor after a page; 0 if no task behind it is covered."""
        return following if self.covers(following + 1) else 0


class Reschedule(msgspec.Struct, frozen=True, gc=False):
    """Changes the start or the priority of a waiting task."""

    call: int
    target: TaskRef
    change: Rescheduling
    dry_run: bool = False
    scope: Scope = None


class PutSchedule(msgspec.Struct, frozen=True):
    """Creates or replaces a schedule.

    The API layer parses `calendar`, because that reads zone data; an interval has none.
    """

    call: int
    spec: ScheduleSpec
    calendar: Calendar | None
    paused: bool = False
    scope: Scope = None
    keeps_broken_chain: bool = False


class RemoveSchedule(msgspec.Struct, frozen=True, gc=False):
    """A schedule is removed; what it has created stays."""

    call: int
    name: str
    scope: Scope = None


class GetSchedule(msgspec.Struct, frozen=True, gc=False):
    """Reads the state of one schedule."""

    call: int
    name: str
    scope: Scope = None


class ListSchedules(msgspec.Struct, frozen=True, gc=False):
    """The first `limit` schedules after a name and pool whose names contain `text`, by name."""

    call: int
    scope: Scope = None
    after: tuple[str, str] | None = None
    limit: int | None = None
    text: str = ""


class PauseSchedule(msgspec.Struct, frozen=True, gc=False):
    """Pauses or resumes a schedule; `repairs_chain` also replaces a broken chain."""

    call: int
    name: str
    paused: bool
    scope: Scope = None
    repairs_chain: bool = False


class TriggerSchedule(msgspec.Struct, frozen=True, gc=False):
    """One occurrence now, whatever the schedule's times."""

    call: int
    name: str
    scope: Scope = None


class BackfillSchedule(msgspec.Struct, frozen=True, gc=False):
    """Creates the occurrences from `start` to `end` (wall time, inclusive).

    It looks at no more than `limit` of them; 0 = `backfill_max`.
    """

    call: int
    name: str
    start: Instant
    end: Instant
    dry_run: bool = False
    scope: Scope = None
    found: Found = None
    limit: int = 0


class SetPoolPaused(msgspec.Struct, frozen=True, gc=False):
    """Pauses or resumes a pool."""

    call: int
    pool: str
    paused: bool


class DeclareKinds(msgspec.Struct, frozen=True, gc=False):
    """Declares kinds of one pool, all or none; no name occurs twice."""

    call: int
    pool: str
    declarations: tuple[Declaration, ...]
    who: Declarer = Declarer()


class RemoveKind(msgspec.Struct, frozen=True, gc=False):
    """Removes a kind's record. Answered with `Done(whether there was one)`."""

    call: int
    pool: str
    name: str


class SetKindPaused(msgspec.Struct, frozen=True, gc=False):
    """Pauses or resumes a kind."""

    call: int
    pool: str
    name: str
    paused: bool


class GetKind(msgspec.Struct, frozen=True, gc=False):
    """Shows one kind. Without `with_tasks`, the answer reveals nothing about tasks."""

    call: int
    pool: str
    name: str
    with_tasks: bool = True


class ListKinds(msgspec.Struct, frozen=True, gc=False):
    """The first `limit` kinds after a pool and name, whose names contain `text`; see `GetKind`."""

    call: int
    scope: Scope = None
    after: tuple[str, str] = ("", "")
    limit: int | None = None
    text: str = ""
    with_tasks: bool = True


class DeclareCapacity(msgspec.Struct, frozen=True, gc=False):
    """Declares pools and resources, and removes declarations. No name occurs twice.

    With `keep_existing` it replaces no earlier declaration.
    """

    call: int
    pools: tuple[PoolSettings, ...] = ()
    resources: tuple[ResourceSettings, ...] = ()
    remove_pools: tuple[str, ...] = ()
    remove_resources: tuple[str, ...] = ()
    keep_existing: bool = False


class ListHolds(msgspec.Struct, frozen=True, gc=False):
    """The first `limit` held sequences whose names contain `text`, by the ids of their heads.

    `after` is such an id. `tenant` is the one that the caller is bound to, if any.
    """

    call: int
    scope: Scope = None
    after: int = 0
    limit: int | None = None
    text: str = ""
    tenant: str | None = None


class ReleaseSequence(msgspec.Struct, frozen=True, gc=False):
    """Lets a sequence go on without its failed head. Answered with `Done(whether it was held)`."""

    call: int
    pool: str
    tenant: str
    sequence: str
    scope: Scope = None
    held_by: int = 0


class ResizeResource(msgspec.Struct, frozen=True, gc=False):
    """Resizes a resource; None leaves a field unchanged.

    `rate` is in nano-tokens per second.
    """

    call: int
    name: str
    permits: int | None = None
    rate: int | None = None
    burst: int | None = None
    restore: bool = False


class ListAlerts(msgspec.Struct, frozen=True, gc=False):
    """Asks for the open alerts."""

    call: int


class SetAlert(msgspec.Struct, frozen=True, gc=False):
    """Opens or closes an alert, and submits the task that says so."""

    call: int
    alert: OpenAlert
    is_open: bool
    spec: TaskSpec


class GetLoad(msgspec.Struct, frozen=True, gc=False):
    """The `limit` busiest tenants and resource values whose names contain `text`."""

    call: int
    limit: int
    text: str = ""
    scope: Scope = None


class ListResources(msgspec.Struct, frozen=True, gc=False):
    """Lists the resources and their `max_list` busiest values."""

    call: int
    scope: Scope = None


class Wait(msgspec.Struct, frozen=True, gc=False):
    """Reports each task's result once; the call ends after the last.

    `until` is a mono instant, or None for no limit of the engine's own.
    """

    call: int
    ids: tuple[int, ...]
    keys: tuple[str, ...]
    until: Instant | None
    scope: Scope = None


class Watch(msgspec.Struct, frozen=True, gc=False):
    """Publish status events from now on; named tasks that have ended are reported at once."""

    call: int
    ids: tuple[int, ...] = ()
    keys: tuple[str, ...] = ()
    scope: Scope = None


class Unwatch(msgspec.Struct, frozen=True, gc=False):
    """Ends one watch; no events are published while there is none."""


class Forget(msgspec.Struct, frozen=True, gc=False):
    """The caller is gone: its parked submit or its wait is dropped."""

    call: int


class SnapshotQuery(msgspec.Struct, frozen=True, gc=False):
    """Counts and figures of all pools; `with_refills` adds the costlier `PoolView.refilled_in`."""

    call: int
    scope: Scope = None
    with_refills: bool = False


class ListWorkers(msgspec.Struct, frozen=True, gc=False):
    """The first `limit` connected sessions after a number and pool whose names contain `text`."""

    call: int
    scope: Scope = None
    after: tuple[int, str] | None = None
    limit: int | None = None
    text: str = ""


class GetOutput(msgspec.Struct, frozen=True, gc=False):
    """A worker wants the output of a parent of the lease it holds."""

    call: int
    session: int | None
    lease: int
    task_id: int
    scope: Scope = None


class Signal(msgspec.Struct, frozen=True, gc=False):
    """A signal for a task. Answered with `Done(True)`, or `Done(False)` for a duplicate id."""

    call: int
    target: TaskRef
    name: str
    payload: bytes = b""
    content_type: str = ""
    signal_id: str = ""
    scope: Scope = None
    wait: tuple[str, int] | None = None
    """Name and attempt of the wait that must take it."""


class GetJournal(msgspec.Struct, frozen=True, gc=False):
    """A worker wants the journal of the task whose lease it holds."""

    call: int
    lease: int
    scope: Scope = None


class JournalUnreadable(msgspec.Struct, frozen=True, gc=False):
    """The store could not give back every row of the journal that this lease needs."""

    lease: int


class KeyOwner(msgspec.Struct, frozen=True, gc=False):
    """The task that has a key."""

    task_id: int
    tenant: str


class KeysFound(msgspec.Struct, frozen=True, gc=False):
    """The tasks, by key, that the effect `FindKeys` with this number found."""

    schedule: str
    number: int
    owners: dict[str, KeyOwner]


class JournalRead(msgspec.Struct, frozen=True, gc=False):
    """The rows that the effect `ReadJournal` with this number asked for; None if damaged."""

    task_id: int
    number: int
    rows: Sequence[JournalEntry] | None


class Resume(msgspec.Struct, frozen=True, gc=False):
    """A worker's previous session: its token, and the leases that have no receipt.

    Attributes:
        number: Higher in each registration of the worker; 0 if it does not count them.
    """

    token: bytes
    leases: tuple[int, ...]
    number: int = 0


class ScheduleVersion(msgspec.Struct, frozen=True):
    """A schedule as a worker's code has it.

    Attributes:
        name: Its name.
        spec: None if the worker only names it.
        calendar: As in `PutSchedule`.
        scope: The pools of the worker's credential.
        may_put: Whether that credential may put it.
    """

    name: str
    spec: ScheduleSpec | None = None
    calendar: Calendar | None = None
    scope: Scope = None
    may_put: bool = False


class WorkerJoined(msgspec.Struct, frozen=True):
    """A worker registers a session.

    Attributes:
        session: Number given by the runtime; never used twice in a leadership.
        pool: The pool it serves.
        slots: Slots it asks for.
        name: What it calls itself; identifies nothing.
        labels: Labels it has, as sorted pairs.
        kinds: Kinds it serves; empty = any.
        protocol: Version spoken on this stream, 3 to 6.
        credential: Who it authenticated as; a token adopts only under the same one.
        token: The token of the new session (v4), made by the runtime.
        sdk: What the worker's SDK calls itself.
        resume: The session it continues, if any.
        in_process: Whether the worker ends with this leader, so that the next need not wait for it.
        known_kinds: Kinds it knows, if it serves any kind; for listings only.
        declarations: The kinds that it declares; no name occurs twice.
        declarer: Who it is, for the records of those kinds.
        is_reconnect: Whether it had a session before, so that it replaces no declaration now.
        heartbeat: The interval of its heartbeats, also while it is idle; 0 if it states none.
        prefetch: How many leases it can hold beyond its slots.
        is_webhook: Whether it stands for the pool's webhook.
        schedules: The schedules that it declares; no name occurs twice.
        max_slots: The most slots that it may ask for later; 0 if it states none.
    """

    session: int
    pool: str
    slots: int
    name: str
    labels: Pairs
    kinds: tuple[str, ...]
    protocol: int
    credential: str
    token: bytes
    sdk: str = ""
    resume: Resume | None = None
    in_process: bool = False
    known_kinds: tuple[str, ...] = ()
    declarations: tuple[Declaration, ...] = ()
    declarer: Declarer = Declarer()
    is_reconnect: bool = False
    heartbeat: Duration = 0
    prefetch: int = 0
    is_webhook: bool = False
    schedules: tuple[ScheduleVersion, ...] = ()
    max_slots: int = 0


class WorkerLost(msgspec.Struct, frozen=True, gc=False):
    """A session's stream has ended.

    `clean` is true when the worker closed it gracefully, or when it can't be resumed: its leases
    fail at once, after a drain without using an attempt. Otherwise they stay valid for a full TTL.
    """

    session: int
    clean: bool


class Completed(msgspec.Struct, frozen=True, gc=False):
    """A handler's result."""

    lease: int
    output: bytes
    content_type: str


class StepRetry(msgspec.Struct, frozen=True, gc=False):
    """A step's own retry policy, whose zeros are the task's, and its number of failed tries."""

    policy: RetryPolicy
    tries: int


class Failed(msgspec.Struct, frozen=True, gc=False):
    """A handler's failure.

    Attributes:
        lease: The lease that ends.
        message: Human-readable error.
        permanent: Whether the task fails without a retry.
        retry_after: Nanoseconds that replace the backoff.
        interrupted: Whether the worker's own stop ended the attempt, which then does not count.
        unhandled: What a redrive forgets after a permanent failure; None before protocol 6.
        place: Where the handler failed; empty = unknown.
        step_retry: Set if the failure counts against a step and not against the task.
        still_running: Whether the worker gave up on a handler that did not stop.
        tried: The steps that began in this attempt and have no outcome.
        failure: Its code and details.
        snoozed: Whether the handler puts its task off by `retry_after`, which uses no attempt;
            `message` is then its reason.
        uses_attempt: False if the failure is not the task's: a webhook's endpoint is down.
        keeps_backoff: Whether `retry_after` only lengthens the backoff, as HTTP's header does.
        is_unsent: Whether a webhook's request never left, and so spends no tokens.
    """

    lease: int
    message: str
    permanent: bool = False
    retry_after: int | None = None
    interrupted: bool = False
    unhandled: Unhandled | None = None
    place: str = ""
    step_retry: StepRetry | None = None
    still_running: bool = False
    tried: tuple[str, ...] = ()
    failure: FailureInfo | None = None
    snoozed: bool = False
    uses_attempt: bool = True
    keeps_backoff: bool = False
    is_unsent: bool = False


class Nacked(msgspec.Struct, frozen=True, gc=False):
    """An attempt that was returned without being run, perhaps for a change that its code lacks.

    `unstarted` says that it only waited for a slot, so this is no rejection.
    """

    lease: int
    reason: str
    unknown_change: str = ""
    unstarted: bool = False


class CancelledByWorker(msgspec.Struct, frozen=True, gc=False):
    """A handler ended as cancelled, on its own or after an abort; `tried` is as in `Failed`."""

    lease: int
    reason: str = ""
    tried: tuple[str, ...] = ()


class Recorded(msgspec.Struct, frozen=True, gc=False):
    """A step's result or `failure`, or the registration of a compensation. The attempt goes on.

    With `will_retry` only a try has failed. With `kind_defaults` the compensation gets the defaults
    of its kind. With `excludes_older_workers` the task needs protocol 8 from now on. `JournalEntry`
    describes the other attributes.
    """

    lease: int
    name: str
    output: bytes = b""
    content_type: str = ""
    failure: str | None = None
    duration: Duration | None = None
    overlaps: int = 0
    withheld: int = 0
    tries: int = 0
    will_retry: bool = False
    error_type: str = ""
    compensation: TaskSpec | None = None
    before: str = ""
    failure_info: FailureInfo | None = None
    kind_defaults: bool = False
    siblings: tuple[str, ...] = ()
    excludes_older_workers: bool = False


class RecordRefused(msgspec.Struct, frozen=True, gc=False):
    """A step's report is invalid. Its task fails, and its handler, which still runs, is aborted."""

    lease: int
    message: str


class WaitSpec(msgspec.Struct, frozen=True, gc=False):
    """One wait: for a signal, for a subtask, or, with neither, a sleep.

    Attributes:
        name: The name of its journal entry.
        signal: The name of the signal.
        subtask: Validated like a submitted spec. An empty pool, tenant or trace context and
            priority 0 stand for the starter's.
        limit_in: Nanoseconds until a sleep ends or a receive times out.
        limit_at: The same as a wall instant.
        kind_defaults: Whether the subtask gets the defaults of its kind.
    """

    name: str
    signal: str = ""
    subtask: TaskSpec | None = None
    limit_in: int | None = None
    limit_at: Instant | None = None
    kind_defaults: bool = False


class Suspended(msgspec.Struct, frozen=True, gc=False):
    """An attempt ends without failing; the next one starts when all waits are over.

    With the name of a `first`, it starts when one of them is over.
    """

    lease: int
    waits: tuple[WaitSpec, ...] = ()
    first: str = ""


class Restarted(msgspec.Struct, frozen=True, gc=False):
    """An attempt ends without failing; the next one has this payload and an empty journal."""

    lease: int
    payload: bytes = b""
    content_type: str = ""


Report: TypeAlias = (
    Completed
    | Failed
    | Nacked
    | CancelledByWorker
    | Recorded
    | RecordRefused
    | Suspended
    | Restarted
)


class AttemptsReported(msgspec.Struct, frozen=True, gc=False):
    """Reports from one message; `number` rises by one per session (0 for v3)."""

    session: int
    reports: list[Report]
    number: int = 0


class HeartbeatsRead(msgspec.Struct, frozen=True, gc=False):
    """Heartbeats from a worker.

    Attributes:
        session: The sender.
        leases: Every lease that runs there (v4), or those that beat (v3).
        progress: (lease, progress) pairs.
        number: The beat's number (v4), 0 for v3.
        last_lease: Highest lease id the worker has read (v4), 0 for v3.
        is_assumed: Heartbeats may wait behind reports, so the server renews all the session's
            leases in their stead. Only `number` and `age_ms` count, for the receipt.
        age_ms: The stream's age; 0 = unknown.
        is_unread: The server has no room for the stream's next reports. Without `is_assumed`,
            this is no heartbeat: it only says that reports may wait behind uploads.
    """

    session: int
    leases: list[int]
    progress: tuple[tuple[int, Progress], ...] = ()
    number: int = 0
    last_lease: int = 0
    is_assumed: bool = False
    age_ms: int = 0
    is_unread: bool = False


class SlotsSet(msgspec.Struct, frozen=True, gc=False):
    """A worker changes its slots; 0 = it drains. `outage` is why a webhook's endpoint is down."""

    session: int
    slots: int
    outage: str = ""


class FeedsWritten(msgspec.Struct, frozen=True, gc=False):
    """A worker has sent logs or live output under these task ids and attempt numbers.

    Those in `lost` were dropped, as the store may have lost their attempts.
    """

    session: int
    attempts: tuple[tuple[int, int], ...]
    lost: tuple[tuple[int, int], ...] = ()


class Released(msgspec.Struct, frozen=True, gc=False):
    """The effects of all steps up to this number were delivered: their leases' TTLs start now."""

    step: int


class RequestBegun(msgspec.Struct, frozen=True, gc=False):
    """A webhook has a connection for this lease: its task's timeout starts now."""

    session: int
    lease: int


class Unsent(msgspec.Struct, frozen=True, gc=False):
    """These leases could not be handed over: the session was gone, or a payload was not read."""

    session: int
    leases: tuple[int, ...]


class PayloadsMissing(msgspec.Struct, frozen=True, gc=False):
    """These leases were not handed over: the store has lost their evicted payloads."""

    session: int
    leases: tuple[int, ...]


class Prune(msgspec.Struct, frozen=True, gc=False):
    """The store may delete some tasks that ended before this wall instant."""

    call: int
    before: Instant
    limit: int
    grace: Duration = 0


class ClockSet(msgspec.Struct, frozen=True, gc=False):
    """The wall clock was set back and the new time is taken."""


class DispatchStopped(msgspec.Struct, frozen=True, gc=False):
    """The server is shutting down: no attempts start and no schedules fire."""


class DispatchRested(msgspec.Struct, frozen=True, gc=False):
    """Suspends or resumes dispatch because the store is slow."""

    resting: bool


class MemoryRead(msgspec.Struct, frozen=True, gc=False):
    """How many bytes the process takes, and how many it may take."""

    taken: int
    cap: int


class Reconfigured(msgspec.Struct, frozen=True):
    """The configuration was read again.

    Attributes:
        settings: As for a new engine; only limits and resources are taken from them.
    """

    settings: EngineSettings


class EndsRead(msgspec.Struct, frozen=True):
    """Ended tasks within retention that a recovery left for later, newest first.

    Attributes:
        tasks: Without payloads; older than all that was read before.
    """

    tasks: tuple[StoredTask, ...]


Event: TypeAlias = (
    Submit
    | Cancel
    | Get
    | GetRelatives
    | ListTasks
    | Redrive
    | Reschedule
    | Delete
    | ReplaceKeys
    | ForgetBuckets
    | ForgetCustomer
    | ListIdleNames
    | ForgetIdleNames
    | Bulk
    | PutSchedule
    | RemoveSchedule
    | GetSchedule
    | ListSchedules
    | PauseSchedule
    | TriggerSchedule
    | BackfillSchedule
    | SetPoolPaused
    | DeclareKinds
    | RemoveKind
    | SetKindPaused
    | GetKind
    | ListKinds
    | DeclareCapacity
    | ListHolds
    | ReleaseSequence
    | ResizeResource
    | ListResources
    | Wait
    | Watch
    | Unwatch
    | Forget
    | SnapshotQuery
    | ListWorkers
    | GetLoad
    | ListAlerts
    | SetAlert
    | GetOutput
    | Signal
    | GetJournal
    | JournalUnreadable
    | JournalRead
    | KeysFound
    | WorkerJoined
    | WorkerLost
    | AttemptsReported
    | HeartbeatsRead
    | SlotsSet
    | FeedsWritten
    | Released
    | RequestBegun
    | Unsent
    | PayloadsMissing
    | Prune
    | ClockSet
    | DispatchStopped
    | DispatchRested
    | MemoryRead
    | Reconfigured
    | EndsRead
)
