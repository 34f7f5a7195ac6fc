"""From response messages to JSON.

A message's fields have the same names in JSON, so one table per message says which of them change
their form. Fields that the JSON struct does not have are left out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, Final, cast

import msgspec
from google.protobuf.message import Message
from google.rpc import status_pb2

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api.errors import status_of
from cronoq_server.api.http import names, payload, responses
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.sharding.answers import read_status

_as_list: Final = itemgetter(slice(None))  # several times quicker than iterating a repeated field


def converter[T](
    message_type: type[Message], shape: type[T], **special: Callable[[Any], Any]
) -> Callable[[Any], T]:
    """Makes the function that turns a message into its JSON struct.

    Instants become digits, maps dicts and repeated fields lists; `special` converts other fields.
    Only the fields that are set are read, which is what keeps long listings cheap.
    """
    empty, descriptors = message_type(), message_type.DESCRIPTOR.fields_by_name
    table: dict[Any, tuple[str, Callable[[Any], Any] | None]] = {}
    required: dict[str, Any] = {}
    for field in msgspec.structs.fields(shape):  # type: ignore[arg-type]
        name = field.name
        if name not in descriptors:
            continue
        default = getattr(empty, name)
        convert = special.get(name) or _usual(name, default)
        table[descriptors[name]] = name, convert
        if field.required:
            required[name] = default if convert is None else convert(default)

    def to_struct(message: Message) -> T:
        values = required.copy()
        for descriptor, value in message.ListFields():
            if (row := table.get(descriptor)) is not None:
                name, convert = row
                values[name] = value if convert is None else convert(value)
        return shape(**values)

    return to_struct


def _usual(name: str, default: object) -> Callable[[Any], Any] | None:
    if name.endswith("_unix_ns"):
        return str
    if isinstance(default, str | bytes | int | float):
        return None
    return _sorted_dict if hasattr(default, "items") else _as_list


def _sorted_dict(entries: Any) -> dict[str, Any]:
    return {name: entries[name] for name in sorted(entries)}


def each[T](convert: Callable[[Any], T]) -> Callable[[Iterable[Any]], list[T]]:
    """Makes the converter of a repeated field."""
    return lambda values: [convert(value) for value in values]


def digits(number: int) -> str | None:
    """An id or instant in JSON; 0 is none."""
    return str(number) if number else None


# Errors


def error_body(
    refusal: Refusal, *, code: int | None = None, submitting: bool = False
) -> responses.ErrorBody:
    """The JSON form of a refusal.

    Args:
        refusal: What was refused.
        code: The status, if it is not that of the table.
        submitting: Whether a submission was refused.
    """
    details = dict(refusal.details)
    return responses.ErrorBody(
        code=code or status_of(refusal, submitting=submitting).http,
        reason=refusal.reason.value,
        message=refusal.message,
        field=details.pop("field", None),
        details=details,
    )


def refusal_in(status: status_pb2.Status) -> Refusal:
    """The refusal of one element of a response; a newer shard may give an unknown reason."""
    return read_status(status) or Refusal(ErrorReason.INTERNAL, status.message)


# Tasks

_status: Final[Callable[[int], Any]] = names.STATUS_WORDS.get
_condition: Final[Callable[[int], Any]] = names.CONDITION_WORDS.get


def _progress(progress: task_pb2.Progress) -> responses.Progress:
    form = payload.guess(progress.data)
    return responses.Progress(
        fraction=progress.fraction if progress.HasField("fraction") else None,
        data=form.value,
        data_text=form.text,
        data_base64=form.base64,
    )


def _failure(failure: task_pb2.FailureInfo) -> responses.Failure:
    details = msgspec.Raw(failure.details) if failure.details else msgspec.UNSET
    return responses.Failure(code=failure.code or None, details=details)


def _named(task: task_pb2.TaskRef) -> dict[str, Any]:
    return {"key": task.key} if task.HasField("key") else {"id": str(task.id)}


task: Final = converter(
    task_pb2.TaskInfo,
    responses.Task,
    id=str,
    starter=str,
    sequence_head=str,
    payload_preview=bytes.decode,
    superseded_by=str,
    failure=_failure,
    status=_status,
    priority=names.PRIORITY_WORDS.get,
    progress=_progress,
)
event: Final = converter(
    task_pb2.StatusEvent,
    responses.Event,
    id=str,
    superseded_by=str,
    failure=_failure,
    status=_status,
    progress=_progress,
)
bulked: Final = converter(
    tasks_pb2.BulkResponse, responses.Bulked, next_after=digits, cancelled_ids=each(str)
)
_entry_fields: Final = converter(
    task_pb2.JournalEntry,
    responses.JournalEntry,
    kind=names.ENTRY_KIND_WORDS.get,
    state=names.ENTRY_STATE_WORDS.get,
    task_id=str,
    status=_status,
    superseded_by=str,
    failure=_failure,
)
_queue: Final = converter(task_pb2.QueuePosition, responses.QueuePosition)
_attempt: Final = converter(task_pb2.Attempt, responses.Attempt)
_retry: Final = converter(task_pb2.RetryPolicy, responses.RetryPolicy)
_result_fields: Final = converter(
    task_pb2.TaskResult,
    responses.Result,
    id=str,
    superseded_by=str,
    failure=_failure,
    status=_status,
)
_spec_fields: Final = converter(
    task_pb2.TaskSpec,
    responses.Spec,
    priority=lambda number: names.PRIORITY_WORDS.get(number or task_pb2.PRIORITY_NORMAL),
    on_miss=names.MISS_POLICY_WORDS.get,
    supersede=names.SUPERSEDE_WORDS.get,
    retry=_retry,
    deps=each(lambda dep: responses.Dep(**_named(dep.target), cond=_condition(dep.cond))),
)


def spec(message: task_pb2.TaskSpec) -> responses.Spec:
    """The JSON form of a task's spec."""
    shown = _spec_fields(message)
    if content := message.payload:
        form = payload.write(content, message.content_type)
        shown.payload, shown.payload_text, shown.payload_base64 = form
    return shown


def result(message: task_pb2.TaskResult) -> responses.Result:
    """How a task ended."""
    shown = _result_fields(message)
    if message.HasField("output"):
        form = payload.write(message.output, message.content_type)
        shown.output, shown.output_text, shown.output_base64 = form
    return shown


def entry(message: task_pb2.JournalEntry) -> responses.JournalEntry:
    """One entry of a journal."""
    shown = _entry_fields(message)
    if content := message.content:
        form = payload.write(content, message.content_type)
        shown.content, shown.content_text, shown.content_base64 = form
    return shown


def detail(message: task_pb2.TaskDetail) -> responses.TaskDetail:
    """Everything known of a task."""
    return responses.TaskDetail(
        task=task(message.info),
        spec=spec(message.spec),
        attempts=[_attempt(attempt) for attempt in message.attempts],
        parents=[
            responses.Parent(
                **_named(parent.task), cond=_condition(parent.cond), status=_status(parent.status)
            )
            for parent in message.parents
        ],
        children=[str(child) for child in message.children],
        entries=[entry(one) for one in message.entries],
        queue=_queue(message.queue) if message.HasField("queue") else None,
        signature=message.signature or None,
        entries_omitted=message.entries_omitted,
    )


def outcome(answer: tasks_pb2.SubmitResponse | Refusal) -> responses.Outcome:
    """The outcome for one task of a batch: an id or an error."""
    if isinstance(answer, Refusal):
        return responses.Outcome(error=error_body(answer, submitting=True))
    return responses.Outcome(id=str(answer.id), duplicate=answer.duplicate)


def wait_error(error: tasks_pb2.WaitError) -> responses.WaitLine:
    """Why one task of a wait has no result."""
    return responses.WaitLine(**_named(error.task), error=error_body(refusal_in(error.status)))


# Schedules

_schedule: Final = converter(
    admin_pb2.RecurringInfo,
    responses.Schedule,
    overlap=names.OVERLAP_WORDS.get,
    gap=names.GAP_WORDS.get,
    fold=names.FOLD_WORDS.get,
    catch_up=names.CATCH_UP_WORDS.get,
    last_task_id=str,
)
schedules: Final = converter(
    admin_pb2.ListRecurringResponse, responses.Schedules, schedules=each(_schedule)
)
backfilled: Final = converter(
    admin_pb2.BackfillRecurringResponse, responses.Backfilled, next_unix_ns=digits
)
occurrences: Final = converter(
    admin_pb2.PreviewRecurringResponse, responses.Occurrences, at_unix_ns=each(str)
)


def _bound(message: Message, field: str) -> str | None:
    # Not `digits`: 0 is the epoch here, a usual anchor for an interval.
    return str(getattr(message, field)) if message.HasField(field) else None


def schedule_detail(message: admin_pb2.RecurringDetail, inherited: int) -> responses.ScheduleDetail:
    """A schedule in full; `inherited` is the priority that it takes from its kind, or 0."""
    template = spec(message.spec.template)
    if inherited:
        word = cast(names.PriorityName, names.PRIORITY_WORDS[inherited])
        template.priority = template.inherited_priority = word
    return responses.ScheduleDetail(
        schedule=_schedule(message.info),
        template=template,
        skipped=message.skipped,
        chain_broken=message.chain_broken,
        start_unix_ns=_bound(message.spec, "start_unix_ns"),
        end_unix_ns=_bound(message.spec, "end_unix_ns"),
        jitter_s=message.spec.jitter_s,
        both_days=message.spec.both_days,
        kind_defaults=message.spec.kind_defaults,
    )


# Pools, resources, workers


def _classes(counts: list[int]) -> responses.Classes:
    critical, high, normal, low = counts or (0, 0, 0, 0)
    return responses.Classes(critical=critical, high=high, normal=normal, low=low)


_pool: Final = converter(
    admin_pb2.PoolSnapshot,
    responses.Pool,
    pending_by_class=_classes,
    lost_workers=each(converter(admin_pb2.LostWorker, responses.LostWorker)),
    groups=each(converter(admin_pb2.WorkerGroup, responses.WorkerGroup)),
)
pools: Final = converter(admin_pb2.ListPoolsResponse, responses.Pools, pools=each(_pool))
resource: Final = converter(admin_pb2.Resource, responses.Resource)
resources: Final = converter(
    admin_pb2.ListResourcesResponse, responses.Resources, resources=each(resource)
)
workers: Final = converter(
    admin_pb2.ListWorkersResponse,
    responses.Workers,
    workers=each(converter(admin_pb2.WorkerInfo, responses.Worker, id=str)),
)
snapshot: Final = converter(
    admin_pb2.SnapshotResponse,
    responses.Snapshot,
    pools=each(_pool),
    totals=converter(admin_pb2.Totals, responses.Totals),
    resources=each(resource),
)


# Outboxes

_outbox: Final = converter(
    admin_pb2.OutboxInfo,
    responses.Outbox,
    refused_rows=each(converter(admin_pb2.RefusedRow, responses.RefusedRow)),
)
outboxes: Final = converter(
    admin_pb2.ListOutboxesResponse, responses.Outboxes, outboxes=each(_outbox)
)
