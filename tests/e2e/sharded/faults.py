"""Shard faults and recovery."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tests.e2e.sharded.cluster import Cluster
from tests.e2e.sharded.record import Record
from tests.e2e.sharded.views import Views


@dataclass(frozen=True, slots=True)
class FaultContext:
    """What a fault can act on, and its durations in seconds.

    A shard has no replicas for `outage_s`. Links stay slow (by `delay_s`) or cut for `hold_s` after
    all servers have noticed.
    """

    cluster: Cluster
    record: Record
    views: Views
    outage_s: float = 20.0
    hold_s: float = 8.0
    delay_s: float = 2.0


Fault = Callable[[FaultContext, str], Awaitable[None]]


async def kill_leader(context: FaultContext, shard: str) -> None:
    """SIGKILL of a shard's leader, which is started again once another one leads."""
    group = context.cluster.groups[shard]
    with context.record.disruption(
        "leader killed", lambda entry, subject: shard in (entry, subject)
    ):
        leader = await group.leader()
        await leader.end(signal.SIGKILL)
        await group.another(leader)
        await leader.start()
        await context.views.agree()


async def lose_replicas(context: FaultContext, shard: str) -> None:
    """SIGKILL of all replicas of a shard, which are started again after a while."""
    group = context.cluster.groups[shard]
    excuses = lambda entry, subject: shard in (entry, subject)  # noqa: E731
    with context.record.disruption("all replicas lost", excuses) as disruption:
        for server in group.servers:
            await server.kill()
        await context.views.agree(disruption)
        disruption.noticed = time.monotonic()
        await asyncio.sleep(max(0.0, disruption.began + context.outage_s - time.monotonic()))
        disruption.undone = time.monotonic()
        for server in group.servers:
            await server.start()
        await context.views.agree()


async def slow_down(context: FaultContext, shard: str) -> None:
    """Delays what other shards' servers send to this one."""
    gateway = context.cluster.gateways[shard]
    excuses = lambda entry, subject: subject == shard != entry  # noqa: E731
    with context.record.disruption("slow", excuses) as disruption:
        disruption.is_leaky = True
        gateway.requests.delay = context.delay_s
        await context.views.agree(disruption)
        disruption.noticed = time.monotonic()
        await asyncio.sleep(context.hold_s)
        disruption.undone = time.monotonic()
        gateway.requests.delay = 0.0
        await context.views.agree()


async def partition(context: FaultContext, _: str) -> None:
    """Partitions the shards from each other, but not from clients and workers."""
    gateways = context.cluster.gateways.values()
    with context.record.disruption("parted", lambda entry, subject: entry != subject) as disruption:
        for gateway in gateways:
            gateway.requests.pause()
        await context.views.agree(disruption)
        disruption.noticed = time.monotonic()
        await asyncio.sleep(context.hold_s)
        disruption.undone = time.monotonic()
        for gateway in gateways:
            gateway.requests.resume()
        await context.views.agree()


FAULTS: tuple[Fault, ...] = (kill_leader, lose_replicas, slow_down, partition)
