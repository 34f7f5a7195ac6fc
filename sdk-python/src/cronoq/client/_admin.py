"""The methods that operators call, and the conversion of their messages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import msgspec

from cronoq._proto import admin_pb2, attention_pb2, task_pb2, tasks_pb2
from cronoq.errors import InvalidFieldError
from cronoq.insight import Attention, AttentionItem, FailureGroup, ServerInfo
from cronoq.operations import (
    HeldSequence,
    LostWorker,
    OutboxInfo,
    PoolSnapshot,
    RefusedRow,
    ScheduleInfo,
    WorkerGroup,
)
from cronoq.options import seconds
from cronoq.spec import CatchUp, Fold, Gap, Overlap, ScheduleSpec
from cronoq.transport._connection import Method
from cronoq.transport._convert import instant_of, one_or_many, read_template, unix_ns

SNAPSHOT = Method("Admin", "Snapshot", admin_pb2.SnapshotResponse)
ADD_RECURRING = Method("Admin", "AddRecurring", task_pb2.Empty)
PUT_RECURRING = Method("Admin", "PutRecurring", admin_pb2.PutRecurringResponse)
SAVE_RECURRING = Method("Admin", "SaveRecurring", admin_pb2.PutRecurringResponse)
REMOVE_RECURRING = Method("Admin", "RemoveRecurring", admin_pb2.RemoveRecurringResponse)
LIST_WORKERS = Method("Admin", "ListWorkers", admin_pb2.ListWorkersResponse)
LIST_RECURRING = Method("Admin", "ListRecurring", admin_pb2.ListRecurringResponse)
LIST_WORKERS_PAGE = Method("Admin", "ListWorkersPage", admin_pb2.ListWorkersResponse)
LIST_RECURRING_PAGE = Method("Admin", "ListRecurringPage", admin_pb2.ListRecurringResponse)
GET_LOAD = Method("Admin", "GetLoad", admin_pb2.GetLoadResponse)
GET_RECURRING = Method("Admin", "GetRecurring", admin_pb2.RecurringDetail)
PAUSE_RECURRING = Method("Admin", "PauseRecurring", task_pb2.Empty)
TRIGGER_RECURRING = Method("Admin", "TriggerRecurring", admin_pb2.TriggerRecurringResponse)
BACKFILL_RECURRING = Method("Admin", "BackfillRecurring", admin_pb2.BackfillRecurringResponse)
PREVIEW_RECURRING = Method("Admin", "PreviewRecurring", admin_pb2.PreviewRecurringResponse)
LIST_POOLS = Method("Admin", "ListPools", admin_pb2.ListPoolsResponse)
PAUSE_POOL = Method("Admin", "PausePool", task_pb2.Empty)
RESUME_POOL = Method("Admin", "ResumePool", task_pb2.Empty)
LIST_RESOURCES = Method("Admin", "ListResources", admin_pb2.ListResourcesResponse)
SET_RESOURCE = Method("Admin", "SetResource", admin_pb2.Resource)
LIST_OUTBOXES = Method("Admin", "ListOutboxes", admin_pb2.ListOutboxesResponse)
RETRY_OUTBOX = Method("Admin", "RetryOutbox", admin_pb2.RefusedRowsResponse)
DROP_OUTBOX = Method("Admin", "DropOutbox", admin_pb2.RefusedRowsResponse)
LIST_FAILURES = Method("Tasks", "ListFailures", tasks_pb2.ListFailuresResponse)
GET_ATTENTION = Method("Admin", "GetAttention", attention_pb2.GetAttentionResponse)
LIST_SERVERS = Method("Admin", "ListServers", admin_pb2.ListServersResponse)
LIST_HELD_SEQUENCES = Method("Admin", "ListHeldSequences", admin_pb2.ListHeldSequencesResponse)
RELEASE_SEQUENCE = Method("Admin", "ReleaseSequence", admin_pb2.ReleaseSequenceResponse)
SCRUB = Method("Admin", "Scrub", admin_pb2.ScrubResponse)

# The calls that put a schedule, newest first, and the highest version that may travel in each.
SAVING_CALLS: tuple[tuple[Method[Any], float], ...] = (
    (SAVE_RECURRING, math.inf),
    (PUT_RECURRING, 6),
    (ADD_RECURRING, 5),
)

TENANTS_MAX = 1000
LOAD_ENTRIES_MAX = 1000


def refused_rows(name: str, keys: Sequence[str] | None) -> admin_pb2.RefusedRowsRequest:
    return admin_pb2.RefusedRowsRequest(name=name, keys=one_or_many(keys or ()), all=keys is None)


def read_outbox(message: admin_pb2.OutboxInfo) -> OutboxInfo:
    rows = [copied(RefusedRow, row) for row in message.refused_rows]
    return msgspec.structs.replace(copied(OutboxInfo, message), refused_rows=rows)


def copied[S: msgspec.Struct](kind: type[S], message: Any) -> S:
    """A value whose fields are the message's, name by name."""
    return kind(**{name: getattr(message, name) for name in kind.__struct_fields__})


def read_pool(message: admin_pb2.PoolSnapshot) -> PoolSnapshot:
    plain = {name: getattr(message, name) for name in PoolSnapshot.__struct_fields__}
    plain["pending_by_class"] = tuple(message.pending_by_class)
    plain["waiting_for"] = tuple(message.waiting_for)
    plain["groups"] = [
        WorkerGroup(labels=dict(group.labels), capacity=group.capacity, busy=group.busy)
        for group in message.groups
    ]
    plain["lost_workers"] = tuple(
        LostWorker(
            name=one.name,
            lost_at=instant_of(one.lost_unix_ns),
            attempts=one.attempts,
            leases=one.leases,
        )
        for one in message.lost_workers
    )
    return PoolSnapshot(**plain)


def read_attention(message: attention_pb2.GetAttentionResponse) -> Attention:
    def read_item(item: attention_pb2.AttentionItem) -> AttentionItem:
        since = instant_of(item.since_unix_ns) if item.HasField("since_unix_ns") else None
        plain = {n: getattr(item, n) for n in AttentionItem.__struct_fields__ if n != "since"}
        plain |= {"task_id": item.task_id or None, "tenants": dict(item.tenants)}
        return AttentionItem(since=since, **plain)

    return Attention(
        items=[read_item(item) for item in message.items],
        notes=tuple(message.notes),
        more_failures=message.more_failures,
        unavailable_shards=tuple(message.unavailable_shards),
    )


def read_schedule(message: admin_pb2.RecurringInfo) -> ScheduleInfo:
    has_next = message.HasField("next_unix_ns")
    return ScheduleInfo(
        name=message.name,
        cron=message.cron,
        tz=message.tz,
        pool=message.pool,
        kind=message.kind,
        overlap=Overlap(message.overlap or Overlap.SKIP),
        next_at=instant_of(message.next_unix_ns) if has_next else None,
        last_task_id=message.last_task_id if message.HasField("last_task_id") else None,
        paused=message.paused,
        gap=Gap(message.gap or Gap.RUN_AFTER),
        fold=Fold(message.fold or Fold.FIRST),
        catch_up=CatchUp(message.catch_up or CatchUp.LATEST),
        skipped_at=instant_of(message.skipped_unix_ns) if message.skipped_unix_ns else None,
        skip_reason=message.skip_reason,
        quarantined=message.quarantined,
        every_s=message.every_s,
        warnings=tuple(message.warnings),
    )


def read_schedule_spec(message: admin_pb2.RecurringRequest) -> ScheduleSpec:
    template = read_template(message.template)
    skips = message.HasField("kind_defaults") and not message.kind_defaults
    # Rounded as the server rounds them (SC-61), so that a put of this spec moves no occurrence.
    shift_ns = -message.start_unix_ns % 1000
    start_ns = message.start_unix_ns + shift_ns
    end_ns = message.end_unix_ns + (shift_ns if message.every_s else 0)
    return ScheduleSpec(
        name=message.name,
        cron=message.cron,
        template=msgspec.structs.replace(template, skip_kind_defaults=skips),
        tz=message.tz,
        overlap=Overlap(message.overlap) if message.overlap else None,
        gap=Gap(message.gap) if message.gap else None,
        fold=Fold(message.fold) if message.fold else None,
        catch_up=CatchUp(message.catch_up) if message.catch_up else None,
        paused=message.paused,
        every=message.every_s or None,
        start_at=instant_of(start_ns) if message.HasField("start_unix_ns") else None,
        end_at=instant_of(end_ns) if message.HasField("end_unix_ns") else None,
        jitter=message.jitter_s or None,
        both_days=message.both_days,
    )


def fill_timing(message: admin_pb2.RecurringRequest, spec: ScheduleSpec) -> None:
    """Sets the interval, bounds, jitter and day rule."""
    try:
        message.every_s = seconds(spec.every or 0)
        message.jitter_s = seconds(spec.jitter or 0)
        message.both_days = spec.both_days
        if spec.start_at is not None:
            message.start_unix_ns = unix_ns(spec.start_at)
        if spec.end_at is not None:
            message.end_unix_ns = unix_ns(spec.end_at)
    except (TypeError, ValueError) as error:
        raise InvalidFieldError(f"schedule {spec.name!r}: {error}", executed=False) from error


def read_held(held: admin_pb2.HeldSequence) -> HeldSequence:
    return HeldSequence(
        pool=held.pool,
        tenant=held.tenant,
        sequence=held.sequence,
        task_id=held.task_id,
        since=instant_of(held.since_unix_ns),
        waiting=held.waiting,
    )


def add_group(total: tasks_pb2.FailureGroup, part: tasks_pb2.FailureGroup) -> None:
    total.count += part.count
    total.first_unix_ns = min(total.first_unix_ns, part.first_unix_ns)
    if part.last_unix_ns > total.last_unix_ns:
        total.last_unix_ns, total.example = part.last_unix_ns, part.example
    for tenant, count in part.tenants.items():
        total.tenants[tenant] += count


def read_failure_group(group: tasks_pb2.FailureGroup) -> FailureGroup:
    return FailureGroup(
        kind=group.kind,
        signature=group.signature,
        example=group.example,
        count=group.count,
        first_at=instant_of(group.first_unix_ns),
        last_at=instant_of(group.last_unix_ns),
        tenants=dict(group.tenants),
    )


def read_server(server: admin_pb2.ServerInfo) -> ServerInfo:
    return ServerInfo(
        name=server.name,
        shard=server.shard,
        version=server.version,
        leader=server.leader,
        blocker=server.blocker,
        age_s=server.age_s,
        restart_required=tuple(server.restart_required),
        differing=tuple(server.differing),
        reload_failed=server.reload_failed,
        store_losses=tuple(server.store_losses),
    )
