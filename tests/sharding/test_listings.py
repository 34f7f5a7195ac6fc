"""Listings merge the pages of all shards."""

from __future__ import annotations

import grpc
import pytest

from cronoq_server._proto import admin_pb2, tasks_pb2
from cronoq_server.api.grpc import servicer
from tests.api.conftest import reason_of
from tests.api.test_listings import put
from tests.sharding.conftest import POOLS, Cluster


@pytest.mark.parametrize("limit", [1, 3])
async def test_pages_hold_every_schedule_once_in_order(cluster: Cluster, limit: int) -> None:
    """Whichever shard has the next name."""
    edge, names = cluster.edges["gpu"], [f"s{n}" for n in range(10)]
    for number, name in enumerate(names):
        await put(edge, name, POOLS[number // 2 % len(POOLS)])
    found, after = [], ""
    while after or not found:
        page = await edge.admin.ListRecurringPage(admin_pb2.PageRequest(limit=limit, after=after))
        assert 0 < len(page.schedules) <= limit
        found += (one.name for one in page.schedules)
        after = page.next_after
    assert found == names


async def test_a_search_names_a_shard_that_does_not_search_tenants(cluster, monkeypatch) -> None:
    """Its other matches are still listed, and a bulk call changes none of its tasks."""
    edge = cluster.edges["cpu"]
    search = tasks_pb2.ListTasksRequest(text="acme")
    assert not (await edge.tasks.ListTasks(search)).unavailable_shards
    await cluster.stop("gpu")
    monkeypatch.setattr(servicer, "VERSION_SUFFIXES", ("",))  # as in version 0.5.1
    await cluster.start("gpu")
    await cluster.agree()
    task_id = await edge.submit(pool="llm", kind="acme-report")
    page = await edge.tasks.ListTasks(search)
    assert ([task.id for task in page.tasks], page.unavailable_shards) == ([task_id], ["gpu"])
    assert not (await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())).unavailable_shards
    cancel = tasks_pb2.BulkRequest(
        action=tasks_pb2.BULK_ACTION_CANCEL, filter={"text": "acme", "pools": ["llm"]}
    )
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await edge.tasks.Bulk(cancel)
    assert reason_of(caught.value)[1] == {"field": "filter.text", "protocol": "8", "shard": "gpu"}


async def test_a_redrive_names_a_shard_that_cannot_warn(cluster, monkeypatch) -> None:
    """Otherwise its answer looks as if there were nothing to warn of."""
    edge = cluster.edges["cpu"]
    await cluster.stop("gpu")
    monkeypatch.setattr(servicer, "VERSION_SUFFIXES", ("",))  # as in version 0.5.1
    await cluster.start("gpu")
    await cluster.agree()
    for pool, warnings in ("default", 0), ("llm", 1):
        task = {"id": await edge.submit(pool=pool)}
        await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=task))
        for dry_run in True, False:
            request = tasks_pb2.RedriveRequest(task=task, dry_run=dry_run)
            done = await cluster.edges["web"].tasks.Redrive(request)
            assert (done.redriven, len(done.warnings)) == (True, warnings)
