"""The routes that change the start or the priority of waiting tasks, with their schemas."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers, names, parse, responses, serialize
from cronoq_server.api.http.names import PriorityName, Whole
from cronoq_server.api.http.requests import Request, TaskFilter, Uint32
from cronoq_server.api.http.responses import Answer
from cronoq_server.api.http.routes import HttpCall, Routes, answered
from cronoq_server.api.http.task_routes import bulk_step, empty_conditions, on_task
from cronoq_server.api.messages import validators


class RescheduleOrder(Request, kw_only=True):
    """A new start, a new priority, or both. With neither, the task starts now."""

    delay_s: Annotated[
        float | None, Meta(description="The new start in seconds from now, at most a year.")
    ] = None
    not_before_unix_ns: Annotated[
        Whole | None, Meta(description="The new start as an instant. Excludes `delay_s`.")
    ] = None
    priority: Annotated[
        PriorityName | None, Meta(description="Given alone, it leaves the start as it is.")
    ] = None
    dry_run: Annotated[bool, Meta(description="Answer, but change nothing.")] = False


class BulkRescheduleOrder(RescheduleOrder, kw_only=True):
    """A reschedule of one page of waiting tasks. It refuses empty keys, tenants or sequence."""

    filter: TaskFilter = msgspec.field(default_factory=TaskFilter)
    limit: Annotated[Uint32, Meta(description="Maximum tasks to change. 0: the limit.")] = 0
    after: Annotated[Whole, Meta(description="`next_after` of the call before.")] = 0


class Rescheduled(Answer, kw_only=True):
    """What a reschedule did, or would do."""

    changed: Annotated[bool, Meta(description="false: it was already as the request wants it.")]
    waiting_for: Annotated[list[str], Meta(description="What still keeps it from running.")]


_rescheduled: Final = serialize.converter(tasks_pb2.RescheduleResponse, Rescheduled)
ROUTES: Final = Routes("Tasks")


def _change(order: RescheduleOrder) -> tasks_pb2.Rescheduling:
    change = tasks_pb2.Rescheduling(delay_s=order.delay_s)
    if order.not_before_unix_ns is not None:
        change.not_before_unix_ns = names.instant(order.not_before_unix_ns, "not_before_unix_ns")
    if order.priority is not None:
        change.priority = names.PRIORITIES[order.priority]  # type: ignore[assignment]
    return change


@on_task(
    "POST {}/reschedule",
    "Run {} now, or change its start or priority",
    calls.RESCHEDULE,
    routes=ROUTES,
    body=RescheduleOrder,
    body_is_optional=True,
    example={"delay_s": 0, "priority": "high"},
    answers=answered(Rescheduled, {"changed": True, "waiting_for": []}, "What was changed."),
    refusals=(409,),
)
async def _reschedule_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    order = call.optional_body(RescheduleOrder)
    request = tasks_pb2.RescheduleRequest(task=task, change=_change(order), dry_run=order.dry_run)
    return answers.json(_rescheduled(await call.backend[calls.RESCHEDULE](request)))


@ROUTES.add(
    "POST /v1/reschedules",
    "Run one page of waiting tasks now, or change their start or priority",
    calls.RESCHEDULE_MANY,
    body=BulkRescheduleOrder,
    example={"filter": {"statuses": ["retrying"]}, "dry_run": True},
    answers=answered(
        responses.Bulked,
        {"matched": 1, "changed": 0, "next_after": None, "unavailable_shards": []},
        "What was found and changed.",
    ),
)
async def _reschedule_tasks(call: HttpCall) -> Response:
    order = call.body(BulkRescheduleOrder)
    if empty := empty_conditions(call):
        text = "is empty, which would select every task; omit it for that"
        raise validators.invalid(f"filter.{empty[0]}", text)
    request = tasks_pb2.RescheduleManyRequest(
        filter=parse.filter_message(order.filter),
        change=_change(order),
        dry_run=order.dry_run,
        limit=order.limit,
        after=names.whole(order.after, "after", validators.ID_MAX),
    )
    return await bulk_step(call, call.backend[calls.RESCHEDULE_MANY](request))
