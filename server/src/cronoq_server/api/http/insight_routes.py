"""The HTTP routes of `api.services.insight`, with their queries and responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec
from google.protobuf.message import Message
from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Backend, Call
from cronoq_server.api.http import answers, parse, serialize
from cronoq_server.api.http.names import Digits
from cronoq_server.api.http.requests import ListQuery, NoQuery
from cronoq_server.api.http.responses import Answer, Counted, Resource, Shards
from cronoq_server.api.http.routes import HttpCall, Route, answered
from cronoq_server.api.http.serialize import converter, each
from cronoq_server.api.services import insight

GROUP: Final = "Diagnosis"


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


class UnservedTasks(Answer, kw_only=True):
    """Live tasks of one kind that no connected worker can run."""

    pool: str
    kind: str
    count: Counted
    waiting_for: list[str]


class Load(Answer, kw_only=True):
    """The busiest tenants, the resources with their busiest values, and the kinds in use."""

    tenants: list[TenantLoad]
    resources: list[Resource]
    kinds: list[str]
    unserved: list[UnservedTasks]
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


class Servers(Answer, kw_only=True):
    """Leaders and standbys."""

    servers: list[Server]
    unavailable_shards: Shards


_points = each(converter(admin_pb2.HistoryPoint, HistoryPoint))
_TO_JSON: Final[dict[type, Callable[[Any], Answer]]] = {
    Failures: converter(
        tasks_pb2.ListFailuresResponse,
        Failures,
        groups=each(converter(tasks_pb2.FailureGroup, FailureGroup)),
        next_after=serialize.digits,
    ),
    Load: converter(
        admin_pb2.GetLoadResponse,
        Load,
        tenants=each(converter(admin_pb2.TenantLoad, TenantLoad)),
        resources=each(serialize.resource),
        unserved=each(converter(admin_pb2.UnservedTasks, UnservedTasks)),
    ),
    History: converter(
        admin_pb2.GetHistoryResponse,
        History,
        pools=each(converter(admin_pb2.PoolHistory, PoolHistory, points=_points)),
    ),
    Servers: converter(
        admin_pb2.ListServersResponse,
        Servers,
        servers=each(converter(admin_pb2.ServerInfo, Server)),
    ),
}
_TO_REQUEST: Final[dict[type, Callable[[Any], Message]]] = {
    ListQuery: parse.list_request,
    LoadQuery: lambda query: admin_pb2.GetLoadRequest(text=query.text, limit=query.limit),
    HistoryQuery: lambda query: admin_pb2.GetHistoryRequest(span_s=query.span_s),
    NoQuery: lambda _: task_pb2.Empty(),
}


def insight_routes(backend: Backend) -> list[Route]:
    """The routes."""

    def route(path: str, method: Call[Any, Any], query: type, shape: type, summary: str) -> Route:
        async def serve(call: HttpCall) -> Response:
            request = _TO_REQUEST[query](call.query(query))
            return answers.json(_TO_JSON[shape](await backend[method](request)))

        return Route(
            method="GET",
            path=path,
            serve=serve,
            summary=summary,
            group=GROUP,
            query=query,
            answers=answered(shape, None, "At this moment."),
            mirrors=(method,),
        )

    return [
        route(
            "/v1/failures",
            calls.LIST_FAILURES,
            ListQuery,
            Failures,
            "Group failures by their cause",
        ),
        route("/v1/load", calls.GET_LOAD, LoadQuery, Load, "Show the busiest tenants and values"),
        route(
            "/v1/history", calls.GET_HISTORY, HistoryQuery, History, "Show the last hours by pool"
        ),
        route("/v1/servers", calls.LIST_SERVERS, NoQuery, Servers, "List leaders and standbys"),
    ]
