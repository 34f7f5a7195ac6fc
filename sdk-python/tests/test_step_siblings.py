"""The running steps that a record names (WP-81)."""

import asyncio

import pytest
from scripted_server import make_lease

from cronoq import Attempt, Worker


@pytest.mark.parametrize("label", [int, lambda: asyncio.sleep(0)], ids=["at once", "awaits"])
async def test_a_record_names_the_steps_that_began_before_it_left(server, label):
    """Up to 8 KiB of them, and none that began after its receipt."""
    worker = Worker(endpoint=server.endpoint, drain_timeout=0)
    names = [f"{index:0255}" for index in range(40)]

    @worker.handler("echo")
    async def handler(task: Attempt):
        await task.step("order", int)
        others = (task.step(name, asyncio.sleep, 0) for name in names)
        await asyncio.gather(task.step("label", label), *others)
        await task.step("ship", int)

    async with worker:
        stream = await server.stream()
        await stream.accept(protocol_version=6)
        await stream.lease(make_lease(1))
        named = {one.record.name: list(one.record.siblings) for one in await stream.reports(44)}
        stream.end()
    assert (named["order"], named["label"], named["ship"]) == ([], names[:32], [])
    assert {name for siblings in named.values() for name in siblings} == set(names)
