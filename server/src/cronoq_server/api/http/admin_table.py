"""The route table for operators: method, path, handler and documentation."""

from __future__ import annotations

from functools import partial
from typing import Final

from cronoq_server.api import calls
from cronoq_server.api.backend import Backend
from cronoq_server.api.http import requests, responses, serialize
from cronoq_server.api.http.admin_routes import AdminRoutes
from cronoq_server.api.http.routes import ID, NOW, Answers, Route, answered

SCHEDULES: Final = "Recurring schedules"
OUTBOXES: Final = "Outboxes"
CAPACITY: Final = "Pools, resources, workers"

DONE: Final = Answers(text="Done.")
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


def operator_routes(backend: Backend) -> list[Route]:
    """Every route of operators."""
    admin = AdminRoutes(backend)
    return [*_schedules(admin), *_capacity(admin), *_outboxes(admin)]


def _schedules(admin: AdminRoutes) -> list[Route]:
    one, times = "/v1/schedules/{name}", {"at_unix_ns": [NOW]}
    named = partial(Route, group=SCHEDULES, query=requests.ScheduleQuery, refusals=(404, 409))
    return [
        Route(
            method="GET",
            path="/v1/schedules",
            serve=admin.paged(calls.LIST_RECURRING, calls.LIST_RECURRING_PAGE, serialize.schedules),
            query=requests.PageQuery,
            summary="List the schedules",
            group=SCHEDULES,
            answers=answered(
                responses.Schedules,
                {"schedules": [SCHEDULE], "unavailable_shards": []},
                "One page.",
            ),
            mirrors=(calls.LIST_RECURRING, calls.LIST_RECURRING_PAGE),
        ),
        named(
            method="GET",
            path=one,
            serve=admin.get_schedule,
            summary="Show a schedule",
            answers=answered(
                responses.ScheduleDetail,
                {
                    "schedule": SCHEDULE,
                    "template": {
                        "kind": "report",
                        "pool": "default",
                        "priority": "normal",
                        "on_miss": "run_late",
                    },
                    "skipped": 0,
                    "chain_broken": False,
                },
            ),
            mirrors=(calls.GET_RECURRING,),
        ),
        Route(
            method="PUT",
            path=one,
            serve=admin.put_schedule,
            summary="Create or replace a schedule",
            group=SCHEDULES,
            body=requests.NewSchedule,
            example=NEW_SCHEDULE,
            answers={204: DONE},
            refusals=(404, 409),
            mirrors=(calls.ADD_RECURRING, calls.PUT_RECURRING),
        ),
        named(
            method="DELETE",
            path=one,
            serve=admin.remove_schedule,
            summary="Remove a schedule; its tasks stay",
            answers=answered(responses.Removed, {"removed": True}, "Whether there was one."),
            mirrors=(calls.REMOVE_RECURRING,),
        ),
        named(
            method="POST",
            path=f"{one}/pause",
            serve=admin.pause_schedule(paused=True),
            summary="Pause a schedule",
            answers={204: DONE},
            mirrors=(calls.PAUSE_RECURRING,),
        ),
        named(
            method="POST",
            path=f"{one}/resume",
            serve=admin.pause_schedule(paused=False),
            summary="Resume a schedule",
            answers={204: DONE},
            mirrors=(calls.PAUSE_RECURRING,),
        ),
        named(
            method="POST",
            path=f"{one}/trigger",
            serve=admin.trigger_schedule,
            summary="Create one occurrence now",
            answers={201: Answers(shape=responses.Triggered, example={"task_id": ID})},
            mirrors=(calls.TRIGGER_RECURRING,),
        ),
        named(
            method="POST",
            path=f"{one}/backfill",
            serve=admin.backfill_schedule,
            summary="Create the occurrences of a past range",
            body=requests.Backfill,
            example={"from_unix_ns": NOW, "to_unix_ns": NOW, "dry_run": True},
            answers=answered(
                responses.Backfilled,
                {"created": 0, "next_unix_ns": None},
                "How many were created, or would be.",
            ),
            mirrors=(calls.BACKFILL_RECURRING,),
        ),
        Route(
            method="GET",
            path=f"{one}/next",
            serve=admin.next_occurrences,
            summary="Compute the next occurrences of a schedule",
            answers=answered(responses.Occurrences, times, "Their instants."),
            mirrors=(calls.PREVIEW_RECURRING,),
            group=SCHEDULES,
            query=requests.NextQuery,
            refusals=(404, 409),
        ),
        Route(
            method="POST",
            path="/v1/schedules-preview",
            serve=admin.preview_schedule,
            summary="Compute the next occurrences of an expression",
            group=SCHEDULES,
            body=requests.SchedulePreview,
            example={"cron": "30 2 * * *", "tz": "Europe/Berlin", "count": 3},
            answers=answered(responses.Occurrences, times, "Their instants."),
            mirrors=(calls.PREVIEW_RECURRING,),
        ),
    ]


def _capacity(admin: AdminRoutes) -> list[Route]:
    return [
        Route(
            method="GET",
            path="/v1/pools",
            serve=admin.listing(calls.LIST_POOLS, serialize.pools),
            summary="List the pools with their statistics",
            group=CAPACITY,
            answers=answered(responses.Pools, None, "All of them."),
            mirrors=(calls.LIST_POOLS,),
        ),
        Route(
            method="POST",
            path="/v1/pools/{name}/pause",
            serve=admin.pause_pool,
            summary="Stop a pool from starting attempts",
            group=CAPACITY,
            answers={204: DONE},
            refusals=(404,),
            mirrors=(calls.PAUSE_POOL,),
        ),
        Route(
            method="POST",
            path="/v1/pools/{name}/resume",
            serve=admin.resume_pool,
            summary="Let a pool start attempts again",
            group=CAPACITY,
            answers={204: DONE},
            refusals=(404,),
            mirrors=(calls.RESUME_POOL,),
        ),
        Route(
            method="GET",
            path="/v1/resources",
            serve=admin.listing(calls.LIST_RESOURCES, serialize.resources),
            summary="List the resources and their usage",
            group=CAPACITY,
            answers=answered(responses.Resources, None, "With their busiest values."),
            mirrors=(calls.LIST_RESOURCES,),
        ),
        Route(
            method="PUT",
            path="/v1/resources/{name}",
            serve=admin.set_resource,
            takes_slashes=True,
            summary="Resize a resource; holds until its configured size changes",
            group=CAPACITY,
            body=requests.ResourceSize,
            example={"permits": 4},
            answers=answered(responses.Resource, None, "As it is now."),
            refusals=(404,),
            mirrors=(calls.SET_RESOURCE,),
        ),
        Route(
            method="GET",
            path="/v1/workers",
            serve=admin.paged(calls.LIST_WORKERS, calls.LIST_WORKERS_PAGE, serialize.workers),
            query=requests.PageQuery,
            summary="List the workers that are connected",
            group=CAPACITY,
            answers=answered(responses.Workers, None, "One page."),
            mirrors=(calls.LIST_WORKERS, calls.LIST_WORKERS_PAGE),
        ),
        Route(
            method="GET",
            path="/v1/snapshot",
            serve=admin.listing(calls.SNAPSHOT, serialize.snapshot),
            summary="Show statistics of the server or cluster",
            group=CAPACITY,
            answers=answered(responses.Snapshot, None, "At this moment."),
            mirrors=(calls.SNAPSHOT,),
        ),
    ]


def _outboxes(admin: AdminRoutes) -> list[Route]:
    listing = Route(
        method="GET",
        path="/v1/outboxes",
        serve=admin.listing(calls.LIST_OUTBOXES, serialize.outboxes),
        summary="List the outboxes with their waiting and refused rows",
        group=OUTBOXES,
        answers=answered(responses.Outboxes, None, "All of them."),
        mirrors=(calls.LIST_OUTBOXES,),
    )
    changes = (
        Route(
            method="POST",
            path=f"/v1/outboxes/{{name}}/{verb}",
            serve=admin.refused_rows(method),
            summary=summary,
            group=OUTBOXES,
            body=requests.RefusedRows,
            example={"all": True},
            answers=answered(responses.RowsChanged, {"changed": 3}, "How many."),
            refusals=(404,),
            mirrors=(method,),
        )
        for verb, method, summary in (
            ("retry", calls.RETRY_OUTBOX, "Requeue refused rows"),
            ("drop", calls.DROP_OUTBOX, "Delete refused rows"),
        )
    )
    return [listing, *changes]
