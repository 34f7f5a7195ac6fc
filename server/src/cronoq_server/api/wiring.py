"""Builds the API of one server, alone or among shards, and its gRPC handlers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import grpc

from cronoq_server._proto import admin_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.access.auth import Authenticator, require_pools
from cronoq_server.api.backend import Backend
from cronoq_server.api.call_context import caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.grpc.servicer import bodies_of, service_handler
from cronoq_server.api.grpc.submit_stream import SubmitStreams
from cronoq_server.api.grpc.worker_stream import WorkApi
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.outbox.wiring import with_outboxes
from cronoq_server.api.services.feeds import FeedCalls
from cronoq_server.api.services.insight import InsightCalls
from cronoq_server.api.services.operators import OperatorCalls
from cronoq_server.api.services.tasks import TaskCalls
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.routing import all_shards
from cronoq_server.config import LimitsConfig
from cronoq_server.feeds.service import Feeds
from cronoq_server.outbox.registry import Outboxes
from cronoq_server.runtime.driver import Driver
from cronoq_server.sharding import Router
from cronoq_server.sharding.peers import Peers


class Api(NamedTuple):
    """What transports, and code within the process, call.

    Attributes:
        engine: Asks this server's own engine, in values.
        reader: Validates requests.
        backend: The calls in messages, over all shards.
        outboxes: The outboxes, for the server to configure and run.
        feeds: Logs and live output of this server's own shard.
        insight: History and replicas, for the server to keep current.
        submit_streams: For the server to end with its leadership.
        shard: The name of this server's shard; empty without shards.
    """

    engine: EngineClient
    reader: SpecReader
    backend: Backend
    outboxes: Outboxes
    insight: InsightCalls
    feeds: Feeds
    submit_streams: SubmitStreams
    shard: str = ""

    def replace_limits(self, limits: LimitsConfig) -> None:
        """Applies other limits from now on."""
        self.engine.replace_limits(limits)
        self.reader.replace_limits(limits)

    def grpc_handlers(self, authenticator: Authenticator) -> list[grpc.GenericRpcHandler]:
        """The handlers of all services of the contract."""
        work = WorkApi(self.engine, self.reader, self.backend.check_worker, self.feeds)
        bodies = bodies_of(self.backend)
        bodies["Work"] = lambda _requests, context: work.serve(caller(), context)
        bodies["SubmitStream"] = lambda _, context: self.submit_streams.serve(
            authenticator, context
        )
        services = (("Tasks", tasks_pb2), ("Workers", workers_pb2), ("Admin", admin_pb2))
        return [
            service_handler(module.DESCRIPTOR, name, bodies, authenticator, self.shard)
            for name, module in services
        ]


def build_api(
    limits: LimitsConfig,
    pools: Sequence[str],
    leader: Callable[[], Driver],
    sharding: tuple[Router, Peers] | None = None,
) -> Api:
    """The API of one server.

    Args:
        limits: Bounds on what callers may ask for.
        pools: Names of the pools of all shards.
        leader: The current driver; raises `Refused` when this process does not lead.
        sharding: Where calls go, and the other shards' servers; None without shards.
    """
    engine, reader = EngineClient(limits, leader), SpecReader(limits, pools)
    feeds = Feeds(engine.limiter.idle)
    insight = InsightCalls(engine)
    backend, shards = local_backend(engine, reader, insight, feeds), None
    if sharding is not None:
        shards = ShardClient(backend, *sharding, engine, reader)
        backend = all_shards(shards)
    backend, outboxes = with_outboxes(backend, engine, reader, pools, shards)
    streams = SubmitStreams(engine, backend.calls["SubmitMany"])
    shard = shards.own.name if shards else ""
    return Api(engine, reader, backend, outboxes, insight, feeds, streams, shard)


def local_backend(
    engine: EngineClient, reader: SpecReader, insight: InsightCalls, feeds: Feeds
) -> Backend:
    """The calls as this server's own shard answers them."""
    tasks, operators = TaskCalls(engine, reader), OperatorCalls(engine, reader)
    return Backend(
        calls=tasks.calls()
        | operators.calls()
        | insight.calls(tasks.list_tasks)
        | FeedCalls(engine, reader, feeds).calls(),
        streams=tasks.streams(),
        check_worker=lambda pool: require_pools(caller(), pool),
        idle=feeds.idle,
    )
