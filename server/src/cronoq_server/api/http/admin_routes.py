"""HTTP handlers for operators: schedules, pools, resources, workers and statistics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from starlette.responses import Response

from cronoq_server._proto import admin_pb2, task_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Backend, Call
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
    SchedulePreview,
    ScheduleQuery,
)
from cronoq_server.api.http.routes import Handler, HttpCall
from cronoq_server.api.messages import validators

T = TypeVar("T")


class AdminRoutes:
    """Serves the routes of operators."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def listing(
        self, method: Call[task_pb2.Empty, T], to_json: Callable[[T], responses.Answer]
    ) -> Handler:
        """Serves a call that takes nothing."""

        async def serve(call: HttpCall) -> Response:
            call.query(NoQuery)
            return answers.json(to_json(await self._backend[method](task_pb2.Empty())))

        return serve

    def paged(
        self,
        method: Call[task_pb2.Empty, T],
        page_method: Call[admin_pb2.PageRequest, T],
        to_json: Callable[[T], responses.Answer],
    ) -> Handler:
        """Serves a listing: through `page_method` if the request has parameters."""

        async def serve(call: HttpCall) -> Response:
            query = call.query(PageQuery)
            request = admin_pb2.PageRequest(
                after=query.after, limit=query.limit, pool=query.pool, text=query.text
            )
            if request.ByteSize():
                return answers.json(to_json(await self._backend[page_method](request)))
            return answers.json(to_json(await self._backend[method](task_pb2.Empty())))

        return serve

    def refused_rows(
        self, method: Call[admin_pb2.RefusedRowsRequest, admin_pb2.RefusedRowsResponse]
    ) -> Handler:
        """Retries or drops refused rows of an outbox."""

        async def serve(call: HttpCall) -> Response:
            call.query(NoQuery)
            rows = call.body(RefusedRows)
            request = admin_pb2.RefusedRowsRequest(name=_name(call), keys=rows.keys, all=rows.all)
            response = await self._backend[method](request)
            return answers.json(responses.RowsChanged(changed=response.changed))

        return serve

    # Schedules

    async def get_schedule(self, call: HttpCall) -> Response:
        """Shows one schedule."""
        request = admin_pb2.GetRecurringRequest(**_schedule(call))
        shown = serialize.schedule_detail(await self._backend[calls.GET_RECURRING](request))
        shown.unavailable_shards = missing_shards()
        return answers.json(shown)

    async def put_schedule(self, call: HttpCall) -> Response:
        """Creates or replaces a schedule."""
        call.query(NoQuery)
        request = parse.schedule_message(_name(call), call.body(NewSchedule))
        # An older shard lacks PutRecurring, and would ignore the newer fields of AddRecurring.
        is_bounded = request.HasField("start_unix_ns") or request.HasField("end_unix_ns")
        if is_bounded or request.every_s or request.jitter_s or request.both_days:
            await self._backend[calls.PUT_RECURRING](request)
        else:
            await self._backend[calls.ADD_RECURRING](request)
        return answers.nothing()

    async def remove_schedule(self, call: HttpCall) -> Response:
        """Removes a schedule."""
        request = admin_pb2.RemoveRecurringRequest(**_schedule(call))
        response = await self._backend[calls.REMOVE_RECURRING](request)
        return answers.json(responses.Removed(removed=response.removed))

    def pause_schedule(self, *, paused: bool) -> Handler:
        """Pauses or resumes a schedule."""

        async def serve(call: HttpCall) -> Response:
            request = admin_pb2.PauseRecurringRequest(**_schedule(call), paused=paused)
            await self._backend[calls.PAUSE_RECURRING](request)
            return answers.nothing()

        return serve

    async def trigger_schedule(self, call: HttpCall) -> Response:
        """Makes one occurrence now."""
        request = admin_pb2.TriggerRecurringRequest(**_schedule(call))
        task_id = (await self._backend[calls.TRIGGER_RECURRING](request)).task_id
        location = (b"location", b"/v1/tasks/%d" % task_id)
        return answers.json(responses.Triggered(task_id=str(task_id)), 201, [location])

    async def backfill_schedule(self, call: HttpCall) -> Response:
        """Makes the occurrences of a past range."""
        schedule, order = _schedule(call), call.body(Backfill)
        request = admin_pb2.BackfillRecurringRequest(
            **schedule,
            from_unix_ns=names.instant(order.from_unix_ns, "from_unix_ns"),
            to_unix_ns=names.instant(order.to_unix_ns, "to_unix_ns"),
            dry_run=order.dry_run,
        )
        return answers.json(
            serialize.backfilled(await self._backend[calls.BACKFILL_RECURRING](request))
        )

    async def next_occurrences(self, call: HttpCall) -> Response:
        """The next occurrences of a schedule."""
        query = call.query(NextQuery)
        request = admin_pb2.PreviewRecurringRequest(
            name=_name(call), pool=query.pool, count=query.count
        )
        return answers.json(
            serialize.occurrences(await self._backend[calls.PREVIEW_RECURRING](request))
        )

    async def preview_schedule(self, call: HttpCall) -> Response:
        """The next occurrences of an expression."""
        call.query(NoQuery)
        preview = call.body(SchedulePreview)
        request = admin_pb2.PreviewRecurringRequest(
            spec=parse.timing_message("preview", preview), count=preview.count
        )
        return answers.json(
            serialize.occurrences(await self._backend[calls.PREVIEW_RECURRING](request))
        )

    # Capacity

    async def pause_pool(self, call: HttpCall) -> Response:
        """Pauses a pool."""
        call.query(NoQuery)
        await self._backend[calls.PAUSE_POOL](admin_pb2.PausePoolRequest(pool=_name(call)))
        return answers.nothing()

    async def resume_pool(self, call: HttpCall) -> Response:
        """Resumes a pool."""
        call.query(NoQuery)
        await self._backend[calls.RESUME_POOL](admin_pb2.ResumePoolRequest(pool=_name(call)))
        return answers.nothing()

    async def set_resource(self, call: HttpCall) -> Response:
        """Resizes a resource."""
        call.query(NoQuery)
        size = call.body(ResourceSize)
        request = admin_pb2.SetResourceRequest(
            name=call.path["name"],
            restore=size.restore,
            permits=size.permits,
            rate=size.rate,
            burst=size.burst,
        )
        return answers.json(serialize.resource(await self._backend[calls.SET_RESOURCE](request)))


def _name(call: HttpCall) -> str:
    return validators.name(call.path["name"], "name")


def _schedule(call: HttpCall) -> dict[str, Any]:
    """The schedule's name, and its pool if the request gives one."""
    pool = call.query(ScheduleQuery).pool
    return {"name": _name(call), "pool": validators.name(pool, "pool") if pool else None}
