"""The operators' calls, answered by this server's own shard."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

from google.protobuf.message import Message
from msgspec.structs import replace

from cronoq_server._proto import admin_pb2, task_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation, require_pools
from cronoq_server.api.call_context import caller
from cronoq_server.api.engine_client import EngineClient, Scope
from cronoq_server.api.messages import admin, validators
from cronoq_server.api.messages.listings import SCHEDULES, WORKERS, Listing, cap_values
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.services.schedule_declarers import CONTESTED, ScheduleDeclarers
from cronoq_server.engine import (
    Backfilled,
    BackfillSchedule,
    Done,
    ErrorReason,
    GetSchedule,
    ListResources,
    ListSchedules,
    ListWorkers,
    Overlap,
    PauseSchedule,
    PutSchedule,
    Refusal,
    RemoveSchedule,
    ResizeResource,
    ResourceView,
    ScheduleSpec,
    ScheduleView,
    SetPoolPaused,
    SnapshotQuery,
    SnapshotView,
    StoredSchedule,
    Timetable,
    Triggered,
    TriggerSchedule,
    backfill_warnings,
    edited_timetable,
    new_schedule,
    occurrences_per_step,
    range_warnings,
    schedule_warnings,
    stored_timetable,
)
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

PREVIEW_MAX = 100
PREVIEW_DEFAULT = 10

ListRequest: TypeAlias = admin_pb2.PageRequest | task_pb2.Empty


class ScheduleRequest(Protocol):
    """A request that names a schedule; an empty pool means any."""

    name: str
    pool: str


class OperatorCalls:
    """`cronoq.v1.Admin`."""

    def __init__(self, engine: EngineClient, reader: SpecReader) -> None:
        self.declarers = ScheduleDeclarers()
        self._engine = engine
        self._reader = reader

    # Pools, workers, resources

    async def snapshot(self, request: task_pb2.Empty) -> admin_pb2.SnapshotResponse:
        """Counts of all pools, and the resources."""
        response = admin.snapshot_response(await self._snapshot(), self._engine.wall())
        listed = await self.list_resources(request)
        response.resources.extend(listed.resources)
        response.values_omitted = listed.values_omitted
        cap_values(response, self._engine.limits.max_message_bytes)
        return response

    async def list_pools(self, _request: task_pb2.Empty) -> admin_pb2.ListPoolsResponse:
        """The pools."""
        return admin.pools_response((await self._snapshot()).pools, self._engine.wall())

    async def _snapshot(self) -> SnapshotView:
        scope = caller().pools
        return await self._engine.ask(SnapshotView, lambda call: SnapshotQuery(call, scope))

    async def list_workers(self, request: ListRequest) -> admin_pb2.ListWorkersResponse:
        """One page of the connected sessions."""
        response = admin_pb2.ListWorkersResponse()
        await self._fill_page(response, request, WORKERS, ListWorkers, admin.worker_info)
        return response

    async def _fill_page(
        self,
        response: Message,
        request: ListRequest,
        listing: Listing[Any],
        event: type[ListWorkers | ListSchedules],
        convert: Callable[[Any], Message],
    ) -> None:
        """Without a `PageRequest`, the page is as large as a message allows."""
        who = caller()
        scope, after, limit, text = who.pools, None, None, ""
        if isinstance(request, admin_pb2.PageRequest):
            after, limit = listing.read_cursor(request.after), self._engine.page_size(request.limit)
            text = validators.word(request.text, "text") if request.text else ""
            if request.pool:
                require_pools(who, validators.name(request.pool, "pool"))
                scope = frozenset({request.pool})
        wanted = None if limit is None else limit + 1  # one more shows whether a page follows
        views = await self._engine.ask(tuple, lambda call: event(call, scope, after, wanted, text))
        listing.fill(response, map(convert, views), limit, self._engine.limits.max_message_bytes)

    async def set_pool_paused(
        self, request: admin_pb2.PausePoolRequest | admin_pb2.ResumePoolRequest, *, paused: bool
    ) -> task_pb2.Empty:
        """Stops a pool from starting attempts, or lets it start them again."""
        who, pool = caller(), validators.name(request.pool, "pool")
        require_pools(who, pool)
        with audit.change(who, Operation.PAUSE_POOL, pool=pool, paused=paused) as record:
            await self._engine.ask(Done, lambda call: SetPoolPaused(call, pool, paused))
        record()
        return task_pb2.Empty()

    async def list_resources(self, _request: task_pb2.Empty) -> admin_pb2.ListResourcesResponse:
        """The resources that the caller may see, and their busiest values."""
        response = admin_pb2.ListResourcesResponse()
        scope = caller().pools
        views = await self._engine.ask(tuple, lambda call: ListResources(call, scope))
        for view in views:
            admin.fill_resource(response.resources.add(), view)
        named = sum(view.values - view.unnamed for view in views)  # which a search can find
        response.values_omitted = max(0, named - self._engine.limits.max_list)
        cap_values(response, self._engine.limits.max_message_bytes)
        return response

    async def set_resource(self, request: admin_pb2.SetResourceRequest) -> admin_pb2.Resource:
        """Resizes a resource."""
        name = validators.resource(request.name, "name")
        permits = request.permits if request.HasField("permits") else None
        rate = admin.read_rate(request.rate) if request.HasField("rate") else None
        burst = (
            validators.at_least_one(request.burst, "burst") if request.HasField("burst") else None
        )
        if request.restore and (permits, rate, burst) != (None, None, None):
            raise validators.conflict("restore", "permits, rate and burst")
        with audit.change(
            caller(),
            Operation.SET_RESOURCE,
            resource=name,
            permits=permits,
            rate=None if rate is None else request.rate,
            burst=burst,
            restore=request.restore,
        ) as record:
            view = await self._engine.ask(
                ResourceView,
                lambda call: ResizeResource(
                    call, name, permits, rate, burst, restore=request.restore
                ),
            )
        record()
        response = admin_pb2.Resource()
        admin.fill_resource(response, view)
        return response

    # Schedules

    async def add_schedule(self, request: admin_pb2.RecurringRequest) -> task_pb2.Empty:
        """`put_schedule` without its warnings."""
        await self.put_schedule(request)
        return task_pb2.Empty()

    async def save_schedule(
        self, request: admin_pb2.RecurringRequest
    ) -> admin_pb2.PutRecurringResponse:
        """`put_schedule`, unless it would ignore a field."""
        validators.known_fields(request, "schedule")
        return await self.put_schedule(request)

    async def put_schedule(
        self, request: admin_pb2.RecurringRequest
    ) -> admin_pb2.PutRecurringResponse:
        """Creates a schedule, or replaces the one with its name."""
        who, key_max = caller(), self._engine.limits.max_key_len
        spec, calendar = admin.read_schedule(request, self._reader, key_max)
        require_pools(who, spec.template.pool)
        named, was_stopped = admin_pb2.GetRecurringRequest(name=spec.name), False
        keeps = request.keep_broken_chain
        if spec.overlap == Overlap.QUEUE_ON_SUCCESS:
            with suppress(Refused):  # it may be new
                old = await self._stored(named)
                was_stopped, keeps = old.chain_broken, keeps or _is_older_form(spec, old.spec)
        with audit.change(
            who, Operation.PUT_SCHEDULE, schedule=spec.name, pool=spec.template.pool
        ) as record:
            done = await self._engine.ask(
                Done,
                lambda call: PutSchedule(call, spec, calendar, request.paused, who.pools, keeps),
            )
        record()
        stored = new_schedule(spec, calendar, self._engine.wall()).stored
        if spec.every and (spec.zone != "UTC" or spec.end_at is not None):
            # Its timing depends on the schedule that it replaced.
            with suppress(Refused):  # the put has succeeded, even if it is removed at once
                stored = await self._stored(named)
        warnings = schedule_warnings(stored)
        if spec.end_at is not None and stored.next_at is None and not stored.paused:
            warnings.append("no occurrence is left before the schedule's end")
        if done.shares_keys:
            warnings.append(
                f"another schedule also makes its keys from {spec.template.key or spec.name!r}, so "
                "only one runs when both are due at the same instant; give each task its own key"
            )
        if done.is_contested:
            warnings.append(CONTESTED)
        if was_stopped and keeps:
            warnings.append(
                "it stays stopped by `queue_on_success` after an unsuccessful occurrence; to "
                "resume it, run `cronoq schedules resume --repair-chain`"
            )
        elif was_stopped:
            warnings.append(
                "this put resumes the schedule, which `queue_on_success` had stopped after an "
                "unsuccessful occurrence; pause it if later ones must not run yet. Those that "
                "ended as skipped meanwhile do not run, even in a backfill, unless redriven"
            )
        for warning in warnings:
            log.warning("schedule %r: %s", spec.name, warning, extra={"action": "schedule_suspect"})
        return admin_pb2.PutRecurringResponse(warnings=warnings)

    async def remove_schedule(
        self, request: admin_pb2.RemoveRecurringRequest
    ) -> admin_pb2.RemoveRecurringResponse:
        """Removes a schedule."""
        name, scope = _schedule(request)
        with audit.change(caller(), Operation.REMOVE_SCHEDULE, schedule=name) as record:
            done = await self._engine.ask(Done, lambda call: RemoveSchedule(call, name, scope))
        if done.changed:
            record()
        return admin_pb2.RemoveRecurringResponse(removed=done.changed)

    async def list_schedules(self, request: ListRequest) -> admin_pb2.ListRecurringResponse:
        """One page of the schedules, by name."""
        response = admin_pb2.ListRecurringResponse()
        await self._fill_page(response, request, SCHEDULES, ListSchedules, self._schedule_info)
        return response

    def _schedule_info(self, view: ScheduleView) -> admin_pb2.RecurringInfo:
        info = admin_pb2.RecurringInfo()
        admin.fill_schedule(info, view.stored)
        self.declarers.annotate(info, view)
        return info

    async def get_schedule(
        self, request: admin_pb2.GetRecurringRequest
    ) -> admin_pb2.RecurringDetail:
        """Shows one schedule."""
        view = await self._view(request)
        detail = admin.schedule_detail(view.stored)
        self.declarers.annotate(detail.info, view)
        return detail

    async def _stored(self, request: ScheduleRequest) -> StoredSchedule:
        return (await self._view(request)).stored

    async def _view(self, request: ScheduleRequest) -> ScheduleView:
        name, scope = _schedule(request)
        return await self._engine.ask(ScheduleView, lambda call: GetSchedule(call, name, scope))

    async def pause_schedule(self, request: admin_pb2.PauseRecurringRequest) -> task_pb2.Empty:
        """Pauses or resumes a schedule."""
        name, scope = _schedule(request)
        how = {"repair_chain": True} if request.repair_chain else {}
        with audit.change(
            caller(), Operation.PAUSE_SCHEDULE, schedule=name, paused=request.paused, **how
        ) as record:
            await self._engine.ask(
                Done,
                lambda call: PauseSchedule(call, name, request.paused, scope, request.repair_chain),
            )
        record()
        return task_pb2.Empty()

    async def trigger_schedule(
        self, request: admin_pb2.TriggerRecurringRequest
    ) -> admin_pb2.TriggerRecurringResponse:
        """Makes one occurrence now."""
        name, scope = _schedule(request)
        with audit.change(caller(), Operation.TRIGGER_SCHEDULE, schedule=name) as record:
            done = await self._engine.ask(
                Triggered, lambda call: TriggerSchedule(call, name, scope)
            )
        record(task=done.task_id)
        return admin_pb2.TriggerRecurringResponse(task_id=done.task_id)

    async def backfill_schedule(
        self, request: admin_pb2.BackfillRecurringRequest
    ) -> admin_pb2.BackfillRecurringResponse:
        """Makes the occurrences of a past range."""
        start = validators.instant(request.from_unix_ns, "from_unix_ns")
        end = validators.instant(request.to_unix_ns, "to_unix_ns")
        name, scope = _schedule(request)
        if end < start:
            raise validators.invalid("to_unix_ns", "must not be before the start of the range")
        if end > self._engine.wall():
            raise validators.invalid("to_unix_ns", "the range must not end in the future")
        stored = await self._stored(request)
        created, foreign_keys, left = 0, 0, self._engine.limits.backfill_max
        next_at: int | None = start
        may_repeat = is_old = False
        while left and next_at is not None:
            limit = left if request.dry_run else min(left, occurrences_per_step(stored.spec))
            part = BackfillSchedule(0, name, next_at, end - 1, request.dry_run, scope, limit=limit)
            try:
                done = await self._backfill_part(part)
            except Refused as refused:
                if request.dry_run or not created or not _denies_effects(refused.refusal):
                    raise
                text = f"the backfill was interrupted with {created} created: repeat it"
                raise Refused(Refusal(ErrorReason.STORE_UNAVAILABLE, text)) from refused
            created, left, next_at = created + done.created, left - limit, done.next_at
            foreign_keys += done.foreign_keys
            may_repeat |= done.may_repeat
            is_old |= done.is_past_retention
        return admin_pb2.BackfillRecurringResponse(
            created=created,
            next_unix_ns=next_at,
            warnings=[
                *backfill_warnings(
                    stored, created, foreign_keys, may_repeat=may_repeat, is_past_retention=is_old
                ),
                *range_warnings(stored, start, end if next_at is None else next_at),
            ],
        )

    async def _backfill_part(self, part: BackfillSchedule) -> Backfilled:
        """One commit of a backfill. It is audited alone, since the next may be refused."""
        facts = {"schedule": part.name, "from_unix_ns": part.start, "to_unix_ns": part.end + 1}
        with audit.change(
            caller(), Operation.BACKFILL_SCHEDULE, is_audited=not part.dry_run, **facts
        ) as record:
            done = await self._engine.ask(Backfilled, lambda call: replace(part, call=call))
        record(created=done.created)
        return done

    async def preview_schedule(
        self, request: admin_pb2.PreviewRecurringRequest
    ) -> admin_pb2.PreviewRecurringResponse:
        """Computes the next occurrences of a schedule, stored or not."""
        if request.count > PREVIEW_MAX:
            text = f"must be at most {PREVIEW_MAX}, not {request.count}"
            raise validators.invalid("count", text, PREVIEW_MAX)
        if request.HasField("spec"):
            times = await self._times_after_put(request.spec)
        else:
            stored = await self._stored(request)
            if stored.is_quarantined:
                message = (
                    f"name: schedule {stored.spec.name!r} is quarantined: {stored.skip_reason}"
                )
                raise Refused(Refusal(ErrorReason.DATA_DAMAGED, message))
            times = stored_timetable(stored, admin.calendar_of(stored.spec))
        if times is None:
            message = "tz: this server does not know the schedule's time zone"
            raise Refused(Refusal(ErrorReason.ZONE_UNKNOWN, message))
        instants = times.upcoming(self._engine.wall(), request.count or PREVIEW_DEFAULT)
        return admin_pb2.PreviewRecurringResponse(at_unix_ns=instants)

    async def _times_after_put(self, request: admin_pb2.RecurringRequest) -> Timetable | None:
        """An edit keeps an interval's anchor, and the occurrences that wait for their jitter."""
        limits, old = self._engine.limits, None
        spec, calendar = admin.read_schedule(request, self._reader, limits.max_key_len, "spec.")
        if request.template.ByteSize():  # a bare expression, as over HTTP, replaces nothing
            try:
                old = await self._stored(admin_pb2.GetRecurringRequest(name=spec.name))
            except Refused as refused:
                if refused.refusal.reason is not ErrorReason.SCHEDULE_UNKNOWN:
                    raise
        new = new_schedule(spec, calendar, self._engine.wall(), old)
        if old is None or old.is_quarantined:
            return new.timetable
        return edited_timetable(old, admin.calendar_of(old.spec), new, limits.catch_up_max)


def _schedule(request: ScheduleRequest) -> tuple[str, Scope]:
    """The schedule's name, and the pools in which to look for it."""
    who, name = caller(), validators.name(request.name, "name")
    if not request.pool:
        return name, who.pools
    require_pools(who, request.pool)
    return name, frozenset({request.pool})


def _denies_effects(refusal: Refusal) -> bool:
    """Whether it tells the caller that nothing was executed."""
    is_turned_away = refusal.reason in (ErrorReason.NOT_LEADER, ErrorReason.STOPPING)
    return is_turned_away or ("executed", "false") in refusal.details


def _is_older_form(spec: ScheduleSpec, declared: ScheduleSpec) -> bool:
    """Whether a worker before protocol 8 puts this when it starts with the same declaration."""
    older = replace(
        declared, kind_defaults=False, lacks_priority=False, is_declared=False, paused_in_code=None
    )
    media_type = older.template.content_type.partition(";")[0]
    plain = replace(older, template=replace(older.template, content_type=media_type))
    return (
        declared.lacks_priority and declared.paused_in_code is not None and spec in (older, plain)
    )
