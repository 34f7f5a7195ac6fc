"""The client's calls for operators: the `Admin` service."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime
from typing import Any, TypeVar

import msgspec

from ._calls import Caller
from ._convert import fill_spec, instant_of, one_or_many, read_spec, unix_ns
from ._proto import admin_pb2, task_pb2
from ._transport import Method
from .errors import ClosedError
from .operations import (
    Backfill,
    Gathered,
    OutboxInfo,
    PoolSnapshot,
    RefusedRow,
    ResourceInfo,
    ScheduleDetail,
    ScheduleInfo,
    Snapshot,
    Totals,
    WorkerGroup,
    WorkerInfo,
)
from .options import Seconds, checked_seconds
from .spec import CatchUp, Fold, Gap, Overlap, ScheduleSpec

SNAPSHOT = Method("Admin", "Snapshot", admin_pb2.SnapshotResponse)
ADD_RECURRING = Method("Admin", "AddRecurring", task_pb2.Empty)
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

LOAD_ENTRIES_MAX = 1000

S = TypeVar("S", bound=msgspec.Struct)
Page = TypeVar("Page", admin_pb2.ListWorkersResponse, admin_pb2.ListRecurringResponse)


class AdminCalls:
    """The operator calls of a client. `pool` disambiguates schedules with the same name."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._deadline = checked_seconds("deadline", caller.options.deadline)
        self._is_closed = False

    def _ends_at(self, deadline: Seconds | None) -> float:
        if self._is_closed:
            raise ClosedError("the client is closed")
        length = self._deadline if deadline is None else checked_seconds("call_deadline", deadline)
        return asyncio.get_running_loop().time() + length

    async def _all_pages(
        self, first: Method[Page], further: Method[Page], call_deadline: Seconds | None
    ) -> Page:
        """Merges the pages of a listing; the deadline applies to each."""
        whole = await self._caller.call(
            first, task_pb2.Empty(), idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        while whole.next_after:
            request, whole.next_after = admin_pb2.PageRequest(after=whole.next_after), ""
            ends_at = self._ends_at(call_deadline)
            whole.MergeFrom(
                await self._caller.call(further, request, idempotent=True, ends_at=ends_at)
            )
        whole.unavailable_shards[:] = dict.fromkeys(whole.unavailable_shards)
        return whole

    async def snapshot(self, *, call_deadline: Seconds | None = None) -> Snapshot:
        """Returns pools, totals and resources at a point in time."""
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            SNAPSHOT, task_pb2.Empty(), idempotent=True, ends_at=ends_at
        )
        return Snapshot(
            pools=[_read_pool(pool) for pool in answer.pools],
            live_tasks=answer.live_tasks,
            running=answer.running,
            pending=answer.pending,
            totals=_copied(Totals, answer.totals),
            workers_connected=answer.workers_connected,
            unavailable_shards=tuple(answer.unavailable_shards),
            resources=[_copied(ResourceInfo, resource) for resource in answer.resources],
            values_omitted=answer.values_omitted,
        )

    async def workers(self, *, call_deadline: Seconds | None = None) -> Gathered[WorkerInfo]:
        """Returns the connected workers."""
        answer = await self._all_pages(LIST_WORKERS, LIST_WORKERS_PAGE, call_deadline)
        workers = [
            WorkerInfo(
                id=worker.id,
                name=worker.name,
                pool=worker.pool,
                labels=dict(worker.labels),
                slots=worker.slots,
                busy=worker.busy,
                connected_at=instant_of(worker.connected_unix_ns),
                sdk=worker.sdk,
                kinds=tuple(worker.kinds),
                unresponsive=worker.unresponsive,
            )
            for worker in answer.workers
        ]
        return Gathered(workers, answer.unavailable_shards)

    async def put_schedule(
        self, spec: ScheduleSpec, *, call_deadline: Seconds | None = None
    ) -> None:
        """Creates a schedule, or replaces the one of its name.

        Raises:
            CronInvalidError: The expression is malformed.
            CronNeverFiresError: It has no occurrences.
            ZoneUnknownError: The time zone is not known.
        """
        request = self._schedule_request(spec)
        ends_at = self._ends_at(call_deadline)
        await self._caller.call(ADD_RECURRING, request, idempotent=True, ends_at=ends_at)

    def _schedule_request(self, spec: ScheduleSpec) -> admin_pb2.RecurringRequest:
        request = admin_pb2.RecurringRequest(
            name=spec.name, cron=spec.cron, tz=spec.tz, paused=spec.paused
        )
        fill_spec(request.template, spec.template, self._caller.options.codec)
        for field in ("overlap", "gap", "fold", "catch_up"):
            value = getattr(spec, field)
            if value is not None:
                setattr(request, field, value)
        return request

    async def remove_schedule(
        self, name: str, *, pool: str | None = None, call_deadline: Seconds | None = None
    ) -> bool:
        """Removes a schedule and keeps its tasks. True if it existed."""
        request = admin_pb2.RemoveRecurringRequest(name=name, pool=pool)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            REMOVE_RECURRING, request, idempotent=True, ends_at=ends_at
        )
        return answer.removed

    async def schedules(self, *, call_deadline: Seconds | None = None) -> Gathered[ScheduleInfo]:
        """Returns all schedules."""
        answer = await self._all_pages(LIST_RECURRING, LIST_RECURRING_PAGE, call_deadline)
        return Gathered(map(_read_schedule, answer.schedules), answer.unavailable_shards)

    async def schedule(
        self, name: str, *, pool: str | None = None, call_deadline: Seconds | None = None
    ) -> ScheduleDetail:
        """Returns all that is known about one schedule.

        Raises:
            ScheduleUnknownError: There is none of that name.
        """
        request = admin_pb2.GetRecurringRequest(name=name, pool=pool)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(GET_RECURRING, request, idempotent=True, ends_at=ends_at)
        return ScheduleDetail(
            schedule=_read_schedule(answer.info),
            spec=_read_schedule_spec(answer.spec),
            skipped=answer.skipped,
            chain_broken=answer.chain_broken,
        )

    async def pause_schedule(
        self, name: str, *, pool: str | None = None, call_deadline: Seconds | None = None
    ) -> None:
        """Pauses a schedule; idempotent."""
        await self._set_paused(name, pool, True, call_deadline)

    async def resume_schedule(
        self, name: str, *, pool: str | None = None, call_deadline: Seconds | None = None
    ) -> None:
        """Resumes a paused schedule."""
        await self._set_paused(name, pool, False, call_deadline)

    async def _set_paused(
        self, name: str, pool: str | None, paused: bool, call_deadline: Seconds | None
    ) -> None:
        request = admin_pb2.PauseRecurringRequest(name=name, paused=paused, pool=pool)
        ends_at = self._ends_at(call_deadline)
        await self._caller.call(PAUSE_RECURRING, request, idempotent=True, ends_at=ends_at)

    async def trigger_schedule(
        self, name: str, *, pool: str | None = None, call_deadline: Seconds | None = None
    ) -> int:
        """Creates an occurrence now and returns its task's id.

        Not retried if its outcome is unknown.
        """
        request = admin_pb2.TriggerRecurringRequest(name=name, pool=pool)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            TRIGGER_RECURRING, request, idempotent=False, ends_at=ends_at
        )
        return answer.task_id

    async def backfill_schedule(
        self,
        name: str,
        start: datetime,
        end: datetime,
        *,
        pool: str | None = None,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> Backfill:
        """Creates the missing occurrences of a past range.

        Not retried if its outcome is unknown.
        """
        request = admin_pb2.BackfillRecurringRequest(
            name=name,
            from_unix_ns=unix_ns(start),
            to_unix_ns=unix_ns(end),
            pool=pool,
            dry_run=dry_run,
        )
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            BACKFILL_RECURRING, request, idempotent=dry_run, ends_at=ends_at
        )
        has_more = answer.HasField("next_unix_ns")
        next_at = instant_of(answer.next_unix_ns) if has_more else None
        return Backfill(created=answer.created, next_at=next_at)

    async def preview_schedule(
        self,
        schedule: str | ScheduleSpec,
        *,
        count: int = 10,
        pool: str | None = None,
        call_deadline: Seconds | None = None,
    ) -> Sequence[datetime]:
        """Returns the next occurrences of a stored or proposed schedule.

        Args:
            schedule: Name of a stored schedule, or a spec.
            count: How many, at most 100.
            pool: Disambiguates schedules with the same name.
            call_deadline: Deadline for this call, seconds.
        """
        request = admin_pb2.PreviewRecurringRequest(count=count, pool=pool)
        if isinstance(schedule, str):
            request.name = schedule
        else:
            request.spec.CopyFrom(self._schedule_request(schedule))
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            PREVIEW_RECURRING, request, idempotent=True, ends_at=ends_at
        )
        return [instant_of(at) for at in answer.at_unix_ns]

    async def pools(self, *, call_deadline: Seconds | None = None) -> Gathered[PoolSnapshot]:
        """Returns the pools at a point in time."""
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(
            LIST_POOLS, task_pb2.Empty(), idempotent=True, ends_at=ends_at
        )
        return Gathered(map(_read_pool, answer.pools), answer.unavailable_shards)

    async def pause_pool(self, pool: str, *, call_deadline: Seconds | None = None) -> None:
        """Stops a pool from starting attempts; running ones continue."""
        request = admin_pb2.PausePoolRequest(pool=pool)
        ends_at = self._ends_at(call_deadline)
        await self._caller.call(PAUSE_POOL, request, idempotent=True, ends_at=ends_at)

    async def resume_pool(self, pool: str, *, call_deadline: Seconds | None = None) -> None:
        """Starts attempts in a pool again."""
        request = admin_pb2.ResumePoolRequest(pool=pool)
        ends_at = self._ends_at(call_deadline)
        await self._caller.call(RESUME_POOL, request, idempotent=True, ends_at=ends_at)

    async def resources(
        self, text: str = "", *, call_deadline: Seconds | None = None
    ) -> Gathered[ResourceInfo]:
        """Returns the resources with their busiest values; `text` finds others by their name."""
        ends_at = self._ends_at(call_deadline)
        if text:
            request = admin_pb2.GetLoadRequest(text=text, limit=LOAD_ENTRIES_MAX)
            load = await self._caller.call(GET_LOAD, request, idempotent=True, ends_at=ends_at)
            found = [_copied(ResourceInfo, resource) for resource in load.resources]
            return Gathered(found, load.unavailable_shards)
        answer = await self._caller.call(
            LIST_RESOURCES, task_pb2.Empty(), idempotent=True, ends_at=ends_at
        )
        resources = [_copied(ResourceInfo, resource) for resource in answer.resources]
        return Gathered(resources, answer.unavailable_shards, answer.values_omitted)

    async def set_resource(
        self,
        name: str,
        *,
        permits: int | None = None,
        rate: float | None = None,
        burst: int | None = None,
        restore: bool = False,
        call_deadline: Seconds | None = None,
    ) -> ResourceInfo:
        """Changes the size of a resource until its configured size changes.

        Args:
            name: Which one; `name:value` is one value of it.
            permits: Of a semaphore.
            rate: Of a token bucket, per second.
            burst: Of a token bucket.
            restore: Go back to the configured size instead.
            call_deadline: Deadline for this call, seconds.
        """
        request = admin_pb2.SetResourceRequest(
            name=name, permits=permits, rate=rate, burst=burst, restore=restore
        )
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(SET_RESOURCE, request, idempotent=True, ends_at=ends_at)
        return _copied(ResourceInfo, answer)

    async def outboxes(self, *, call_deadline: Seconds | None = None) -> Sequence[OutboxInfo]:
        """Returns the configured outboxes with their waiting and refused rows."""
        answer = await self._caller.call(
            LIST_OUTBOXES, task_pb2.Empty(), idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        return [_read_outbox(outbox) for outbox in answer.outboxes]

    async def retry_outbox(
        self, name: str, keys: Sequence[str] | None, *, call_deadline: Seconds | None = None
    ) -> int:
        """Requeues an outbox's refused rows with these keys (None = all); returns how many."""
        request, ends_at = _refused_rows(name, keys), self._ends_at(call_deadline)
        answer = await self._caller.call(RETRY_OUTBOX, request, idempotent=False, ends_at=ends_at)
        return answer.changed

    async def drop_outbox(
        self, name: str, keys: Sequence[str] | None, *, call_deadline: Seconds | None = None
    ) -> int:
        """Deletes an outbox's refused rows with these keys (None = all); returns how many."""
        request, ends_at = _refused_rows(name, keys), self._ends_at(call_deadline)
        answer = await self._caller.call(DROP_OUTBOX, request, idempotent=False, ends_at=ends_at)
        return answer.changed


def _refused_rows(name: str, keys: Sequence[str] | None) -> admin_pb2.RefusedRowsRequest:
    return admin_pb2.RefusedRowsRequest(name=name, keys=one_or_many(keys or ()), all=keys is None)


def _read_outbox(message: admin_pb2.OutboxInfo) -> OutboxInfo:
    rows = [_copied(RefusedRow, row) for row in message.refused_rows]
    return msgspec.structs.replace(_copied(OutboxInfo, message), refused_rows=rows)


def _copied(kind: type[S], message: Any) -> S:
    """A value whose fields are the message's, name by name."""
    return kind(**{name: getattr(message, name) for name in kind.__struct_fields__})


def _read_pool(message: admin_pb2.PoolSnapshot) -> PoolSnapshot:
    plain = {name: getattr(message, name) for name in PoolSnapshot.__struct_fields__}
    plain["pending_by_class"] = tuple(message.pending_by_class)
    plain["waiting_for"] = tuple(message.waiting_for)
    plain["groups"] = [
        WorkerGroup(labels=dict(group.labels), capacity=group.capacity, busy=group.busy)
        for group in message.groups
    ]
    return PoolSnapshot(**plain)


def _read_schedule(message: admin_pb2.RecurringInfo) -> ScheduleInfo:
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
    )


def _read_schedule_spec(message: admin_pb2.RecurringRequest) -> ScheduleSpec:
    return ScheduleSpec(
        name=message.name,
        cron=message.cron,
        template=read_spec(message.template),
        tz=message.tz,
        overlap=Overlap(message.overlap) if message.overlap else None,
        gap=Gap(message.gap) if message.gap else None,
        fold=Fold(message.fold) if message.fold else None,
        catch_up=CatchUp(message.catch_up) if message.catch_up else None,
        paused=message.paused,
    )
