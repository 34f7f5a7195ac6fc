"""Converts between the SDK's values and protobuf messages.

Only fields that the caller set are filled, since building protobuf dominates a submit's cost.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import numbers
import operator
import reprlib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from cronoq._codec.given_types import type_to_send
from cronoq._codec.payload import TRANSFORM_MARK, Codec
from cronoq._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError, InvalidFieldError, PayloadError
from cronoq.failures import FailureInfo
from cronoq.options import seconds
from cronoq.spec import (
    NO_PAYLOAD,
    Dep,
    EdgeCond,
    HasId,
    MissPolicy,
    Priority,
    RetryPolicy,
    Supersede,
    Target,
    TaskFilter,
    TaskOptions,
    TaskSpec,
    TaskStatus,
)
from cronoq.views import (
    AttemptRecord,
    EntryKind,
    EntryState,
    JournalEntry,
    ParentRecord,
    Progress,
    QueuePosition,
    RedriveOutcome,
    StatusEvent,
    TaskDetail,
    TaskInfo,
    TaskResult,
)

SEQUENCES_SINCE = 7
"""The protocol version from which a server reads the sequence options of subtasks."""

INSTANT_MAX = (1 << 63) - 1 - 2 * 366 * 86400 * 10**9
"""The last Unix nanosecond that the server accepts; it leaves room for two delays of a year."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
# Statuses by number; a number that a newer server invents is an error that names it.
STATUSES = {int(status): status for status in TaskStatus}
_TEXT_MAPS = ("tags", "labels", "trace_context")
# For fields where protobuf's own message does not help.
_EXPECTED = {
    **dict.fromkeys(
        ("kind", "content_type", "pool", "key", "tenant", "sequence"),
        "expected a valid Unicode string",
    ),
    **dict.fromkeys(_TEXT_MAPS, "expected a mapping of text to text"),
    "resources": "expected a mapping of names to positive integers",
    "priority": "expected a Priority",
    "on_miss": "expected a MissPolicy",
    "supersede": "expected 'waiting' or 'all'",
    "hold_on_failure": "expected True or False",
}
_SUPERSEDES: dict[Supersede, task_pb2.Supersede.ValueType] = {
    "waiting": task_pb2.SUPERSEDE_WAITING,
    "all": task_pb2.SUPERSEDE_ALL,
}
SUPERSEDE_NAMES = {number: name for name, number in _SUPERSEDES.items()}


def unix_ns(instant: datetime) -> int:
    """Returns an aware datetime as Unix nanoseconds, exactly.

    Raises:
        InvalidFieldError: The datetime is naive, or further away than the wire can say.
    """
    _require_type(instant, datetime)
    if instant.tzinfo is None:
        raise InvalidFieldError("instants need a time zone, such as datetime.now(UTC)")
    # Not the subclass's own subtraction: that of pendulum gives an interval that cannot be divided.
    found = datetime.__sub__(instant, _EPOCH) // _MICROSECOND * 1000
    if not -(1 << 63) <= found < 1 << 63:
        raise InvalidFieldError(f"the year {instant.year} is out of range")
    return found


def instant_of(unix_nanoseconds: int) -> datetime:
    """Returns Unix nanoseconds as an aware UTC datetime (to the microsecond)."""
    return _EPOCH + _MICROSECOND * (unix_nanoseconds // 1000)


def _require_type(value: object, wanted: type) -> None:
    if not isinstance(value, wanted):
        raise InvalidFieldError(f"expected a {wanted.__name__}, got {type(value).__name__}")


def task_id_of(target: Any) -> int:
    """Returns an id, or the id of a handle.

    Raises:
        InvalidFieldError: It is neither, or no task can have that id.
    """
    try:
        task_id = operator.index(getattr(target, "id", target))
    except TypeError:
        task_id = 0
    if not 0 < task_id < 1 << 64 or target is True:
        raise InvalidFieldError(f"id: {reprlib.repr(target)} is not a task id (1 to 2**64 - 1)")
    return task_id


def enum_values(value: Any) -> Any:
    """Replaces an enum member, or those in a mapping, by its value: protobuf takes no others."""
    if type(value) is int:
        return value  # An id; the checks below are slow for a long list of them.
    if isinstance(value, Mapping):
        return {enum_values(key): enum_values(item) for key, item in value.items()}
    return value.value if isinstance(value, enum.Enum) else value


def as_dict(given: Any) -> dict[Any, Any]:
    """Copies a mapping or pairs. `dict` alone would turn `["eu"]` into `{"e": "u"}`."""
    if not hasattr(given, "keys"):
        given = list(given)
        if any(isinstance(item, str) for item in given):
            raise ValueError("expected a mapping of text to text, not names alone")
    return dict(given)


def one_or_many(given: Any) -> Iterable[Any]:
    """Takes a single value where several may stand: a string is never its letters."""
    return (given,) if isinstance(given, str | bytes) or not isinstance(given, Iterable) else given


def fill_ref(ref: task_pb2.TaskRef, target: Target) -> None:
    """Says which task, by id, key or handle."""
    target = enum_values(target)
    if isinstance(target, str):
        ref.key = target
    else:
        ref.id = task_id_of(target)


def make_spec(task: str | TaskSpec, payload: Any, options: TaskOptions) -> TaskSpec:
    """Returns the spec of a kind, or a spec with its payload and options replaced."""
    if not isinstance(task, TaskSpec):
        return TaskSpec(task, payload, **options)
    if payload is not NO_PAYLOAD:
        return msgspec.structs.replace(task, payload=payload, **options)
    return msgspec.structs.replace(task, **options) if options else task


def encode_payload(value: Any, codec: Codec) -> tuple[bytes, str]:
    """Returns bytes and content type; raises PayloadError whatever the codec does wrong."""
    if value is NO_PAYLOAD:
        return b"", ""
    try:
        payload, media = codec.encode(value)
        if type(payload) is not bytes or type(media) is not str or not media.isascii():
            checked = task_pb2.TaskSpec()
            checked.payload, checked.content_type = payload, media
    except CronoqError:
        raise
    except Exception as error:
        raise PayloadError(f"payload: the codec failed: {error!r}") from error
    return payload, media


def encode_typed_payload(spec: TaskSpec, codec: Codec) -> tuple[bytes, str]:
    """A spec's content type replaces the codec's, but not the transforms that the codec applied."""
    given: object = spec.content_type
    if spec.payload is NO_PAYLOAD or not isinstance(given, str):  # Filling the message refuses it.
        return b"", spec.content_type
    if TRANSFORM_MARK in given and isinstance(spec.payload, bytes | bytearray | memoryview):
        return bytes(spec.payload), given  # Read from the server, with its transforms applied.
    payload, media = encode_payload(spec.payload, codec)
    return payload, type_to_send(spec.payload, given, media)


def fill_spec(message: task_pb2.TaskSpec, spec: TaskSpec, codec: Codec) -> None:
    """Puts a spec into a message, which must be discarded if this fails.

    Raises:
        InvalidFieldError: A value has a type or range that the wire does not hold; names the field.
        PayloadError: The payload cannot be encoded.
    """
    _require_type(spec, TaskSpec)
    if spec.content_type:
        message.payload, media = encode_typed_payload(spec, codec)
        spec = msgspec.structs.replace(spec, content_type=media)
    elif given_payload(spec) is not NO_PAYLOAD:
        message.payload, message.content_type = encode_payload(spec.payload, codec)
    try:
        _fill_fields(message, spec)
    except Exception:  # noqa: BLE001 - the second try names the field
        _fill_with_enum_values(message, spec)


def _fill_with_enum_values(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    """Tried second, so that specs without plain enums pay nothing for them."""
    plain = {name: enum_values(getattr(spec, name)) for name in _EXPECTED}
    plain["deps"] = spec.deps  # Its conditions must stay enums; `fill_ref` converts its keys.
    spec = msgspec.structs.replace(spec, **plain)
    message.ClearField("deps")
    try:
        _fill_fields(message, spec)
    except Exception as error:
        raise _field_error(spec, error) from error


def _fill_fields(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    _fill_often(message, spec)
    _fill_times(message, spec)
    _fill_rare_options(message, spec)
    _fill_sequence(message, spec)


def _field_error(spec: TaskSpec, cause: Exception) -> InvalidFieldError:
    """Finds the field at fault by trying each alone, so that valid specs pay nothing for it."""
    prefix = "" if spec.kind == "" else f"task of kind {spec.kind!r}: "
    for name in TaskSpec.__struct_fields__:
        value = getattr(spec, name)
        try:
            _fill_fields(task_pb2.TaskSpec(), TaskSpec(**{name: value}))
        except Exception as error:  # noqa: BLE001 - the caller's values may raise anything
            problem = _problem(name, value, error)
            return InvalidFieldError(f"{prefix}{name}: {problem}", details={"field": name})
    return InvalidFieldError(f"{prefix}{cause}")


def _problem(field: str, value: Any, error: Exception) -> str | Exception:
    """Names a map's entry at fault, but shows no value: it may be lazy, or a secret."""
    expected = _EXPECTED.get(field, error)
    if field in _TEXT_MAPS:
        with contextlib.suppress(Exception):  # It is no mapping at all.
            for key, item in enum_values(as_dict(value)).items():
                if not issubclass(type(key), str | bytes):
                    return f"{expected}, but a key has the type {type(key).__name__}; use str()"
                if not issubclass(type(item), str | bytes):
                    return f"{expected}, but {key!r} has the type {type(item).__name__}; use str()"
    return expected


def _fill_often(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    message.kind = spec.kind
    if spec.content_type:
        message.content_type = spec.content_type
    if spec.pool:
        message.pool = spec.pool
    if spec.key != "" and _is_given("key", spec.key):
        message.key = spec.key
    if spec.priority is not None:
        message.priority = spec.priority  # type: ignore[assignment]
    if spec.timeout is not None:
        message.timeout_s = seconds(spec.timeout)
        if message.timeout_s == 0:  # The server refuses the other values that are out of range.
            raise InvalidFieldError("must be above 0; leave it out for no limit")
    if spec.retry is not None:
        fill_retry(message.retry, spec.retry)


def _is_given(field: str, name: object) -> bool:
    """Zero counts as none, like the other values that `condition and name` may give."""
    if not name and name is not False and isinstance(name, numbers.Number):
        _warn_of_zero(field)
    return bool(name)


@functools.cache
def _warn_of_zero(field: str) -> None:
    SafeLogger("cronoq.client").warning("%s=0 counts as no %s; pass a string", field, field)


def fill_retry(message: task_pb2.RetryPolicy, retry: RetryPolicy) -> None:
    """Puts a retry policy into a message."""
    _require_type(retry, RetryPolicy)
    message.max_attempts = retry.max_attempts
    message.initial_backoff_s = seconds(retry.initial_backoff)
    message.multiplier = retry.multiplier
    message.max_backoff_s = seconds(retry.max_backoff)
    message.inherit_jitter = retry.jitter is None
    message.jitter = retry.jitter is None or retry.jitter  # Older servers read only this.


def _fill_times(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    if spec.deadline_in is not None:
        message.deadline_in_s = seconds(spec.deadline_in)
    if spec.deadline_at is not None:
        message.deadline_unix_ns = unix_ns(spec.deadline_at)
    if spec.start_in is not None:
        message.start_in_s = seconds(spec.start_in)
    if spec.start_at is not None:
        message.start_unix_ns = unix_ns(spec.start_at)
    if spec.delay is not None:
        message.delay_s = seconds(spec.delay)
    if spec.not_before is not None:
        message.not_before_unix_ns = unix_ns(spec.not_before)
    if spec.expires_in is not None:
        message.expires_in_s = seconds(spec.expires_in)


def _fill_rare_options(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    if spec.tolerance is not None:
        message.tolerance_s = seconds(spec.tolerance)
    if spec.on_miss is not None:
        message.on_miss = spec.on_miss  # type: ignore[assignment]
    if spec.duration_hint is not None:
        message.duration_hint_s = seconds(spec.duration_hint)
    if spec.deps:
        _fill_deps(message, spec.deps)
    if spec.resources:
        message.resources.update(spec.resources)
    if spec.tags:
        message.tags.update(as_dict(spec.tags))
    if spec.labels:
        message.labels.update(as_dict(spec.labels))
    if spec.tenant != "" and _is_given("tenant", spec.tenant):
        message.tenant = spec.tenant
    if spec.trace_context:
        message.trace_context.update(spec.trace_context)


def _fill_sequence(message: task_pb2.TaskSpec, spec: TaskSpec) -> None:
    if spec.sequence not in ("", None):  # The id 0 is refused like any number, not run unordered.
        message.sequence = spec.sequence
    if spec.supersede is not None:
        message.supersede = _SUPERSEDES[spec.supersede]
    if spec.max_delay is not None:
        message.max_delay_s = seconds(spec.max_delay)
    if spec.hold_on_failure:
        message.hold_on_failure = spec.hold_on_failure


def uses_sequence(message: task_pb2.TaskSpec) -> bool:
    """Whether a task has any of the sequence options."""
    has_option = message.sequence or message.supersede or message.hold_on_failure
    return bool(has_option or message.HasField("max_delay_s"))


def _fill_deps(message: task_pb2.TaskSpec, deps: Iterable[Dep | HasId | int | str]) -> None:
    for dep in one_or_many(deps):
        edge = message.deps.add()
        if isinstance(dep, Dep):
            fill_ref(edge.target, dep.target)
            edge.cond = dep.cond  # type: ignore[assignment]
        else:
            fill_ref(edge.target, dep)
            if isinstance(deps, Mapping) and isinstance(cond := deps[dep], EdgeCond):
                edge.cond = cond  # type: ignore[assignment]


def fill_filter(
    message: tasks_pb2.TaskFilter | tasks_pb2.ListTasksRequest, wanted: TaskFilter
) -> None:
    """Puts a filter into a listing or bulk request, which number its fields alike."""
    _require_type(wanted, TaskFilter)
    for name in TaskFilter.__struct_fields__:
        value = getattr(wanted, name)
        try:
            if name == "sequence" and value is None:  # Bulk calls of 0.5 accept it.
                continue
            if name in ("schedule", "text", "signature", "resource", "sequence", "without_tenant"):
                setattr(message, name, value)
            elif name in ("ended_since", "ended_before"):
                if value is not None:
                    setattr(message, f"{name}_unix_ns", unix_ns(value))
            elif name == "tags":
                message.tags.update(enum_values(as_dict(value or {})))
            elif name == "last_ids" and isinstance(message, tasks_pb2.ListTasksRequest):
                if value:
                    raise InvalidFieldError("only bulk calls take it")
            else:
                getattr(message, name).extend(map(enum_values, one_or_many(value)))
        except (TypeError, ValueError, InvalidFieldError) as error:
            problem = error if isinstance(error, CronoqError) else _problem(name, value, error)
            text = f"filter: {name}: {problem}"
            raise InvalidFieldError(text, details={"field": name}) from error


def is_search(message: tasks_pb2.TaskFilter | tasks_pb2.ListTasksRequest) -> bool:
    """Whether a filter has a condition that older servers would silently ignore."""
    by_time = message.HasField("ended_since_unix_ns") or message.HasField("ended_before_unix_ns")
    return by_time or bool(message.text or message.signature or message.resource)


def read_status(number: int) -> TaskStatus:
    """Returns the status of a number on the wire."""
    return STATUSES[number]


def read_failure(
    message: task_pb2.TaskResult
    | task_pb2.TaskInfo
    | task_pb2.StatusEvent
    | task_pb2.JournalEntry
    | workers_pb2.Output,
) -> FailureInfo | None:
    """Returns the code and details of a message's failure."""
    if not message.HasField("failure"):
        return None
    return FailureInfo(message.failure.code, message.failure.details)


def fill_failure(target: task_pb2.FailureInfo, failure: FailureInfo | None) -> None:
    """Writes a failure's code and details, if there are any."""
    if failure is not None:
        target.code, target.details = failure.code, failure.details_json


def read_result(message: task_pb2.TaskResult) -> TaskResult:
    """Returns a result."""
    return TaskResult(
        message.id,
        STATUSES[message.status],
        message.output if message.HasField("output") else None,
        message.content_type,
        message.message,
        message.output_available,
        message.superseded_by,
        read_failure(message),
    )


def read_results(message: tasks_pb2.TaskResults) -> list[TaskResult]:
    """Returns the results of a message, those in columns included."""
    results = [read_result(item) for item in message.results]
    for columns in message.succeeded:
        status, media = TaskStatus.SUCCEEDED, columns.content_type
        rows = zip(columns.ids[:], columns.outputs[:], strict=True)
        results += [TaskResult(task_id, status, out, media, "", True) for task_id, out in rows]
    return results


def _maybe(message: task_pb2.TaskInfo, field: str) -> datetime | None:
    return instant_of(getattr(message, field)) if message.HasField(field) else None  # type: ignore[arg-type]


def read_progress(message: task_pb2.Progress) -> Progress:
    """Returns a progress value."""
    fraction = message.fraction if message.HasField("fraction") else None
    return Progress(message.data, fraction)


def read_info(message: task_pb2.TaskInfo) -> TaskInfo:
    """Returns a task's description."""
    return TaskInfo(
        id=message.id,
        status=STATUSES[message.status],
        pool=message.pool,
        kind=message.kind,
        key=message.key,
        attempt=message.attempt,
        max_attempts=message.max_attempts,
        created_at=_maybe(message, "created_unix_ns"),
        started_at=_maybe(message, "started_unix_ns"),
        finished_at=_maybe(message, "finished_unix_ns"),
        next_run_at=_maybe(message, "next_run_unix_ns"),
        message=message.message,
        output_available=message.output_available,
        tenant=message.tenant,
        priority=Priority(message.priority or Priority.NORMAL),
        tags=dict(message.tags),
        labels=dict(message.labels),
        progress=read_progress(message.progress) if message.HasField("progress") else None,
        waiting_for=tuple(message.waiting_for),
        schedule=message.schedule,
        starter=message.starter,
        journal=message.journal,
        worker=message.worker,
        compensating=message.compensating,
        sequence=message.sequence,
        sequence_head=message.sequence_head,
        superseded_by=message.superseded_by,
        failure=read_failure(message),
        payload_preview=message.payload_preview.decode(errors="replace"),
    )


def read_event(message: task_pb2.StatusEvent) -> StatusEvent:
    """Returns a status event."""
    return StatusEvent(
        id=message.id,
        pool=message.pool,
        key=message.key,
        status=STATUSES[message.status],
        attempt=message.attempt,
        at=instant_of(message.at_unix_ns),
        message=message.message,
        cursor=message.cursor,
        superseded_by=message.superseded_by,
        failure=read_failure(message),
        progress=read_progress(message.progress) if message.HasField("progress") else None,
    )


def _read_target(ref: task_pb2.TaskRef) -> int | str:
    return ref.key if ref.WhichOneof("ref") == "key" else ref.id


class _WithoutPayload(TaskSpec, frozen=True):
    """A stored spec whose `b""` stands for no payload, which differs from empty bytes.

    It compares and prints as a plain `TaskSpec`.
    """

    def _plain(self) -> TaskSpec:
        return TaskSpec(*msgspec.structs.astuple(self))

    def __eq__(self, other: object) -> bool:
        return self._plain() == other

    def __ne__(self, other: object) -> bool:
        return self._plain() != other

    def __hash__(self) -> int:
        return hash(self._plain())

    def __repr__(self) -> str:
        return repr(self._plain())


def read_template(message: task_pb2.TaskSpec) -> TaskSpec:
    """`read_spec` for a spec that may be sent again."""
    spec = read_spec(message)
    has_payload = message.payload or message.content_type
    return spec if has_payload else _WithoutPayload(*msgspec.structs.astuple(spec))


def given_payload(spec: TaskSpec) -> Any:
    """The payload to encode: a spec that was read without one keeps having none."""
    has_none = type(spec) is _WithoutPayload and type(spec.payload) is bytes and not spec.payload
    return NO_PAYLOAD if has_none else spec.payload


def read_spec(message: task_pb2.TaskSpec) -> TaskSpec:
    """Returns a spec as the server keeps it; the payload stays bytes."""

    def duration(field: str) -> float | None:
        return getattr(message, field) if message.HasField(field) else None  # type: ignore[arg-type]

    def instant(field: str) -> datetime | None:
        return instant_of(getattr(message, field)) if message.HasField(field) else None  # type: ignore[arg-type]

    return TaskSpec(
        kind=message.kind,
        payload=message.payload,
        content_type=message.content_type,
        pool=message.pool,
        priority=Priority(message.priority) if message.priority else None,
        key=message.key,
        deadline_in=duration("deadline_in_s"),
        deadline_at=instant("deadline_unix_ns"),
        start_in=duration("start_in_s"),
        start_at=instant("start_unix_ns"),
        tolerance=duration("tolerance_s"),
        on_miss=MissPolicy(message.on_miss) if message.on_miss else None,
        duration_hint=duration("duration_hint_s"),
        timeout=duration("timeout_s"),
        retry=_read_retry(message.retry) if message.HasField("retry") else None,
        deps=[Dep(_read_target(d.target), EdgeCond(d.cond or 1)) for d in message.deps],
        resources=dict(message.resources),
        tags=dict(message.tags),
        labels=dict(message.labels),
        tenant=message.tenant,
        trace_context=dict(message.trace_context),
        delay=duration("delay_s"),
        not_before=instant("not_before_unix_ns"),
        expires_in=duration("expires_in_s"),
        sequence=message.sequence,
        supersede=SUPERSEDE_NAMES.get(message.supersede),
        max_delay=duration("max_delay_s"),
        hold_on_failure=message.hold_on_failure,
    )


def _read_retry(message: task_pb2.RetryPolicy) -> RetryPolicy:
    return RetryPolicy(
        max_attempts=message.max_attempts,
        initial_backoff=message.initial_backoff_s,
        multiplier=message.multiplier,
        max_backoff=message.max_backoff_s,
        jitter=None if message.inherit_jitter else message.jitter,
    )


def read_entry(message: task_pb2.JournalEntry) -> JournalEntry:
    """Returns a journal entry."""
    return JournalEntry(
        name=message.name,
        kind=EntryKind(message.kind),
        state=EntryState(message.state),
        content=None if message.content_omitted else message.content,
        content_type=message.content_type,
        at=instant_of(message.at_unix_ns),
        attempt=message.attempt,
        limit_at=instant_of(message.limit_unix_ns) if message.HasField("limit_unix_ns") else None,
        task_id=message.task_id,
        status=STATUSES.get(message.status),
        message=message.message,
        signal=message.signal,
        began_at=instant_of(message.began_unix_ns) if message.HasField("began_unix_ns") else None,
        first=message.first,
        tries=message.tries,
        error_type=message.error_type,
        generation=message.generation,
        superseded_by=message.superseded_by,
        failure=read_failure(message),
    )


def read_redrive(message: tasks_pb2.RedriveResponse) -> RedriveOutcome:
    """Returns what a redrive did."""
    return RedriveOutcome(
        redriven=message.redriven,
        forgotten=[read_entry(entry) for entry in message.forgotten],
        forgotten_count=message.forgotten_count,
        repeated_steps=tuple(message.repeated_steps),
        dropped_signals=tuple(message.dropped_signals),
        unread_signals=tuple(message.unread_signals),
        redriven_subtasks=tuple(message.redriven_subtasks),
        cancelled_subtasks=tuple(message.cancelled_subtasks),
        repeats_failure=message.repeats_failure,
        starter_waits=message.starter_waits,
        warnings=tuple(message.warnings),
    )


def _read_position(message: task_pb2.QueuePosition) -> QueuePosition:
    return QueuePosition(
        waited_s=message.waited_s,
        ahead=message.ahead if message.HasField("ahead") else None,
        start_in_s=message.start_in_s if message.HasField("start_in_s") else None,
    )


def read_detail(message: task_pb2.TaskDetail) -> TaskDetail:
    """Returns a task's details."""
    return TaskDetail(
        task=read_info(message.info),
        spec=read_template(message.spec),
        attempts=[
            AttemptRecord(
                number=attempt.number,
                worker=attempt.worker,
                started_at=instant_of(attempt.started_unix_ns),
                ended_at=(
                    instant_of(attempt.ended_unix_ns) if attempt.HasField("ended_unix_ns") else None
                ),
                outcome=attempt.outcome,
                message=attempt.message,
                was_last=attempt.was_last,
            )
            for attempt in message.attempts
        ],
        parents=[
            ParentRecord(
                target=_read_target(parent.task),
                cond=EdgeCond(parent.cond or EdgeCond.ON_SUCCESS),
                status=STATUSES.get(parent.status),
            )
            for parent in message.parents
        ],
        children=tuple(message.children),
        starter_marks=message.starter_marks,
        redriven=message.redriven,
        entries=[read_entry(entry) for entry in message.entries],
        entries_omitted=message.entries_omitted,
        queue=_read_position(message.queue) if message.HasField("queue") else None,
        signature=message.signature,
    )
