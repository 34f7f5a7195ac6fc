"""Builds the API of one server, alone or among shards, and its gRPC handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import grpc

from cronoq_server._proto import admin_pb2, tasks_pb2, workers_pb2
from cronoq_server.api import calls
from cronoq_server.api.access.auth import INSPECTION, PERMISSIONS, Authenticator, Operation, Role
from cronoq_server.api.backend import Backend, Call, Stream
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.grpc.pacing import Pacing
from cronoq_server.api.grpc.servicer import bodies_of, service_handler
from cronoq_server.api.grpc.submit_stream import SubmitStreams
from cronoq_server.api.grpc.worker_stream import WorkApi
from cronoq_server.api.messages.kinds import DeclarationReader
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.outbox.admission import RowAdmission
from cronoq_server.api.outbox.lookup import KeyLookup
from cronoq_server.api.outbox.tasks import OutboxTaskCalls
from cronoq_server.api.services.feeds import FeedCalls
from cronoq_server.api.services.figures import FigureCalls
from cronoq_server.api.services.insight import InsightCalls
from cronoq_server.api.services.kinds import KindCalls
from cronoq_server.api.services.operators import OperatorCalls
from cronoq_server.api.services.outboxes import OutboxCalls
from cronoq_server.api.services.redaction import redacting_call, redacting_stream
from cronoq_server.api.services.scrubbing import ScrubCalls
from cronoq_server.api.services.servers import Servers
from cronoq_server.api.services.submits import Admission
from cronoq_server.api.services.tasks import TaskCalls
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import Method, Request, Response
from cronoq_server.config import LimitsConfig
from cronoq_server.feeds.service import Feeds
from cronoq_server.outbox.registry import Outboxes
from cronoq_server.runtime.driver import Driver
from cronoq_server.sharding import Router, Topology
from cronoq_server.sharding.peers import Peers

if TYPE_CHECKING:
    from cronoq_server.api.tracing import Tracing


class Api(NamedTuple):
    """What transports, and code within the process, call.

    Attributes:
        engine: Asks this server's own engine, in values.
        reader: Validates requests.
        backend: The calls in messages, over all shards.
        outboxes: The outboxes, for the server to configure and run.
        feeds: Logs and live output of this server's own shard.
        submit_streams: For the server to end with its leadership.
        row_admission: Turns the outboxes' rows into tasks.
    """

    engine: EngineClient
    reader: SpecReader
    backend: Backend
    outboxes: Outboxes
    feeds: Feeds
    submit_streams: SubmitStreams
    row_admission: RowAdmission

    def replace_limits(self, limits: LimitsConfig) -> None:
        """Applies other limits from now on."""
        self.engine.replace_limits(limits)
        self.reader.limits = limits

    def add_pools(self, owners: Topology) -> None:
        """Accepts the pools that a reload has added; the default pool stays."""
        self.row_admission.set_pools([pool for shard in owners.shards for pool in shard.pools])
        if self.backend.shards is not None:
            self.backend.shards.topology.extend(owners)

    def grpc_handlers(
        self, authenticator: Authenticator, pacing: Pacing | None = None
    ) -> list[grpc.GenericRpcHandler]:
        """The handlers of all services of the contract."""
        declarations = self.backend.kinds.declarations
        work = WorkApi(
            self.engine,
            self.reader,
            self.backend.check_worker,
            self.feeds,
            declarations,
            self.backend.operators.declarers,
            pacing.reports if pacing else None,
        )
        bodies = bodies_of(self.backend)
        bodies[calls.WORK] = lambda _requests, context: work.serve(caller(), context)
        bodies[calls.SUBMIT_STREAM] = lambda _, context: self.submit_streams.serve(
            authenticator, context
        )
        shard = self.backend.shards.own.name if self.backend.shards else ""
        services = (("Tasks", tasks_pb2), ("Workers", workers_pb2), ("Admin", admin_pb2))
        return [
            service_handler(module.DESCRIPTOR, name, bodies, authenticator, shard, pacing)
            for name, module in services
        ]


def build_api(
    limits: LimitsConfig,
    pools: Sequence[str],
    leader: Callable[[], Driver],
    sharding: tuple[Router, Peers] | None = None,
    servers: Servers | None = None,
    tracing: Tracing | None = None,
    *,
    alert_pool: str | None = None,
) -> Api:
    """The API of one server.

    Args:
        limits: Bounds on what callers may ask for.
        pools: Names of the pools of all shards.
        leader: The current driver; raises `Refused` when this process does not lead.
        sharding: Where calls go, and the other shards' servers; None without shards.
        servers: The replicas; None in an embedded scheduler.
        tracing: Records what happens to traced tasks; None = tracing is off.
        alert_pool: The pool that receives alerts, if there are no shards.
    """
    engine, reader = EngineClient(limits, leader, tracing), SpecReader(limits, pools, alert_pool)
    rows = RowAdmission(engine, reader, pools, sharding[0].topology if sharding else None)
    outboxes = Outboxes(rows)
    tasks, operators = TaskCalls(engine, reader, outboxes), OperatorCalls(engine, reader)
    feeds, shards = Feeds(), None
    if sharding is not None:
        get_task = Method(calls.GET.name, tasks.get)
        get_schedule = Method(calls.GET_RECURRING.name, operators.get_schedule)
        shards = ShardClient(*sharding, engine, reader, get_task, get_schedule)
    lookup = KeyLookup(outboxes, engine, reader)
    figures = FigureCalls(engine)
    inner = Backend(
        reader=reader,
        admission=Admission(engine, reader, lookup.await_parents),
        tasks=tasks,
        feeds=FeedCalls(engine, reader, feeds),
        operators=operators,
        insight=InsightCalls(engine, servers, figures),
        figures=figures,
        outboxes=OutboxCalls(outboxes, engine, reader, shards.topology if shards else None),
        scrubbing=ScrubCalls(engine, feeds),
        kinds=KindCalls(engine, DeclarationReader(reader, partial(_is_foreign, shards))),
        shards=shards,
    )
    backend = _rechecking(_redacting(OutboxTaskCalls(inner, lookup, engine).backend()))
    return Api(engine, reader, backend, outboxes, feeds, SubmitStreams(engine, backend), rows)


def _is_foreign(shards: ShardClient | None, resource: str) -> bool:
    return shards is not None and shards.topology.of_resource(resource) not in (None, shards.own)


def _redacting(backend: Backend) -> Backend:
    """The backend with `hide_contents` applied to every call that a viewer may make."""
    functions = dict(backend.functions)
    for rpc in calls.BY_NAME.values():
        if rpc.operation in PERMISSIONS[Role.VIEWER]:
            if isinstance(rpc, Call):
                functions[rpc] = redacting_call(backend[rpc])
            elif isinstance(rpc, Stream):
                functions[rpc] = redacting_stream(backend[rpc])
    return replace(backend, functions=functions)


def _rechecking(backend: Backend) -> Backend:
    """The backend in which no read of tasks outlives its credential, however long it waits.

    Changes are exempt, since their callers must learn the outcome. A submit's wait is a read.
    """
    functions = dict(backend.functions)
    for rpc in calls.BY_NAME.values():
        if isinstance(rpc, Call) and rpc.operation in (*INSPECTION, Operation.GET_OUTPUT):
            functions[rpc] = partial(_rechecked, backend[rpc])
    return replace(backend, functions=functions)


async def _rechecked(call: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
    response, context = await call(request), call_context()
    if context.authenticator is not None:
        context.authenticator.recheck(context.who)
    return response
