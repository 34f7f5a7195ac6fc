"""The HTTP routes of `api.services.insight`, with their queries and responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Rpc
from cronoq_server.api.http import answers, parse, serialize
from cronoq_server.api.http.names import Digits
from cronoq_server.api.http.requests import ListQuery, NoQuery
from cronoq_server.api.http.responses import Answer, Counted, Resource, Shards
from cronoq_server.api.http.routes import Handler, HttpCall, Routes, answered
from cronoq_server.api.http.serialize import converter, each
from cronoq_server.api.services import insight

ROUTES: Final = Routes("Diagnosis")


class LoadQuery(msgspec.Struct, forbid_unknown_fields=True):
    """Which tenants and resource values to show."""

    text: Annotated[str, Meta(description="Part of their name.")] = ""
    limit: Annotated[
        int, Meta(ge=1, le=insight.LOAD_MAX, description="Most of each, per shard.")
    ] = insight.LOAD_DEFAULT


class HistoryQuery(msgspec.Struct, forbid_unknown_fields=True):
    """How far to look back."""

    span_s: Annotated[
        int, Meta(ge=insight.SPAN_MIN_S, le=insight.SPAN_MAX_S, description="Seconds.")
    ] = insight.SPAN_DEFAULT_S


class FailureGroup(Answer, kw_only=True):
    """Tasks of one kind whose messages differ only in numbers and ids; filter by `signature`."""

    kind: str
    signature: str
    example: str
    count: Counted
    first_unix_ns: Digits
    last_unix_ns: Digits
    tenants: dict[str, int]


class Failures(Answer, kw_only=True):
    """The groups of one page; add up equal ones over the pages."""

    groups: list[FailureGroup]
    next_after: Digits | None
    unavailable_shards: Shards
    snoozed: Annotated[Counted, Meta(description="Snoozed and held-back tasks, in no group.")] = 0


class TenantLoad(Answer, kw_only=True):
    """One tenant in one pool. Counters run since the leader took over."""

    tenant: str
    pool: str
    pending: Counted
    ready: Counted
    running: Counted
    succeeded: Counted
    failed: Counted
    used_s: Annotated[float, Meta(description="Slot seconds of attempts that have ended.")]
    recent_s: Annotated[float, Meta(description="The same for the last five to ten minutes.")]
    missed_or_shed: Annotated[Counted, Meta(description="Not part of `failed`.")] = 0


class UnservedTasks(Answer, kw_only=True):
    """Live tasks of one kind that no connected worker can run."""

    pool: str
    kind: str
    count: Counted
    waiting_for: list[str]


class ServedTasks(Answer, kw_only=True):
    """The other ready tasks of a pool that has unserved ones, and why the oldest waits."""

    pool: str
    ready: Counted
    oldest_ready_s: float
    waiting_for: list[str]


class MemoryShortage(Answer, kw_only=True):
    """A leader that uses at least 90 % of its memory for tasks."""

    shard: str
    pools: list[str]
    message: Annotated[str, Meta(description="Which submits are refused, and by which limit.")]


class Load(Answer, kw_only=True):
    """The busiest tenants, the resources with their busiest values, and the kinds in use."""

    tenants: list[TenantLoad]
    resources: list[Resource]
    kinds: list[str]
    unserved: list[UnservedTasks]
    served: list[ServedTasks]
    memory_shortages: list[MemoryShortage]
    unavailable_shards: Shards


class HistoryPoint(Answer, kw_only=True):
    """One interval: `started` and `ended` are per second, `wait_s` is a mean."""

    at_unix_ns: Digits
    started: float
    ended: dict[str, float]
    wait_s: float
    pending: Counted


class PoolHistory(Answer, kw_only=True):
    """One pool's intervals, oldest first."""

    pool: str
    points: list[HistoryPoint]


class History(Answer, kw_only=True):
    """The history of all pools."""

    pools: list[PoolHistory]
    unavailable_shards: Shards


class Server(Answer, kw_only=True):
    """One server process."""

    name: str
    shard: str
    version: str
    leader: bool
    blocker: Annotated[str, Meta(description="Why it could not take over. Empty: it could.")]
    age_s: Annotated[float, Meta(description="Seconds since its last report.")]
    restart_required: Annotated[list[str], Meta(description="Settings awaiting a restart.")]
    differing: Annotated[list[str], Meta(description="Settings that differ from its leader's.")]
    reload_failed: Annotated[bool, Meta(description="Its last reload was refused.")]
    store_losses: Annotated[list[str], Meta(description="What its database lost within a day.")]


class Servers(Answer, kw_only=True):
    """Leaders and standbys."""

    servers: list[Server]
    unavailable_shards: Shards


_points = each(converter(admin_pb2.HistoryPoint, HistoryPoint))
_groups = each(converter(tasks_pb2.FailureGroup, FailureGroup))
_failures = converter(
    tasks_pb2.ListFailuresResponse, Failures, groups=_groups, next_after=serialize.digits
)
_load = converter(
    admin_pb2.GetLoadResponse,
    Load,
    tenants=each(converter(admin_pb2.TenantLoad, TenantLoad)),
    resources=each(serialize.resource),
    unserved=each(converter(admin_pb2.UnservedTasks, UnservedTasks)),
    served=each(converter(admin_pb2.ServedTasks, ServedTasks)),
    memory_shortages=each(converter(admin_pb2.MemoryShortage, MemoryShortage)),
)
_pools = each(converter(admin_pb2.PoolHistory, PoolHistory, points=_points))
_history = converter(admin_pb2.GetHistoryResponse, History, pools=_pools)
_servers = converter(
    admin_pb2.ListServersResponse, Servers, servers=each(converter(admin_pb2.ServerInfo, Server))
)


def _get(
    path: str, summary: str, mirror: Rpc, shape: type, query: type = NoQuery
) -> Callable[[Handler], Handler]:
    return ROUTES.add(
        f"GET {path}",
        summary,
        mirror,
        query=query,
        answers=answered(shape, None, "At this moment."),
    )


@_get("/v1/failures", "Group failures by their cause", calls.LIST_FAILURES, Failures, ListQuery)
async def _list_failures(call: HttpCall) -> Response:
    request = parse.list_request(call.query(ListQuery))
    return answers.json(_failures(await call.backend[calls.LIST_FAILURES](request)))


@_get("/v1/load", "Show the busiest tenants and values", calls.GET_LOAD, Load, LoadQuery)
async def _get_load(call: HttpCall) -> Response:
    query = call.query(LoadQuery)
    request = admin_pb2.GetLoadRequest(text=query.text, limit=query.limit)
    return answers.json(_load(await call.backend[calls.GET_LOAD](request)))


@_get("/v1/history", "Show the last hours by pool", calls.GET_HISTORY, History, HistoryQuery)
async def _get_history(call: HttpCall) -> Response:
    request = admin_pb2.GetHistoryRequest(span_s=call.query(HistoryQuery).span_s)
    return answers.json(_history(await call.backend[calls.GET_HISTORY](request)))


@_get("/v1/servers", "List leaders and standbys", calls.LIST_SERVERS, Servers)
async def _list_servers(call: HttpCall) -> Response:
    return answers.json(_servers(await call.backend[calls.LIST_SERVERS](task_pb2.Empty())))
