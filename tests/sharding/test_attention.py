"""What needs attention over all shards, and the alerts of one."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from cronoq import Attempt, Client, Permanent, Worker
from cronoq.errors import InvalidFieldError
from cronoq_server._proto import attention_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.attention.alerter import Alerter
from cronoq_server.config import AlertsConfig
from cronoq_server.runtime.clock import cancel_and_wait
from tests.api.test_alerts import payloads
from tests.sharding.conftest import Cluster


async def test_a_listing_spans_shards_and_alerts_keep_to_their_own(cluster: Cluster) -> None:
    """A shard that is down is a condition in both."""
    edge, server = cluster.edges["cpu"], cluster.servers["cpu"]
    for pool in ("default", "llm"):
        await edge.submit(pool=pool)
    await cluster.stop("web")
    await cluster.agree("web")
    found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
    assert [item.title for item in found.items] == [
        "Shard web is unavailable",
        "Pool default has no workers",
        "Pool llm has no workers",
    ]

    config = cluster.config("cpu")
    shards = tuple(replace(one, alert_pool=max(one.pools)) for one in config.shards)
    config = replace(config, shards=shards, alerts=AlertsConfig(after_s=0))
    survey, now = calls.survey(server.api.backend), server.leader().clock.now()
    figures = server.api.backend.figures.recorder
    assert figures is not None
    await Alerter(survey, lambda: config, lambda: {"gpu": True, "web": False}, now, figures).check()
    assert [one["text"].partition(".")[0] for one in await payloads(edge, "mail")] == [
        "[shard cpu] Critical: Pool default has no workers",
        "[shard cpu] Critical: Shard web is unavailable",
    ]


async def test_a_shard_that_is_down_concerns_only_its_own_pools(cluster: Cluster) -> None:
    """A mistyped pool must not look healthy meanwhile."""
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    for name in ("cpu", "web"):
        for pool, missing in (("default", []), ("llm", ["gpu"])):
            request = attention_pb2.GetAttentionRequest(pool=pool)
            found = await cluster.edges[name].admin.GetAttention(request)
            assert [item.name for item in found.items] == found.unavailable_shards == missing
    async with Client(str(cluster.servers["cpu"].address)) as client:
        with pytest.raises(InvalidFieldError):
            await client.attention(pool="unknown")


async def test_a_forgotten_subtask_needs_no_attention_through_any_shard(cluster: Cluster) -> None:
    """A plain listing still has it."""
    address, is_broken = str(cluster.servers["cpu"].address), True
    worker = Worker(endpoint=address)

    @worker.handler("tree")
    async def tree(depth: int, task: Attempt) -> None:
        if depth:
            await task.subtask("tree", depth - 1, name="below")
        elif is_broken:
            raise Permanent("broken")

    running = asyncio.create_task(worker.run())
    try:
        async with Client(address) as client:
            for _ in range(2):
                root = await client.submit("tree", 1)
                await client.wait(root.id)
            is_broken = False
            await client.redrive(root.id, from_start=True)
            await client.wait(root.id)
    finally:
        await cancel_and_wait(running)
    for edge in cluster.edges.values():
        found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
        assert sum(one.count for one in found.items if one.condition == "tasks_failed") == 2
        assert len((await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())).tasks) == 5
