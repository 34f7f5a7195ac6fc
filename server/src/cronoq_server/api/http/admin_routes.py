"""The HTTP routes of operators: schedules, pools, resources, workers and statistics."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from starlette.responses import Response

from cronoq_server._proto import admin_pb2, kinds_pb2, task_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Call
from cronoq_server.api.call_context import missing_shards
from cronoq_server.api.http import answers, names, parse, responses, serialize
from cronoq_server.api.http.requests import (
    Backfill,
    NewSchedule,
    NextQuery,
    NoQuery,
    PageQuery,
    RefusedRows,
    ResourceSize,
    ResumeQuery,
    SchedulePreview,
    ScheduleQuery,
)
from cronoq_server.api.http.routes import ID, NOW, Answers, HttpCall, Routes, answered
from cronoq_server.api.messages import validators
from cronoq_server.engine import ErrorReason
from cronoq_server.runtime.refusals import Refused

SCHEDULES: Final = Routes("Recurring schedules")
CAPACITY: Final = Routes("Pools, resources, workers")
OUTBOXES: Final = Routes("Outboxes")

SCHEDULE: Final = {
    "name": "nightly",
    "cron": "30 2 * * *",
    "tz": "Europe/Berlin",
    "pool": "default",
    "kind": "report",
    "overlap": "skip",
    "gap": "run_after",
    "fold": "first",
    "catch_up": "latest",
    "paused": False,
    "next_unix_ns": NOW,
}
NEW_SCHEDULE: Final = {
    "cron": "30 2 * * *",
    "tz": "Europe/Berlin",
    "template": {"kind": "report"},
}
_TEMPLATE: Final = {
    "kind": "report",
    "pool": "default",
    "priority": "normal",
    "on_miss": "run_late",
}
_DETAIL: Final = {
    "schedule": SCHEDULE,
    "template": _TEMPLATE,
    "skipped": 0,
    "chain_broken": False,
    "kind_defaults": True,
}
_TIMES: Final = answered(responses.Occurrences, {"at_unix_ns": [NOW]}, "Their instants.")
_ONE: Final = "/v1/schedules/{name}"

_on_schedule = partial(SCHEDULES.add, query=ScheduleQuery, refusals=(404, 409))
_on_pool = partial(CAPACITY.add, refusals=(404,))
_on_rows = partial(
    OUTBOXES.add,
    body=RefusedRows,
    example={"all": True},
    answers=answered(responses.RowsChanged, {"changed": 3}, "How many."),
    refusals=(404,),
)

# Schedules


@SCHEDULES.add(
    "GET /v1/schedules",
    "List the schedules",
    calls.LIST_RECURRING,
    calls.LIST_RECURRING_PAGE,
    query=PageQuery,
    answers=answered(
        responses.Schedules, {"schedules": [SCHEDULE], "unavailable_shards": []}, "One page."
    ),
)
async def _list_schedules(call: HttpCall) -> Response:
    page = await _page(call, calls.LIST_RECURRING, calls.LIST_RECURRING_PAGE)
    return answers.json(serialize.schedules(page))


@_on_schedule(
    f"GET {_ONE}",
    "Show a schedule",
    calls.GET_RECURRING,
    answers=answered(responses.ScheduleDetail, _DETAIL),
)
async def _get_schedule(call: HttpCall) -> Response:
    request = admin_pb2.GetRecurringRequest(**_schedule(call))
    detail = await call.backend[calls.GET_RECURRING](request)
    shown = serialize.schedule_detail(detail, await _inherited_priority(call, detail.spec))
    shown.unavailable_shards = missing_shards()
    return answers.json(shown)


async def _inherited_priority(call: HttpCall, schedule: admin_pb2.RecurringRequest) -> int:
    """The priority that occurrences get from their kind now; 0 if the template has its own."""
    template = schedule.template
    if template.priority or not schedule.kind_defaults:
        return 0
    reference = kinds_pb2.KindRef(pool=template.pool, name=template.kind)
    try:
        kind = await call.backend[calls.GET_KIND_OF_POOL](reference)
    except Refused as refused:
        if refused.refusal.reason is not ErrorReason.POOL_UNKNOWN:  # a schedule outlives its pool
            raise
        return task_pb2.PRIORITY_NORMAL
    return kind.declaration.options.priority or task_pb2.PRIORITY_NORMAL


@_on_schedule(
    f"PUT {_ONE}",
    "Create or replace a schedule",
    calls.ADD_RECURRING,
    calls.PUT_RECURRING,
    calls.SAVE_RECURRING,
    query=NoQuery,
    body=NewSchedule,
    example=NEW_SCHEDULE,
)
async def _put_schedule(call: HttpCall) -> Response:
    request = parse.schedule_message(_name(call), call.body(NewSchedule))
    saved, reply = await call.backend[calls.SAVE_RECURRING](request), answers.nothing()
    for warning in saved.warnings:
        reply.add(b"cronoq-warning", warning.encode("unicode_escape"))
    return reply


@_on_schedule(
    f"DELETE {_ONE}",
    "Remove a schedule; its tasks stay",
    calls.REMOVE_RECURRING,
    answers=answered(responses.Removed, {"removed": True}, "Whether there was one."),
)
async def _remove_schedule(call: HttpCall) -> Response:
    request = admin_pb2.RemoveRecurringRequest(**_schedule(call))
    response = await call.backend[calls.REMOVE_RECURRING](request)
    return answers.json(responses.Removed(removed=response.removed))


@_on_schedule(f"POST {_ONE}/pause", "Pause a schedule", calls.PAUSE_RECURRING)
async def _pause_schedule(call: HttpCall) -> Response:
    return await _set_paused(call, paused=True)


@_on_schedule(f"POST {_ONE}/resume", "Resume a schedule", calls.PAUSE_RECURRING, query=ResumeQuery)
async def _resume_schedule(call: HttpCall) -> Response:
    return await _set_paused(call, paused=False, repair_chain=call.query(ResumeQuery).repair_chain)


async def _set_paused(call: HttpCall, *, paused: bool, repair_chain: bool = False) -> Response:
    request = admin_pb2.PauseRecurringRequest(
        **_schedule(call), paused=paused, repair_chain=repair_chain
    )
    await call.backend[calls.PAUSE_RECURRING](request)
    return answers.nothing()


@_on_schedule(
    f"POST {_ONE}/trigger",
    "Create one occurrence now",
    calls.TRIGGER_RECURRING,
    answers={201: Answers(responses.Triggered, {"task_id": ID})},
)
async def _trigger_schedule(call: HttpCall) -> Response:
    request = admin_pb2.TriggerRecurringRequest(**_schedule(call))
    task_id = (await call.backend[calls.TRIGGER_RECURRING](request)).task_id
    location = (b"location", b"/v1/tasks/%d" % task_id)
    return answers.json(responses.Triggered(task_id=str(task_id)), 201, [location])


@_on_schedule(
    f"POST {_ONE}/backfill",
    "Create the occurrences of a past range",
    calls.BACKFILL_RECURRING,
    body=Backfill,
    example={"from_unix_ns": NOW, "to_unix_ns": NOW, "dry_run": True},
    answers=answered(
        responses.Backfilled,
        {"created": 0, "next_unix_ns": None},
        "How many were created, or would be.",
    ),
)
async def _backfill_schedule(call: HttpCall) -> Response:
    schedule, order = _schedule(call), call.body(Backfill)
    request = admin_pb2.BackfillRecurringRequest(
        **schedule,
        from_unix_ns=names.instant(order.from_unix_ns, "from_unix_ns"),
        to_unix_ns=names.instant(order.to_unix_ns, "to_unix_ns"),
        dry_run=order.dry_run,
    )
    return answers.json(serialize.backfilled(await call.backend[calls.BACKFILL_RECURRING](request)))


@_on_schedule(
    f"GET {_ONE}/next",
    "Compute the next occurrences of a schedule",
    calls.PREVIEW_RECURRING,
    query=NextQuery,
    answers=_TIMES,
)
async def _list_occurrences(call: HttpCall) -> Response:
    query = call.query(NextQuery)
    request = admin_pb2.PreviewRecurringRequest(
        name=_name(call), pool=query.pool, count=query.count
    )
    return answers.json(serialize.occurrences(await call.backend[calls.PREVIEW_RECURRING](request)))


@SCHEDULES.add(
    "POST /v1/schedules-preview",
    "Compute the next occurrences of an expression",
    calls.PREVIEW_RECURRING,
    body=SchedulePreview,
    example={"cron": "30 2 * * *", "tz": "Europe/Berlin", "count": 3},
    answers=_TIMES,
)
async def _preview_schedule(call: HttpCall) -> Response:
    preview = call.body(SchedulePreview)
    request = admin_pb2.PreviewRecurringRequest(
        spec=parse.timing_message("preview", preview), count=preview.count
    )
    return answers.json(serialize.occurrences(await call.backend[calls.PREVIEW_RECURRING](request)))


# Capacity


@CAPACITY.add(
    "GET /v1/pools",
    "List the pools with their statistics",
    calls.LIST_POOLS,
    answers=answered(responses.Pools, None, "All of them."),
)
async def _list_pools(call: HttpCall) -> Response:
    return answers.json(serialize.pools(await call.backend[calls.LIST_POOLS](task_pb2.Empty())))


@_on_pool("POST /v1/pools/{name}/pause", "Stop a pool from starting attempts", calls.PAUSE_POOL)
async def _pause_pool(call: HttpCall) -> Response:
    await call.backend[calls.PAUSE_POOL](admin_pb2.PausePoolRequest(pool=_name(call)))
    return answers.nothing()


@_on_pool("POST /v1/pools/{name}/resume", "Let a pool start attempts again", calls.RESUME_POOL)
async def _resume_pool(call: HttpCall) -> Response:
    await call.backend[calls.RESUME_POOL](admin_pb2.ResumePoolRequest(pool=_name(call)))
    return answers.nothing()


@CAPACITY.add(
    "GET /v1/resources",
    "List the resources and their usage",
    calls.LIST_RESOURCES,
    answers=answered(responses.Resources, None, "With their busiest values."),
)
async def _list_resources(call: HttpCall) -> Response:
    response = await call.backend[calls.LIST_RESOURCES](task_pb2.Empty())
    return answers.json(serialize.resources(response))


@CAPACITY.add(
    "PUT /v1/resources/{name}",
    "Resize a resource; holds until its configured size changes",
    calls.SET_RESOURCE,
    takes_slashes=True,
    body=ResourceSize,
    example={"permits": 4},
    answers=answered(responses.Resource, None, "As it is now."),
    refusals=(404,),
)
async def _set_resource(call: HttpCall) -> Response:
    size = call.body(ResourceSize)
    request = admin_pb2.SetResourceRequest(
        name=call.path["name"],
        restore=size.restore,
        permits=size.permits,
        rate=size.rate,
        burst=size.burst,
    )
    return answers.json(serialize.resource(await call.backend[calls.SET_RESOURCE](request)))


@CAPACITY.add(
    "GET /v1/workers",
    "List the workers that are connected",
    calls.LIST_WORKERS,
    calls.LIST_WORKERS_PAGE,
    query=PageQuery,
    answers=answered(responses.Workers, None, "One page."),
)
async def _list_workers(call: HttpCall) -> Response:
    page = await _page(call, calls.LIST_WORKERS, calls.LIST_WORKERS_PAGE)
    return answers.json(serialize.workers(page))


@CAPACITY.add(
    "GET /v1/snapshot",
    "Show statistics of the server or cluster",
    calls.SNAPSHOT,
    answers=answered(responses.Snapshot, None, "At this moment."),
)
async def _get_snapshot(call: HttpCall) -> Response:
    return answers.json(serialize.snapshot(await call.backend[calls.SNAPSHOT](task_pb2.Empty())))


# Outboxes


@OUTBOXES.add(
    "GET /v1/outboxes",
    "List the outboxes with their waiting and refused rows",
    calls.LIST_OUTBOXES,
    answers=answered(responses.Outboxes, None, "All of them."),
)
async def _list_outboxes(call: HttpCall) -> Response:
    response = await call.backend[calls.LIST_OUTBOXES](task_pb2.Empty())
    return answers.json(serialize.outboxes(response))


@_on_rows("POST /v1/outboxes/{name}/retry", "Requeue refused rows", calls.RETRY_OUTBOX)
async def _retry_outbox_rows(call: HttpCall) -> Response:
    done = await call.backend[calls.RETRY_OUTBOX](_refused_rows(call))
    return answers.json(responses.RowsChanged(changed=done.changed, warnings=list(done.warnings)))


@_on_rows("POST /v1/outboxes/{name}/drop", "Delete refused rows", calls.DROP_OUTBOX)
async def _drop_outbox_rows(call: HttpCall) -> Response:
    done = await call.backend[calls.DROP_OUTBOX](_refused_rows(call))
    return answers.json(responses.RowsChanged(changed=done.changed))


def _refused_rows(call: HttpCall) -> admin_pb2.RefusedRowsRequest:
    rows = call.body(RefusedRows)
    request = admin_pb2.RefusedRowsRequest(name=_name(call), keys=rows.keys, all=rows.all)
    if (wanted := rows.matching) is not None:
        request.matching.CopyFrom(
            admin_pb2.OutboxRowFilter(
                tenant=wanted.tenant, tags=wanted.tags, dry_run=wanted.dry_run
            )
        )
    return request


async def _page[T](
    call: HttpCall, first: Call[task_pb2.Empty, T], paged: Call[admin_pb2.PageRequest, T]
) -> T:
    """One page of a listing; `paged`, which older shards lack, is used only with parameters."""
    query = call.query(PageQuery)
    request = admin_pb2.PageRequest(
        after=query.after, limit=query.limit, pool=query.pool, text=query.text
    )
    if request.ByteSize():
        return await call.backend[paged](request)
    return await call.backend[first](task_pb2.Empty())


def _name(call: HttpCall) -> str:
    return validators.name(call.path["name"], "name")


def _schedule(call: HttpCall) -> dict[str, Any]:
    """The schedule's name, and its pool if the request gives one."""
    pool = call.query(ScheduleQuery).pool
    return {"name": _name(call), "pool": validators.name(pool, "pool") if pool else None}
