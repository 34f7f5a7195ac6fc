"""The servers of a run of the database campaign: replicas of one store, or two shards."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from tests.e2e.features.webhook import WEBHOOK_POOL
from tests.e2e.replicas import Group, ReplicaProcess, replicas
from tests.relay import Relay

POOLS = ("database", "second")
"""The pool of each shard; without shards, only the first is used."""

SHARD = '[[shards]]\nname = "s{n}"\nnumber = {n}\npools = {pools}\nendpoint = "http://{at}"\n'


class Servers(NamedTuple):
    """`address` leads to all servers; there is a group and a pool for each shard."""

    address: str
    groups: Sequence[Group]

    @property
    def pools(self) -> Sequence[str]:
        """The pools for the load."""
        return POOLS[: len(self.groups)]

    @property
    def processes(self) -> list[ReplicaProcess]:
        """All servers."""
        return [server for group in self.groups for server in group.servers]


@asynccontextmanager
async def running_servers(
    directory: Path, stores: Sequence[str], count: int, further: str
) -> AsyncIterator[Servers]:
    """Starts `count` servers for each of these `[store]` tables, which are shards if several."""
    further = "".join(f'[[pools]]\nname = "{pool}"\n' for pool in POOLS) + further
    if len(stores) == 1:
        async with replicas(directory, stores[0], count, further) as (balancer, group):
            yield Servers(balancer.address, [group])
        return
    async with AsyncExitStack() as stack:
        groups = [Group([]) for _ in stores]
        ports: list[list[int]] = [[] for _ in stores]
        for index, own in enumerate(ports):
            gateway = await stack.enter_async_context(Relay(own))
            pools = [POOLS[index], *([] if index else ["default", WEBHOOK_POOL])]
            further += SHARD.format(n=index + 1, pools=pools, at=gateway.address)

        async def start(index: int) -> None:
            for number in range(count):
                server = ReplicaProcess(directory, f"s{index + 1}-{number}", stores[index], further)
                server.wrapper = ("env", f"CRONOQ_SERVER__SHARD=s{index + 1}")
                stack.push_async_callback(server.kill)
                await server.start()
                groups[index].servers.append(server)
                ports[index].append(server.port)

        async with asyncio.TaskGroup() as starting:
            for index in range(len(stores)):
                starting.create_task(start(index))
        front = await stack.enter_async_context(Relay([port for own in ports for port in own]))
        yield Servers(front.address, groups)
