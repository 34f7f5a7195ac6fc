"""The types that engine and stores share: mutations to write, and recovered state.

A step's mutations are written all or none, before any of its effects is seen. A task's row is
written once, at submission; later changes are whole states, so that of several changes of one
task in one batch only the last is written. `blocked`, `scheduled` and `ready` are derived from
the spec and its parents, and never written.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

import msgspec

from cronoq_server.engine.model import (
    Declaration,
    Duration,
    FailureInfo,
    Instant,
    PastAttempt,
    PoolSettings,
    Progress,
    ResourceSettings,
    ScheduleSpec,
    TaskFilter,
    TaskSpec,
)

HISTORY_MAX = 20
"""Past attempts kept with a task."""

SIBLING_BYTES_MAX = 8 * 1024
"""Of the names in `JournalEntry.siblings`, with one more byte for each."""

SIBLINGS_UNKNOWN = "\n"
"""`JournalEntry.siblings` from a worker that is too old to name any."""

SMALL_PAYLOAD_BYTES = 1024
"""A payload up to this size always stays with its live task in memory."""


class TaskInserted(msgspec.Struct, frozen=True, gc=False):
    """A task was admitted.

    Attributes:
        task_id: Its id; ids rise in submission order.
        created_at: Wall instant of its arrival, the base of its relative times.
        spec: The submitted spec.
    """

    task_id: int
    created_at: Instant
    spec: TaskSpec


class JournalEntry(msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """One row of a journal, or an entry folded from rows. New fields go to the end.

    Attributes:
        kind: An `EntryKind`; in a row also 0, which marks a redrive.
        name: Unique among the task's steps and compensations, its waits, or those of a `first`.
        state: An `EntryState`.
        at: Wall instant at which it got this state.
        attempt: The task's last attempt at that time.
        content: A step's result, a signal's payload or a subtask's output.
        content_type: Of the content.
        message: Why it failed.
        limit_at: Wall instant at which a sleep ends or a receive times out.
        signal: The signal that a receive waits for.
        signal_row: The row of the signal that a receive took, which holds the content.
        subtask: The id of the subtask.
        status: The subtask's terminal status.
        began_at: Wall instant at which a step's function was called or a wait opened, if known.
        overlaps: How many records before this one had not reached the handler when it began.
        withheld: How many failed steps had not reached the handler when it was recorded.
        generation: The journal's generation, which is part of a step's idempotency key.
        first: The `first` that a wait is part of.
        digest: Of a signal's id.
        tries: Tries of a step with its own retry policy.
        error_type: Name of the type of the error that failed a step.
        limit_in: The relative limit of a wait in a `first`, which a redrive starts anew.
        opened_in: The attempt that first opened a wait that a redrive reopened, or that registered
            a compensation that was submitted since (only in folded entries); of a restart,
            `Journal.began_in`; else 0.
        spec: The subtask that a compensation registers.
        forgets: The rows whose entries a redrive forgets.
        superseded_by: The task that superseded the subtask.
        before: Of a change whose answer is true, the call that follows the new code.
        failure: The code and details of a failed step or subtask.
        last_id: Of a restart, the highest task id at that time; 0 if version 0.5 wrote it.
        siblings: Other steps that had begun in this attempt and had no record yet (WP-81), one
            per line. Each attempt of a fan-out repeats them, and only a rewind needs them apart.
    """

    kind: int
    name: str
    state: int
    at: Instant
    attempt: int
    content: bytes = b""
    content_type: str = ""
    message: str = ""
    limit_at: Instant | None = None
    signal: str = ""
    signal_row: int = 0
    subtask: int = 0
    status: int = 0
    began_at: Instant | None = None
    overlaps: int = 0
    withheld: int = 0
    generation: int = 0
    first: str = ""
    digest: bytes = b""
    tries: int = 0
    error_type: str = ""
    limit_in: Duration | None = None
    opened_in: int = 0
    spec: TaskSpec | None = None
    forgets: tuple[int, ...] = ()
    superseded_by: int = 0
    before: str = ""
    failure: FailureInfo | None = None
    last_id: int = 0
    siblings: str = ""


class JournalAppended(msgspec.Struct, frozen=True, gc=False):
    """A row was added to a task's journal. Rows count from 1; one written again is replaced."""

    task_id: int
    row: int
    entry: JournalEntry


class OpenWait(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a suspended task waits for: a signal, a subtask, or only the time limit.

    `limit_in` is a time limit that starts only when the redriven task goes on.
    """

    name: str
    limit_at: Instant | None = None
    signal: str = ""
    subtask: int = 0
    compensates: bool = False
    limit_in: Duration | None = None


class Unhandled(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a handler had not acted on when it failed permanently, by the names of its calls.

    Attributes:
        steps: Failed steps.
        waits: Waits that failed or timed out.
        signal: The wait whose signal could not be decoded.
    """

    steps: tuple[str, ...] = ()
    waits: tuple[str, ...] = ()
    signal: str = ""


class Ending(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """How a task will end once its compensations have run, or how it ended before a redrive.

    Attributes:
        status: Its terminal status.
        message: Why it does not succeed.
        failed: Name and task id of the first compensations that failed.
        failures: How many have failed.
        failure: The code and details of its own failure.
    """

    status: int
    message: str
    failed: tuple[tuple[str, int], ...] = ()
    failures: int = 0
    failure: FailureInfo | None = None


class JournalState(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """All that recovery needs of a journal, stored with its task. New fields go to the end.

    Attributes:
        rows: How many rows it has.
        size: Their bytes, as counted against the limit.
        used: Whether a handler has written to it; signals alone don't count.
        started: Whether the task has had an attempt and waits for no dependency.
        waits: The open waits.
        unread: Row, name and id digest of each signal not yet received, oldest first.
        signal_ids: Digests of the last signal ids.
        unhandled: What a permanent failure left unhandled; None if its worker could not say.
        progressed: Whether the last attempt recorded a step, which may renew the budget.
        place: Where the handler last failed, in its worker's words.
        generation: How often the task was restarted, or redriven from an entry or its start.
        extended: Whether it has rows that only workers of protocol 6 understand.
        first: The name of the `first` whose waits are open.
        restarting: Whether its last restart still has to replace the earlier rows.
        compensations: How many are registered and not yet submitted.
        ending: Set while the task only waits for its compensations.
        awaited: Cancelled subtasks at any depth that have to compensate before it does.
        lingering: Whether an aborted handler has to return before it compensates. This and
            `awaited` are written only to a store that keeps no branches.
        tried: Steps and waits that attempts have tried and that may have no entry.
        has_change: Whether it needs a worker of protocol 8: it has an entry with `before`, or a
            step that such a worker wrote as MessagePack or for no older one.
        position: Its position in its sequence, if that is not the id of its submit or redrive.
        deferred: Whether it was redriven, and waits for its turn or for cancelled work.
        dormant: Whether it is a reopened subtask that waits for its starter's turn.
        lost: Whether it is a subtask that has lost a `first`.
        forgotten: The lowest and the highest id of the subtasks that it forgot by going back.
        not_taken: Whether it was skipped as an `on_failure` branch that was not needed.
        priority: The priority that a reschedule gave it in place of its spec's; 0 = none did.
        not_before: The wall instant that a reschedule set for its next attempt.
        has_id_keys: Whether the keys of its steps have its id in spite of a `step_key_prefix`.
        earlier_end: How it ended before its last redrive, if it had children then.
        joined: The position at which a reopened subtask joined its sequence; it orders equal ones.
        unread_sizes: The bytes of each of `unread`; empty if 0.5 wrote it.
        woke: Whether its waits are over and its next attempt has not started.
    """

    rows: int
    size: int
    used: bool = False
    started: bool = False
    waits: tuple[OpenWait, ...] = ()
    unread: tuple[tuple[int, str, bytes], ...] = ()
    signal_ids: tuple[bytes, ...] = ()
    unhandled: Unhandled | None = None
    progressed: bool = False
    place: str = ""
    generation: int = 0
    extended: bool = False
    first: str = ""
    restarting: bool = False
    compensations: int = 0
    ending: Ending | None = None
    awaited: tuple[int, ...] = ()
    lingering: bool = False
    tried: tuple[str, ...] = ()
    has_change: bool = False
    position: int | None = None
    deferred: bool = False
    dormant: bool = False
    lost: bool = False
    forgotten: tuple[int, int] | None = None
    not_taken: bool = False
    priority: int = 0
    not_before: Instant | None = None
    has_id_keys: bool = False
    earlier_end: Ending | None = None
    joined: int = 0
    unread_sizes: tuple[int, ...] = ()
    woke: bool = False


class StatusChanged(msgspec.Struct, frozen=True, gc=False):
    """The state of a task after a durable change.

    Attributes:
        task_id: The task.
        status: `RUNNING`, `RETRYING`, a terminal status, or `READY` after a redrive, a suspension,
            a signal or a give-back (it is live, and its exact status is derived).
        attempt: Number of the last attempt started. A give-back lowers it by one.
        attempts_max: Highest attempt number its budget allows.
        at: Wall instant of the change; of a ready task, the instant at which it became ready.
        started_at: Wall instant at which its last attempt started, or None.
        retry_at: Wall instant of the next attempt (`RETRYING`). `RETRYING` without it:
            the attempt was nacked and is offered again under the same number. `RUNNING` has it only
            with a task's first lease: the end of its fixed start's tolerance, or else its expiry.
        message: Human-readable reason.
        progress: The last progress known.
        history: The last 20 attempts that did not succeed.
        has_output: Whether an output was stored with its success.
        put_back: An otherwise unused task id, allocated at its last redrive; 0 = never. A task with
            a lower id, or redriven earlier, has already seen this one end.
        lease: The lease of a `RUNNING` task, else 0.
        holder: Opaque description of the session holding the lease; empty if it can't resume. A
            store that drops this and `lease` works, but a failover then ends running attempts.
        children: Of a finished task, the first 100 tasks that depended on it when it ended.
        journal: The state of its journal, if it has one.
        superseded_by: The task that cancelled it by superseding it, also while it compensates.
        failure: The code and details of the failure that ended it.
    """

    task_id: int
    status: int
    attempt: int
    attempts_max: int
    at: Instant
    started_at: Instant | None = None
    retry_at: Instant | None = None
    message: str = ""
    progress: Progress | None = None
    history: tuple[PastAttempt, ...] = ()
    has_output: bool = False
    put_back: int = 0
    lease: int = 0
    holder: bytes = b""
    children: tuple[int, ...] = ()
    journal: JournalState | None = None
    superseded_by: int = 0
    failure: FailureInfo | None = None


class StoredAttempts(PastAttempt, frozen=True, gc=False):
    """Stands first in a history, for earlier attempts that only the store has; it is never stored.

    Attributes:
        size: About how many bytes they have.
    """

    size: int = 0


ABRIDGED = "\n [...]"
"""Ends the headline that stands for a message which only the store has."""


def whole_history(
    history: tuple[PastAttempt, ...], earlier: StatusChanged | None
) -> tuple[PastAttempt, ...]:
    """Replaces the `StoredAttempts` of a history with those of an earlier change of its task."""
    later = history[1:]
    stored = () if earlier is None else earlier.history
    if later:
        first = later[0].number - later[0].repeats
        stored = tuple([past for past in stored if past.number < first])
    return (stored + later)[-HISTORY_MAX:]


def whole_message(message: str, earlier: StatusChanged | None) -> str:
    """Replaces an abridged message with that of an earlier change of its task."""
    if earlier is not None and message.endswith(ABRIDGED):
        return earlier.message if message.removesuffix(ABRIDGED) in earlier.message else message
    return message


def made_whole(change: StatusChanged, earlier: StatusChanged | None) -> StatusChanged:
    """A change whose history begins with `StoredAttempts`, completed from the one before it."""
    history = whole_history(change.history, earlier)
    message = whole_message(change.message, earlier)
    return msgspec.structs.replace(change, history=history, message=message)


class OutputStored(msgspec.Struct, frozen=True, gc=False):
    """The output of a successful task."""

    task_id: int
    output: bytes
    content_type: str


class TasksPruned(msgspec.Struct, frozen=True, gc=False):
    """Finished tasks that ended before this wall instant may be deleted, at most `limit` of them.

    Attributes:
        before: Tasks that ended at or after this instant stay.
        limit: Maximum to delete at once.
        keep: These stay however old they are: live tasks depend on them, or they hold a sequence.
        grace: How much longer a store may hold the rows of pruned tasks, to remove them in bulk.
    """

    before: Instant
    limit: int
    keep: tuple[int, ...] = ()
    grace: Duration = 0


class TaskDeleted(msgspec.Struct, frozen=True, gc=False):
    """A finished task is removed for good, with its output."""

    task_id: int


class Tombstone(msgspec.Struct, frozen=True, gc=False):
    """An end that a redrive or a deletion removes; it is kept for watchers until it is pruned.

    `position` is that of the end; 0 stands for that of this batch. The fields from `key` on are
    what users wrote: they are removed when the task is deleted or pruned.
    """

    task_id: int
    position: int
    pool: str
    status: int
    attempt: int
    at: Instant
    superseded_by: int = 0
    key: str = ""
    message: str = ""
    progress: Progress | None = None
    failure: FailureInfo | None = None


class ChildLinked(msgspec.Struct, frozen=True, gc=False):
    """A child that its parent's end may not list. The link is kept for as long as the parent.

    Most children need none. These do: one submitted after its parent's end, one that ended before
    its parent, and those listed by an end that a redrive removes.
    """

    parent: int
    child: int


class KeysReplaced(msgspec.Struct, frozen=True, gc=False):
    """Finished tasks name some of their parents by id instead of by key, so that the keys can go.

    Attributes:
        children: The tasks whose specs change. A store skips those that it no longer has.
        parents: Each key with its id.
    """

    children: tuple[int, ...]
    parents: tuple[tuple[str, int], ...]


class Skip(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A range of nominal instants with skipped occurrences, and when and why the last one was."""

    first: Instant
    last: Instant
    at: Instant
    reason: str


class Anchor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """From when and how an interval counts; see `StoredSchedule` and its spec."""

    every: Duration
    at: Instant
    zone: str
    start_at: Instant | None
    counts_local_days: bool


class StoredSchedule(msgspec.Struct, frozen=True, gc=False):
    """A schedule with its durable state.

    Attributes:
        spec: Its definition.
        put_at: Wall instant at which it was put (last).
        paused: Whether it creates nothing.
        processed_at: Every occurrence that was due by this wall instant is dealt with.
        next_at: Its next occurrence; None = it never fires again.
        last_task: The last task it created; 0 = none.
        first_task: The first task since its chain began; 0 = none. Only those count for its
            chain.
        chain_broken: Whether its chain broke (overlap `queue_on_success`).
        skipped: How many occurrences were passed over, ever.
        paused_by_put: Whether the pause came with a put; only then does another put end it.
        latest_at: The latest nominal instant it created. A clock that passes it again creates
            nothing, even if the key is forgotten.
        skipped_at: Wall instant of the last skip that no backfill has covered; 0 = none.
        skip_reason: Human-readable reason.
        is_quarantined: Whether this stands in for a row that cannot be read. Only its name is
            real, and it is never saved.
        anchor_at: Wall instant from which an interval without a start counts.
        nominal_at: Every occurrence up to this nominal instant is created, counted as skipped, or
            in `owed`. None in rows of older servers, where it follows from `processed_at`.
        owed: The nominal and the due instant of each occurrence that an edit found waiting.
        counts_local_days: Whether its interval follows the clocks of its zone.
        first_put_at: Its `put_at` before the first edit; 0 = that is `put_at`.
        skips: What no backfill has covered, oldest first. Empty in rows of older servers.
        broken_at: Wall instant at which its chain broke; 0 = it is intact, or that is unknown.
        past_anchors: Those of the intervals that it had before, latest first.
        past_tenants: The tenants that it had before, each with its `last_task` then, latest first.
        latest_offset_s: Its zone's offset at `latest_at`, by the zone data that created that
            occurrence. None if unknown, or if the schedule follows real time.
    """

    spec: ScheduleSpec
    put_at: Instant
    paused: bool = False
    processed_at: Instant = 0
    next_at: Instant | None = None
    last_task: int = 0
    first_task: int = 0
    chain_broken: bool = False
    skipped: int = 0
    paused_by_put: bool = False
    latest_at: Instant = 0
    skipped_at: Instant = 0
    skip_reason: str = ""
    is_quarantined: bool = False
    anchor_at: Instant = 0
    nominal_at: Instant | None = None
    owed: tuple[tuple[Instant, Instant], ...] = ()
    counts_local_days: bool = False
    first_put_at: Instant = 0
    skips: tuple[Skip, ...] = ()
    broken_at: Instant = 0
    past_anchors: tuple[Anchor, ...] = ()
    past_tenants: tuple[tuple[str, int], ...] = ()
    latest_offset_s: int | None = None


class ScheduleSaved(msgspec.Struct, frozen=True, gc=False):
    """A schedule was put, paused, resumed or advanced: its whole state, by name."""

    schedule: StoredSchedule


class ScheduleRemoved(msgspec.Struct, frozen=True, gc=False):
    """A schedule was removed."""

    name: str


class PoolPaused(msgspec.Struct, frozen=True, gc=False):
    """A pool was paused or resumed."""

    pool: str
    paused: bool


RESIZE_ENDED = (-1, -1, -1)
"""In place of the configured size, it ends a resize. A store may then delete the row."""


class ResourceResized(msgspec.Struct, frozen=True, gc=False):
    """A resource was resized at run time; holds until its configured size itself changes.

    Attributes:
        name: Which one.
        permits: Permits of a semaphore, else 0.
        rate: Nano-tokens per second of a bucket, else 0.
        burst: Whole tokens of a bucket, else 0.
        configured: What the configuration said then: (permits, rate, burst).
        earlier_max: The most permits or burst of the resizes that this one replaced; 0 = none.
        resource: `name` without its value, if it has one; empty in rows of servers up to 0.5.1.
    """

    name: str
    permits: int
    rate: int
    burst: int
    configured: tuple[int, int, int]
    earlier_max: int = 0
    resource: str = ""


class BucketLevel(msgspec.Struct, frozen=True, gc=False):
    """What a token bucket held at an instant. A bucket without a stored level counts as full.

    Attributes:
        name: The resource, or `name:value`.
        tokens: Nano-tokens.
        at: Wall instant from which it refills.
    """

    name: str
    tokens: int
    at: Instant


class BucketsSaved(msgspec.Struct, frozen=True, gc=False):
    """Levels replace those of the same names, and those of `full` buckets are removed.

    No name occurs twice.
    """

    levels: tuple[BucketLevel, ...]
    full: tuple[str, ...] = ()


class Hold(msgspec.Struct, frozen=True, gc=False):
    """A failed task keeps its place in its sequence, also while it lives again after a redrive.

    Attributes:
        task_id: The task; it has at most one hold.
        pool: The sequence's pool.
        tenant: The sequence's tenant.
        sequence: The sequence's name.
        at: Wall instant at which the task failed.
        position: Orders it among the ids of the sequence's tasks; 0 = before all.
    """

    task_id: int
    pool: str
    tenant: str
    sequence: str
    at: Instant
    position: int = 0


class HoldSaved(msgspec.Struct, frozen=True, gc=False):
    """A sequence is held. This replaces an earlier hold of the same task."""

    hold: Hold


class HoldRemoved(msgspec.Struct, frozen=True, gc=False):
    """The hold of this task is over."""

    task_id: int


class StoredBranch(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=1):
    """A task in a tree that is not quiet. It outlasts the task's end and its deletion.

    Attributes:
        id: The task.
        starter: The branch above it; 0 = none.
        pool: Its pool.
        is_undoing: Whether the task is live as cancelled work.
        has_handlers: Whether an aborted handler of it may still run.
        is_hung: Whether a lease TTL has passed since the last of those was aborted.
        sequence: Digest of the sequence that waits for it; empty = none does.
        position: Where it keeps its place in that sequence; None = nowhere.
        blocks_followers: Whether its dependants and the next occurrence still wait.
        schedule: Digest of the name of its schedule.
        owner: Digests of the tenant and of each tag of an ended task with branches below it.
        forced_at: Wall instant at which a forced cancel of this task ended it; 0 = none did.
        leases: Lease and holder of each aborted handler; (0, b"") if its worker cannot resume it.
        permits: Digest of the name of each semaphore, and what each handler holds of it.
        released: Like `leases`, of the handlers that keep permits although nothing waits for them.
        is_deleted: Whether the task was deleted, so that nothing its handlers report is stored.
        is_cancelled_offline: Whether `cronoq-server cancel` ended the task; a leader may drop this.
        is_left_to_force: Whether that command selected the task with `--force`, and left it.
        templates: For each of `permits`, the resource of which it is a value; None = it is none.
    """

    id: int
    starter: int
    pool: str
    is_undoing: bool = False
    has_handlers: bool = False
    is_hung: bool = False
    sequence: bytes = b""
    position: int | None = None
    blocks_followers: bool = False
    schedule: bytes = b""
    owner: tuple[bytes, ...] = ()
    forced_at: Instant = 0
    leases: tuple[tuple[int, bytes], ...] = ()
    permits: tuple[tuple[bytes, int], ...] = ()
    released: tuple[tuple[int, bytes], ...] = ()
    is_deleted: bool = False
    is_cancelled_offline: bool = False
    is_left_to_force: bool = False
    templates: tuple[str | None, ...] = ()


class StoredFence(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=2):
    """A bulk cancel between two of its pages, under an otherwise unused task id.

    It may have further rows, whose `kept` names tasks that it keeps blocked.
    """

    id: int
    filter: TaskFilter
    force: bool = False
    kept: tuple[int, ...] = ()


class LateSteps(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=3):
    """Steps that an aborted handler reported as tried after its task had ended.

    Attributes:
        id: An otherwise unused task id.
        task_id: The task.
        at: Wall instant of the report.
        names: The steps.
    """

    id: int
    task_id: int
    at: Instant
    names: tuple[str, ...]


TreeRow: TypeAlias = StoredBranch | StoredFence | LateSteps


class TreesChanged(msgspec.Struct, frozen=True, gc=False):
    """Rows replace those with the same ids, and others are removed. No id occurs twice."""

    saved: tuple[TreeRow, ...]
    removed: tuple[int, ...] = ()


class StoredKind(msgspec.Struct, frozen=True, gc=False, tag=1):
    """The record of a kind, with who changed it last, and the wall instant of that."""

    pool: str
    declaration: Declaration
    declared_by: str = ""
    sdk: str = ""
    at: Instant = 0

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"kind/{self.pool}/{self.declaration.name}"


class PausedKind(msgspec.Struct, frozen=True, gc=False, tag=2):
    """The pause of a kind, which need not be declared."""

    pool: str
    name: str

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"pause/{self.pool}/{self.name}"


class DeclaredPool(msgspec.Struct, frozen=True, gc=False, tag=3):
    """A pool that an application has declared."""

    settings: PoolSettings

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"pool/{self.settings.name}"


class DeclaredResource(msgspec.Struct, frozen=True, gc=False, tag=4):
    """A resource that an application has declared."""

    settings: ResourceSettings

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"resource/{self.settings.name}"


class RemovedDeclaration(msgspec.Struct, frozen=True, gc=False, tag=10):
    """Replaces the row of a removed pool or resource; later removals have higher numbers."""

    key: str
    number: int


class OpenAlert(msgspec.Struct, frozen=True, gc=False, tag=9):
    """An alert that has fired and not cleared; `since` is a wall instant."""

    id: str
    condition: str
    severity: str
    title: str
    pool: str = ""
    kind: str = ""
    name: str = ""
    since: Instant = 0

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"alert/{self.id}"


class DesiredSlots(msgspec.Struct, frozen=True, gc=False, tag=11):
    """What a pool's scaler was last asked for, from which the next leader continues."""

    pool: str
    slots: int

    @property
    def key(self) -> str:
        """Identifies the row."""
        return f"desired/{self.pool}"


DeclarationRow: TypeAlias = (
    StoredKind
    | PausedKind
    | DeclaredPool
    | DeclaredResource
    | RemovedDeclaration
    | OpenAlert
    | DesiredSlots
)


class DeclarationsChanged(msgspec.Struct, frozen=True, gc=False):
    """Rows replace those with the same keys, and others are removed. No key occurs twice."""

    saved: tuple[DeclarationRow, ...] = ()
    removed: tuple[str, ...] = ()


Mutation: TypeAlias = (
    TaskInserted
    | StatusChanged
    | OutputStored
    | JournalAppended
    | TasksPruned
    | TaskDeleted
    | Tombstone
    | ChildLinked
    | KeysReplaced
    | ScheduleSaved
    | ScheduleRemoved
    | PoolPaused
    | ResourceResized
    | BucketsSaved
    | HoldSaved
    | HoldRemoved
    | TreesChanged
    | DeclarationsChanged
)


class Damage(IntEnum):
    """What a store could not read of a finished task, and replaced with defaults."""

    NONE = 0
    STATE = 1
    """Its attempts and the state of its journal. Spec and payload are intact."""
    SPEC = 2
    """Its spec or its payload, and possibly its state."""


class StoredTask(msgspec.Struct, frozen=True, gc=False):
    """A task as a store holds it.

    Attributes:
        task_id: Its id.
        created_at: Wall instant of its arrival.
        spec: Its spec; the payload may be left empty where a look-up does not need it.
        change: Its last written change; None = it never ran.
        position: Position of the batch that ended it; 0 = it has not ended.
        damage: A `Damage`. A damaged task must never run again.
        omitted_bytes: The length of the payload, if recovery left it out.
    """

    task_id: int
    created_at: Instant
    spec: TaskSpec
    change: StatusChanged | None = None
    position: int = 0
    damage: int = 0
    omitted_bytes: int = 0


class Output(msgspec.Struct, frozen=True, gc=False):
    """A stored output, as it comes back."""

    content: bytes
    content_type: str


class RecoveredChunk(msgspec.Struct, frozen=True, gc=False):
    """One piece of what a store recovers; pieces come in any number.

    Attributes:
        live: Tasks that have not ended, in id order over all chunks.
        parents: Ended tasks that live ones depend on.
        finished: Ended tasks within retention, newest first.
        schedules: Schedules, by name.
        paused_pools: Pools that were paused.
        resized: Resources that were resized.
        holds: The holds of sequences, in any order.
        buckets: The stored levels of token buckets, in any order.
        trees: Branches and fences, in any order.
        declarations: In any order, but not after the first chunk with live tasks.
    """

    live: tuple[StoredTask, ...] = ()
    parents: tuple[StoredTask, ...] = ()
    finished: tuple[StoredTask, ...] = ()
    schedules: tuple[StoredSchedule, ...] = ()
    paused_pools: tuple[str, ...] = ()
    resized: tuple[ResourceResized, ...] = ()
    holds: tuple[Hold, ...] = ()
    buckets: tuple[BucketLevel, ...] = ()
    trees: tuple[TreeRow, ...] = ()
    declarations: tuple[DeclarationRow, ...] = ()
