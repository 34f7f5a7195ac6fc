"""Encodes tasks, changes and schedules as columns of the SQL stores, and decodes them.

Rules a change must keep:

1. A spec is one msgpack blob of its named fields, without payload and key, which have columns: a
   field that is added later has a default, one that is unknown is ignored. What a lookup
   filters by has a column too.
2. A change is a msgpack array; new fields go to its end.
3. Ids are signed in SQL, two's complement, and unsigned in values. Their order is that of the
   unsigned numbers: `id_spans` says which signed spans to read, and in which order.
4. What cannot be decoded is never fatal and never passes for empty: the caller gets what the
   columns say, marked as damaged.

Apart from key and payload, thousands of tasks have the same spec. Recently decoded blobs are
therefore cached, and such tasks share their strings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import index
from sys import intern
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr, replace

from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    FailureInfo,
    Instant,
    Pairs,
    PastAttempt,
    Priority,
    Progress,
    ScheduleSpec,
    Status,
    TaskSpec,
)
from cronoq_server.engine.mutations import (
    Damage,
    JournalState,
    ResourceResized,
    StatusChanged,
    StoredSchedule,
    StoredTask,
    TaskInserted,
)
from cronoq_server.stores.validate_rows import (
    COUNT_BOUND,
    INSTANT_MAX,
    is_valid_history,
    is_valid_journal,
    is_valid_schedule,
    is_valid_size,
    is_valid_spec,
)

TaskRow: TypeAlias = tuple[
    int, Instant, str | None, str, str, str | None, str | None, bytes, bytes | None
]
"""id, created_at, key, pool, kind, tenant, schedule, spec, payload."""

_SIGN = 1 << 63
_WRAP = 1 << 64
_LOWEST, _HIGHEST = -_SIGN, _SIGN - 1

UNREADABLE = "this task was set aside: what the store holds of it cannot be read"
"""Message of a task that was quarantined."""

PRIORITY_OF_DIGIT = {str(int(priority)): int(priority) for priority in Priority}
"""A group stores the priority of each member as one digit."""

_SEEN_MAX = 4096
"""Specs that are kept for the next row that has the same."""

_SEEN_BYTES = 1024
"""Blobs longer than this are not kept."""

_seen: dict[bytes, TaskSpec] = {}

_encode = msgspec.msgpack.Encoder().encode
_decode_spec = msgspec.msgpack.Decoder(TaskSpec).decode
_decode_schedule = msgspec.msgpack.Decoder(StoredSchedule).decode
_decode_resized = msgspec.msgpack.Decoder(ResourceResized).decode


_At = Annotated[Instant, Meta(ge=-INSTANT_MAX, le=INSTANT_MAX)]


class _Change(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The stored form of a change, in order."""

    status: Annotated[int, Meta(ge=int(Status.READY), le=int(Status.SHED))]
    attempt: Annotated[int, Meta(ge=0, lt=COUNT_BOUND)]
    attempts_max: Annotated[int, Meta(ge=0, lt=COUNT_BOUND)]
    at: _At
    started_at: _At | None
    retry_at: _At | None
    message: str
    progress: Progress | None
    history: tuple[PastAttempt, ...]
    has_output: bool
    # Absent from what was written before there was any.
    put_back: Annotated[int, Meta(ge=0)] = 0
    # Written only when one of them is set.
    lease: Annotated[int, Meta(ge=0)] = 0
    holder: bytes = b""
    children: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    journal: JournalState | None = None
    superseded_by: Annotated[int, Meta(ge=0)] = 0
    failure: FailureInfo | None = None


_decode_change = msgspec.msgpack.Decoder(_Change).decode


def signed(number: int) -> int:
    """An unsigned 64-bit number as SQL holds it."""
    return number if number < _SIGN else number - _WRAP


def unsigned(number: int) -> int:
    """A number of SQL as the unsigned one it stands for."""
    return number if number >= 0 else number + _WRAP


def id_spans(after: int, *, newest_first: bool) -> list[tuple[int, int]]:
    """Spans of signed ids (both ends included) after a cursor, in the order of unsigned ids.

    Args:
        after: Unsigned id after which to begin; 0 = at the start.
        newest_first: Whether the order is from high to low.
    """
    halves = [(0, _SIGN - 1), (_SIGN, _WRAP - 1)]
    if newest_first:
        last = after - 1 if after else _WRAP - 1
        spans = [(low, min(high, last)) for low, high in reversed(halves) if low <= last]
    else:
        spans = [(max(low, after + 1), high) for low, high in halves if high > after]
    return [(signed(low), signed(high)) for low, high in spans]


def clean(text: str) -> str:
    """A message that every store can hold: NUL becomes U+FFFD."""
    return text.replace("\0", "\ufffd") if "\0" in text else text


def schedule_of(tags: Pairs) -> str | None:
    """The schedule that created a task, if one did."""
    for name, value in tags:
        if name == SCHEDULE_TAG:
            return value
    return None


def task_row(row: TaskInserted) -> TaskRow:
    """The columns of a new task."""
    spec, number = row.spec, row.task_id
    payload, key = spec.payload, spec.key
    bare = replace(spec, payload=b"", key="") if payload or key else spec
    return (
        number if number < _SIGN else number - _WRAP,
        row.created_at,
        key or None,
        spec.pool,
        spec.kind,
        spec.tenant or None,
        schedule_of(spec.tags) if spec.tags else None,
        _encode(bare),
        payload or None,
    )


def encode_change(change: StatusChanged) -> bytes:
    """The blob of a change; its task's id is a column beside it."""
    message, history = change.message, change.history
    if "\0" in message:
        message = clean(message)
    if history:
        history = tuple(
            replace(past, message=clean(past.message)) if "\0" in past.message else past
            for past in history
        )
    fields = (
        index(change.status),  # an enum takes longer to encode
        change.attempt,
        change.attempts_max,
        change.at,
        change.started_at,
        change.retry_at,
        message,
        change.progress,
        history,
        change.has_output,
        change.put_back,
        change.lease,
        change.holder,
        change.children,
    )
    if change.failure is not None:
        return _encode((*fields, change.journal, change.superseded_by, change.failure))
    if change.superseded_by:
        return _encode((*fields, change.journal, change.superseded_by))
    if change.journal is not None:
        return _encode((*fields, change.journal))
    return _encode(fields if change.lease or change.children else fields[:-3])


def like_changes(changes: Iterable[StatusChanged]) -> list[tuple[StatusChanged, list[int]]]:
    """Neighbours that differ only in their task, and so share a blob: the first, and all ids."""
    runs: list[tuple[StatusChanged, list[int]]] = []
    model = None
    ids: list[int] = []
    for change in changes:
        if model is None or replace(change, task_id=model.task_id) != model:
            model, ids = change, []
            runs.append((model, ids))
        ids.append(change.task_id)
    return runs


def encode_schedule(schedule: StoredSchedule) -> bytes:
    """The blob of a schedule."""
    return _encode(schedule)


def decode_schedule(blob: bytes) -> StoredSchedule | None:
    """A schedule; None when it cannot be read, or is invalid."""
    try:
        schedule = _decode_schedule(blob)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return schedule if is_valid_schedule(schedule) else None


def read_schedule(name: str, blob: bytes) -> StoredSchedule:
    """The schedule in a row, or a quarantined stand-in if the row cannot be read."""
    schedule = decode_schedule(blob)
    if schedule is None or schedule.spec.name != name:
        return StoredSchedule(ScheduleSpec(name, "", TaskSpec("", "")), 0, is_quarantined=True)
    return schedule


def decode_resized(blob: bytes) -> ResourceResized | None:
    """The size of a resource; None when it cannot be read: then the configured one holds."""
    try:
        resized = _decode_resized(blob)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return resized if is_valid_size(resized) else None


def read_spec(blob: bytes, payload: bytes | None, key: str | None = None) -> TaskSpec | None:
    """A spec with its payload and key (None: without); None when it cannot be read."""
    spec = _seen.get(blob)
    if spec is None:
        try:
            spec = _decode_spec(blob)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None
        if not is_valid_spec(spec):
            return None
        force_setattr(spec, "pool", intern(spec.pool))
        force_setattr(spec, "kind", intern(spec.kind))
        force_setattr(spec, "content_type", intern(spec.content_type))
        if spec.tenant:
            force_setattr(spec, "tenant", intern(spec.tenant))
        if len(blob) <= _SEEN_BYTES:
            if len(_seen) >= _SEEN_MAX:
                _seen.clear()
            _seen[blob] = spec
    if payload or key:
        return replace(spec, payload=payload or b"", key=key or "")
    return spec


def forget_specs() -> None:
    """Empties the cache of `read_spec`, which would otherwise grow with each recovery."""
    _seen.clear()


def read_record(record: bytes) -> tuple[str, bytes]:
    """The key and the spec blob of a member of a mixed group; no blob if it is damaged."""
    key, _, blob = record.partition(b"\0")
    try:
        return key.decode(), blob
    except UnicodeDecodeError:
        return "", b""


def read_change(number: int, blob: bytes) -> StatusChanged | None:
    """A change of the task with this (unsigned) id; None when it cannot be read."""
    try:
        change = _decode_change(blob)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    history, progress = change.history, change.progress
    if (history or progress is not None) and not is_valid_history(history, progress):
        return None
    if change.journal is not None and not is_valid_journal(change.journal):
        return None
    return StatusChanged(
        number,
        change.status,
        change.attempt,
        change.attempts_max,
        change.at,
        change.started_at,
        change.retry_at,
        change.message,
        change.progress,
        change.history,
        change.has_output,
        change.put_back,
        change.lease,
        change.holder,
        change.children,
        change.journal,
        change.superseded_by,
        change.failure,
    )


PAYLOAD_BYTES_MAX = (1 << 31) - 1
"""No stored payload is longer."""


def read_live(
    number: int,
    created_at: Instant,
    key: str | None,
    spec: bytes,
    payload: bytes | None,
    change: bytes | None,
    omitted_bytes: int = 0,
) -> StoredTask | None:
    """A task that has not ended, from its columns; None when one of them cannot be read."""
    task_id = number if number >= 0 else number + _WRAP
    read = read_spec(spec, payload, key)
    if read is None:
        return None
    if change is None:
        return StoredTask(task_id, created_at, read, None, 0, 0, omitted_bytes)
    last = read_change(task_id, change)
    if last is None or last.status >= FIRST_TERMINAL:
        return None
    return StoredTask(task_id, created_at, read, last, 0, 0, omitted_bytes)


class EndedColumns(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a lookup reads of a task that has ended; numbers as SQL holds them.

    `key`, `pool`, `kind` and `tenant` stand in for the spec where that cannot be read. Only a
    member of a group has a `priority`; its payload is read separately. That of a mixed group has
    its record in `spec`.
    """

    id: int
    created_at: Instant
    key: str | None
    pool: str
    kind: str
    tenant: str | None
    spec: bytes
    payload: bytes | None
    position: int
    at: Instant
    status: int
    change: bytes
    priority: str | None = None
    is_record: bool = False


def record_sql(byte_at: Callable[[str, str], str]) -> str:
    """SQL for the record of the end `e` in the row `t`; NULL unless that is a mixed group.

    Args:
        byte_at: The dialect's SQL for the byte of a blob at an index from 0, as a number.
    """
    index = "CAST(e.id - t.first_id AS INTEGER) * 2"
    high, low, next_high, next_low = (byte_at("t.offsets", f"{index} + {n}") for n in range(4))
    start, end = f"({high} * 256 + {low})", f"({next_high} * 256 + {next_low})"
    return (
        "CASE WHEN t.offsets IS NULL THEN NULL WHEN t.first_id < (e.id & -128) THEN '' "
        f"WHEN {index} + 4 <= length(t.offsets) "
        f"THEN substr(t.specs, {start} + 1, abs({end} - {start})) ELSE '' END"
    )


ENDED_SIZE = "length(spec) + coalesce(length(change), 0) + 500"
"""SQL for about the bytes in memory of a row of `ended_sql`."""


def ended_sql(record: str, *, payload: str = "NULL", key: str = "t.key") -> str:
    """`EndedColumns` in SQL, from an end `e` and the row `t` of its spec, which may be missing.

    A member of a damaged group has an empty priority, so that it never passes for a single task
    without a payload.
    """
    return (
        f"e.id, coalesce(t.created_at, e.at) AS created_at, {key}, coalesce(t.pool, '') AS pool, "
        f"coalesce(t.kind, '') AS kind, t.tenant, coalesce({record}, t.spec, '') AS spec, "
        f"{payload} AS payload, e.position, e.at, e.status, e.change, "
        "CASE WHEN t.first_id IS NULL AND t.priorities IS NULL THEN NULL "
        "WHEN t.priorities IS NULL OR t.first_id IS NULL OR t.first_id < (e.id & -128) THEN '' "
        "ELSE substr(t.priorities, CAST(e.id - t.first_id + 1 AS INTEGER), 1) END AS priority, "
        "t.offsets IS NOT NULL AS is_record"
    )


def read_ended(columns: EndedColumns) -> StoredTask:
    """A task that has ended; what cannot be read of it is filled in from its columns."""
    task_id = unsigned(columns.id)
    key, blob = read_record(columns.spec) if columns.is_record else ("", columns.spec)
    key = columns.key or key
    spec = read_spec(blob, columns.payload, key)
    is_intact = spec is not None
    if spec is None:
        spec = TaskSpec(columns.pool, columns.kind, key=key, tenant=columns.tenant or "")
    if columns.priority is not None:
        is_intact = is_intact and columns.priority in PRIORITY_OF_DIGIT
        spec = replace(spec, priority=PRIORITY_OF_DIGIT.get(columns.priority, spec.priority))
    change = read_change(task_id, columns.change)
    if change is None or change.status < FIRST_TERMINAL:
        is_end = FIRST_TERMINAL <= columns.status <= Status.SHED
        status = columns.status if is_end else Status.FAILED
        # An output has its own column, and may be intact.
        has_output = status == Status.SUCCEEDED
        change = replace(quarantined(task_id, columns.at), status=status, has_output=has_output)
    if is_intact and change.attempts_max:
        return StoredTask(task_id, columns.created_at, spec, change, columns.position)
    damage = Damage.STATE if is_intact else Damage.SPEC
    return StoredTask(task_id, columns.created_at, spec, change, columns.position, damage)


def quarantined(task_id: int, at: Instant) -> StatusChanged:
    """The terminal change for a task that cannot be decoded; no other has `attempts_max` 0."""
    return StatusChanged(task_id, Status.FAILED, 0, 0, at, message=UNREADABLE)


def signed_list(numbers: Iterable[int]) -> list[int]:
    """Ids as SQL holds them; ids that no task can have are left out."""
    return [n if n < _SIGN else n - _WRAP for n in numbers if 0 <= n < _WRAP]
