"""Result types of the task calls: task info, results and events.

Instants are aware UTC datetimes, or None if not set. Ids are 64-bit integers.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import msgspec

from .failures import FailureInfo
from .spec import Dep, EdgeCond, Priority, TaskSpec, TaskStatus


class Progress(msgspec.Struct, frozen=True):
    """The latest progress that a handler reported.

    Attributes:
        data: Arbitrary bytes, at most 1 KiB.
        fraction: Fraction completed, 0 to 1.
    """

    data: bytes = b""
    fraction: float | None = None


class TaskInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A task as the server sees it.

    Attributes:
        id: 0 while its row still waits in an outbox.
        starter: The task that started it as a subtask; 0 if none.
        journal: Rows in its journal.
        worker: Name of the worker that runs it now.
        compensating: Whether it will not succeed, and waits for its compensations.
        sequence_head: The task at the head of its sequence, which it waits for; 0 if none.
        superseded_by: The task that cancelled it by superseding it; 0 if none.
        failure: The code and details of its failure, if the handler gave any.
        payload_preview: The start of its payload for people, in a listing that asks for it.
    """

    id: int
    status: TaskStatus
    pool: str
    kind: str
    key: str
    attempt: int
    max_attempts: int
    created_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    next_run_at: datetime | None
    message: str
    output_available: bool
    tenant: str
    priority: Priority
    tags: Mapping[str, str]
    labels: Mapping[str, str]
    progress: Progress | None
    waiting_for: Sequence[str]
    schedule: str
    starter: int = 0
    journal: int = 0
    worker: str = ""
    compensating: bool = False
    sequence: str = ""
    sequence_head: int = 0
    superseded_by: int = 0
    failure: FailureInfo | None = None
    payload_preview: str = ""


class TaskResult(msgspec.Struct, frozen=True, gc=False):
    """How a task ended.

    Attributes:
        id: The task.
        status: Terminal status.
        output: Bytes of a successful task's output; None when not asked for or not kept.
        content_type: Of the output; empty when the server does not say.
        message: Why it did not succeed.
        output_available: Whether the server has the output.
        superseded_by: The task that cancelled it by superseding it; 0 if none.
        failure: The code and details of its failure, if the handler gave any.
    """

    id: int
    status: TaskStatus
    output: bytes | None = None
    content_type: str = ""
    message: str = ""
    output_available: bool = False
    superseded_by: int = 0
    failure: FailureInfo | None = None


class AttemptRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt that did not succeed.

    Attributes:
        was_last: Whether it used up the task's attempts, or the task was redriven after it.
            A server before protocol 8 does not set it.
    """

    number: int
    worker: str
    started_at: datetime
    ended_at: datetime | None
    outcome: str
    message: str
    was_last: bool = False


class ParentRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One dependency of a task, with its status."""

    target: int | str
    cond: EdgeCond
    status: TaskStatus | None


class ParentResult(msgspec.Struct, frozen=True):
    """How a parent of the running task ended.

    Attributes:
        status: Its terminal status.
        output: Its decoded output; None unless `output_available`.
        output_available: False if it did not succeed, or its output is no longer kept.
        failure: The code and details of its failure, if the handler gave any.
    """

    status: TaskStatus
    output: Any = None
    output_available: bool = False
    failure: FailureInfo | None = None


class EntryKind(enum.IntEnum):
    """What a journal entry records; a `SIGNAL` is open until a wait takes it."""

    STEP = 1
    SLEEP = 2
    RECEIVE = 3
    SUBTASK = 4
    SIGNAL = 5
    COMPENSATION = 6
    RESTART = 7


class EntryState(enum.IntEnum):
    """The state of a journal entry."""

    OPEN = 1
    DONE = 2
    TIMED_OUT = 3
    FAILED = 4
    LOST = 5


class JournalEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One step, wait, signal, compensation or restart of a task.

    Attributes:
        content: Encoded result, payload or output; None if it was left out for its size.
        at: When it reached its state.
        limit_at: When a wait ends at the latest.
        task_id: The subtask; 0 if none.
        status: How the subtask ended.
        signal: What a receive waits for.
        began_at: When the step's function was called, or the wait opened.
        first: The `first` that a wait is part of.
        tries: Of a step with its own retry policy.
        error_type: Class of the error that failed a step or its last try.
        generation: Part of a step's idempotency key.
        superseded_by: The task that cancelled the subtask by superseding it; 0 if none.
        failure: The code and details of its failure, if the handler gave any.
    """

    name: str
    kind: EntryKind
    state: EntryState
    content: bytes | None = b""
    content_type: str = ""
    at: datetime | None = None
    attempt: int = 0
    limit_at: datetime | None = None
    task_id: int = 0
    status: TaskStatus | None = None
    message: str = ""
    signal: str = ""
    began_at: datetime | None = None
    first: str = ""
    tries: int = 0
    error_type: str = ""
    generation: int = 0
    superseded_by: int = 0
    failure: FailureInfo | None = None


class QueuePosition(msgspec.Struct, frozen=True, kw_only=True):
    """How long a ready task has waited, and the server's estimates where it has any."""

    waited_s: float
    ahead: int | None
    start_in_s: float | None


class TaskDetail(msgspec.Struct, frozen=True, kw_only=True):
    """All that the server knows about a task. The payload in `spec` is its bytes.

    Attributes:
        entries: Its journal, oldest first, without the oldest `entries_omitted`.
        queue: Its position, while it is ready.
        signature: Its error with numbers and ids masked; like failures share it.
        starter_marks: Checksums of its starters' tags, by which `cronoq erase` finds a subtask.
        redriven: Whether it has been redriven. False on a server before protocol 8.
    """

    task: TaskInfo
    spec: TaskSpec
    attempts: Sequence[AttemptRecord]
    parents: Sequence[ParentRecord]
    children: Sequence[int]
    entries: Sequence[JournalEntry] = ()
    entries_omitted: int = 0
    queue: QueuePosition | None = None
    signature: str = ""
    starter_marks: bytes = b""
    redriven: bool = False


class StatusEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One change of a task's status.

    Attributes:
        cursor: Where a watch can resume after this event; empty on old servers.
        superseded_by: The task that cancelled it by superseding it; 0 if none.
        failure: The code and details of its failure, if the handler gave any.
    """

    id: int
    pool: str
    key: str
    status: TaskStatus
    attempt: int
    at: datetime
    message: str
    cursor: bytes
    progress: Progress | None
    superseded_by: int = 0
    failure: FailureInfo | None = None


class BulkOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a bulk call did.

    Attributes:
        matched: Tasks that the filter found.
        changed: Tasks that were changed.
        next_after: Pass it as `after` to go on; 0 when there is no more.
        unavailable_shards: Shards that did not answer.
        skipped_subtasks: Subtasks that a redrive left to their starters; not in `matched`.
        refused: Matched tasks that could not be changed.
        unchanged: Matched tasks that were already as a reschedule wants them.
        refused_by_cause: The refused tasks of a reschedule or cancel, by cause.
        repeated_steps: In the dry run of a redrive, the finished steps that would run again.
        warnings: Each warning that applies to any task or waiting outbox row.
        last_end: Of a redrive or deletion with `last_ids`: the latest end that it found.
    """

    matched: int
    changed: int
    next_after: int
    unavailable_shards: Sequence[str]
    skipped_subtasks: int = 0
    refused: int = 0
    unchanged: int = 0
    refused_by_cause: Sequence[tuple[str, int]] = ()
    repeated_steps: int = 0
    warnings: Sequence[str] = ()
    last_end: datetime | None = None


class RescheduleOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a reschedule did, or would do.

    Attributes:
        changed: False if the task was already as wanted.
        waiting_for: What still keeps it from running, in words.
    """

    changed: bool
    waiting_for: Sequence[str]


class CancelOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a cancellation did.

    Attributes:
        cancelled: Whether the task is cancelled, or will be after its compensations.
        compensating: Whether it stays live until those have ended.
        released: Whether the call released what still waited for its tree.
    """

    cancelled: bool
    compensating: bool
    released: bool = False


class RedriveOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a redrive did, or would do. Each list holds at most its first 1000 members.

    Attributes:
        redriven: False if the task has succeeded.
        forgotten: The entries that are forgotten, without contents and messages.
        forgotten_count: How many there are.
        repeated_steps: The successful steps and subtasks among them, which run again.
        dropped_signals: Received signals that must be sent again.
        unread_signals: Signals that are kept.
        redriven_subtasks: Subtasks that are redriven with it, under their own ids.
        cancelled_subtasks: Live subtasks that are forgotten, and so cancelled.
        repeats_failure: Whether unchanged code will replay to the same recorded failure.
        starter_waits: Whether it is a subtask whose starter will get the new outcome.
        warnings: Notes to show, such as that its starter will not see the result.
    """

    redriven: bool
    forgotten: Sequence[JournalEntry]
    forgotten_count: int
    repeated_steps: Sequence[str]
    dropped_signals: Sequence[str]
    unread_signals: Sequence[str]
    redriven_subtasks: Sequence[int]
    cancelled_subtasks: Sequence[int]
    repeats_failure: bool
    starter_waits: bool = False
    warnings: Sequence[str] = ()


__all__ = [
    "AttemptRecord",
    "BulkOutcome",
    "CancelOutcome",
    "Dep",
    "EntryKind",
    "EntryState",
    "JournalEntry",
    "ParentRecord",
    "ParentResult",
    "Progress",
    "QueuePosition",
    "RedriveOutcome",
    "StatusEvent",
    "TaskDetail",
    "TaskInfo",
    "TaskResult",
]
