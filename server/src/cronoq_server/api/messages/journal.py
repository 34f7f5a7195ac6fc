"""Journals on the wire: what workers record and wait for, and the entries that are read back.

An invalid record or suspension fails its own task permanently, never the stream that carried it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.api.access.auth import Principal
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.failures import failure_message, read_failure
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.engine import (
    SECOND,
    SIBLING_BYTES_MAX,
    YEAR,
    EntryKind,
    EntryState,
    Failed,
    JournalEntry,
    JournalView,
    Recorded,
    RecordRefused,
    Report,
    Restarted,
    Suspended,
    TaskSpec,
    Unhandled,
    WaitSpec,
)
from cronoq_server.runtime.refusals import Refused

WAITS_MAX = 10_000
"""More waits than any configuration allows; the engine applies `max_waits`."""

_WAITS = (EntryKind.SLEEP, EntryKind.RECEIVE, EntryKind.SUBTASK)

PART_BYTES = 256 * 1024
"""A long journal is sent in parts of about this size, so that building one holds up no call."""

FAILURE_BYTES_MAX = 32 * 1024
"""The longest message that SDKs give a failed step (WP-19); a replay must raise the same."""

_FIELD_BYTES = 8
"""What a field's tag and length take at most."""


class JournalReader:
    """Reads the journal reports of one worker of one pool."""

    def __init__(self, reader: SpecReader, who: Principal, pool: str) -> None:
        self._reader = reader
        self._who = who
        self._pool = pool

    def record(self, message: workers_pb2.StepRecord) -> Report:
        """The outcome of a step or of a try, or the registration of a compensation."""
        output, most = message.output, self._reader.task_bytes_max
        try:
            name = validators.word(message.name, "step name")
            if len(output) > most:
                raise validators.too_large(f"result of step {name!r}", len(output), most)
            before = validators.word(message.before, f"before of change {name!r}", empty=True)
            compensation = None
            if message.HasField("compensation"):
                field = f"compensation {name!r}"
                compensation = self._subtask(message.compensation, field, message.kind_defaults)
        except Refused as refused:
            return RecordRefused(message.lease, refused.refusal.message)
        content_type = validators.clean(message.content_type, validators.LABEL_MAX)
        failure = failure_info = None
        if message.HasField("failure"):
            is_whole = not message.will_retry and len(message.failure.encode()) <= FAILURE_BYTES_MAX
            limit = FAILURE_BYTES_MAX if is_whole else validators.MESSAGE_MAX
            failure, failure_info = read_failure(message.failure, message.failure_info, limit)
        seconds = message.duration_s
        is_timed = message.HasField("duration_s") and 0 <= seconds <= YEAR / SECOND
        return Recorded(
            lease=message.lease,
            name=name,
            output=output,
            content_type=content_type,
            failure=failure,
            duration=round(seconds * SECOND) if is_timed else None,
            overlaps=message.overlaps,
            withheld=message.withheld,
            tries=message.tries,
            will_retry=message.will_retry and failure is not None,
            error_type=message.error_type
            and validators.clean(message.error_type, validators.LABEL_MAX),
            compensation=compensation,
            before=before,
            failure_info=failure_info,
            siblings=_siblings(message.siblings) if message.siblings else (),
            excludes_older_workers=message.excludes_older_workers,
            kind_defaults=message.kind_defaults,
        )

    def restart(self, message: workers_pb2.Restart) -> Report:
        """The end of an attempt that restarts its task."""
        payload, most = message.payload, self._reader.task_bytes_max
        if len(payload) > most:
            return _failed(message.lease, validators.too_large("restart", len(payload), most))
        content_type = validators.clean(message.content_type, validators.LABEL_MAX)
        return Restarted(message.lease, payload, content_type)

    def suspend(self, message: workers_pb2.Suspend) -> Report:
        """The end of an attempt that waits."""
        try:
            if len(message.waits) > WAITS_MAX:
                raise validators.invalid("waits", f"{len(message.waits)} exceed max_waits")
            first = validators.word(message.first, "name of first", empty=True)
            return Suspended(message.lease, tuple(map(self._wait, message.waits)), first)
        except Refused as refused:
            return _failed(message.lease, refused)

    def _wait(self, message: workers_pb2.JournalWait) -> WaitSpec:
        name = validators.word(message.name, "wait name")
        field = f"waits[{name!r}]"
        limit_in = limit_at = None
        if message.HasField("limit_s"):
            seconds = 0 if message.limit_s < 0 else message.limit_s
            limit_in = validators.duration(seconds, f"{field}.limit_s")
        if message.HasField("limit_unix_ns"):
            if limit_in is not None:
                raise validators.conflict(f"{field}.limit_s", "limit_unix_ns")
            limit_at = validators.instant(max(0, message.limit_unix_ns), f"{field}.limit_unix_ns")
        has_limit = limit_in is not None or limit_at is not None
        signal, subtask = "", None
        if message.HasField("signal"):
            signal = validators.word(message.signal, f"{field}.signal")
        elif message.HasField("subtask"):
            if has_limit:
                raise validators.invalid(field, "a wait for a subtask has no limit")
            subtask = self._subtask(message.subtask, f"{field}.subtask", message.kind_defaults)
        elif not has_limit:
            raise validators.invalid(field, "a sleep needs a limit")
        return WaitSpec(name, signal, subtask, limit_in, limit_at, message.kind_defaults)

    def _subtask(self, message: task_pb2.TaskSpec, field: str, gets_defaults: bool) -> TaskSpec:
        spec, pool = self._reader.read(message, field, is_complete=not gets_defaults), message.pool
        if spec.key or spec.dependencies:
            raise validators.invalid(field, "a subtask has no key and no dependencies")
        if pool not in ("", self._pool) and not self._who.may_start_subtask_in(pool):
            text = f"{pool!r} is not among the subtask_pools of the worker's credential"
            raise validators.invalid(f"{field}.pool", text)
        # Without the reader's defaults: the engine takes what is unset from the starter.
        return replace(spec, pool=pool, priority=message.priority)


def _siblings(names: Sequence[str]) -> tuple[str, ...]:
    """Drops names beyond the limit; a shortened one could be that of another step."""
    kept, room = [], SIBLING_BYTES_MAX
    for name in names:
        if (room := room - len(name.encode()) - 1) < 0:
            break
        if "\n" not in name:  # It separates the stored names.
            kept.append(name)
    return tuple(kept)


def _failed(lease: int, refused: Refused) -> Failed:
    """The failure for an invalid report. The handler had gone on, so a redrive forgets nothing."""
    message = validators.clean(refused.refusal.message)
    return Failed(lease, message, permanent=True, unhandled=Unhandled())


def journal_messages(
    entries: Sequence[JournalEntry], bytes_max: int, others: Sequence[JournalView] = ()
) -> Iterator[task_pb2.Journal]:
    """A journal in parts, then each of `others` that fits into one message."""
    message, size = task_pb2.Journal(), 0
    for entry in entries:
        written = _without_content(entry)
        length = written.ByteSize() + len(entry.content) + 2 * _FIELD_BYTES
        if size and size + length > min(bytes_max, PART_BYTES):
            yield message
            message, size = task_pb2.Journal(), 0
        written.content = entry.content
        message.entries.append(written)
        size += length
    for other in others:
        whole = task_pb2.LeaseJournal(lease=other.lease, entries=map(entry_message, other.entries))
        length = whole.ByteSize() + _FIELD_BYTES
        if length > bytes_max:
            continue
        if size + length > bytes_max:
            yield message
            message, size = task_pb2.Journal(), 0
        message.others.append(whole)
        size += length
    if size:
        yield message


def add_entries(
    detail: task_pb2.TaskDetail, entries: Sequence[JournalEntry], bytes_max: int
) -> None:
    """Adds as much of a journal as fits: entries before contents, the newest of each first."""
    room = bytes_max - detail.ByteSize() - _FIELD_BYTES
    kept = []
    for entry in reversed(entries):
        written = _without_content(entry)
        room -= written.ByteSize() + _FIELD_BYTES
        if room < 0:
            break
        kept.append((written, entry.content))
    for written, content in kept:
        if content and len(content) + _FIELD_BYTES <= room:
            room -= len(content) + _FIELD_BYTES
            written.content = content
        elif content:
            written.content_omitted = True
    detail.entries.extend(written for written, _ in reversed(kept))
    detail.entries_omitted = len(entries) - len(kept)


def entry_message(entry: JournalEntry) -> task_pb2.JournalEntry:
    """An entry with its content."""
    written = _without_content(entry)
    written.content = entry.content
    return written


def _without_content(entry: JournalEntry) -> task_pb2.JournalEntry:
    return task_pb2.JournalEntry(
        name=entry.name,
        kind=entry.kind,  # type: ignore[arg-type]
        state=entry.state,  # type: ignore[arg-type]
        content_type=entry.content_type,
        at_unix_ns=entry.at,
        attempt=min(entry.attempt, validators.UINT32_MAX),
        limit_unix_ns=entry.limit_at,
        task_id=entry.subtask,
        status=entry.status,  # type: ignore[arg-type]
        message=entry.message,
        signal=entry.signal,
        began_unix_ns=entry.at if _is_open_wait(entry) else entry.began_at,
        first=entry.first,
        tries=entry.tries,
        error_type=entry.error_type,
        generation=entry.generation,
        before=entry.before,
        superseded_by=entry.superseded_by,
        failure=failure_message(entry.failure),
    )


def _is_open_wait(entry: JournalEntry) -> bool:
    return entry.state == EntryState.OPEN and entry.kind in _WAITS
