"""No listing outgrows a message: each is paged, or capped with a count of what is left out."""

from __future__ import annotations

import grpc
import pytest

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api.messages import listings
from tests.api.conftest import Edge, reason_of
from tests.api.web import browsing, refused

EMPTY = task_pb2.Empty()
SMALL = "[limits]\nmax_message_bytes = 262144\n"
CALLS = "[[resources]]\nname = 'calls'\npermits = 1\nper_value = true\n"
POOLS = "[[pools]]\nname = 'default'\n[[pools]]\nname = 'other'\n"


async def use_values(edge: Edge, values: list[str]) -> None:
    """Submits a task for each value."""
    for first in range(0, len(values), 500):
        tasks = [{"resources": {f"calls:{one}": 1}} for one in values[first : first + 500]]
        await edge.tasks.SubmitBatch(tasks_pb2.SubmitBatchRequest(tasks=tasks))


async def put(edge: Edge, name: str, pool: str = "default") -> None:
    """Adds a schedule."""
    request = admin_pb2.RecurringRequest(name=name, cron="@yearly", template={"pool": pool})
    await edge.admin.AddRecurring(request)


async def test_only_the_busiest_values_are_listed(serve):
    """The configured resource still counts them all."""
    edge = await serve(f"[limits]\nmax_list = 3\n{CALLS}")
    await use_values(edge, [*"abcdefgh", "h"])
    for response in (await edge.admin.ListResources(EMPTY), await edge.admin.Snapshot(EMPTY)):
        whole, busiest, *others = response.resources
        assert (whole.name, whole.values, whole.waiting) == ("calls", 8, 9)
        assert (busiest.name, len(others), response.values_omitted) == ("calls:h", 2, 5)
    async with browsing(edge) as web:
        assert (await web.get("/v1/resources")).json()["values_omitted"] == 5


@pytest.mark.parametrize("size", ["permits = 1", "kind = 'token_bucket'\nrate = 1\nburst = 1"])
async def test_values_of_ended_tasks_are_not_in_use(serve, size):
    """They are neither listed nor counted, although their demands are kept for reuse."""
    edge = await serve(CALLS.replace("permits = 1", size))
    await use_values(edge, ["ended", "live"])
    async with browsing(edge) as web:
        await web.post("/v1/bulk", json={"action": "cancel", "filter": {"resource": "calls:ended"}})
    response = await edge.admin.ListResources(EMPTY)
    assert {one.name: one.values for one in response.resources} == {"calls": 1, "calls:live": 0}


async def test_long_values_are_cut_to_the_message_size(serve):
    """Also in the load."""
    edge = await serve(f"{SMALL}max_list = 10000\n{CALLS}")
    await use_values(edge, [f"{n:0245}" for n in range(1500)])
    for response in (await edge.admin.ListResources(EMPTY), await edge.admin.Snapshot(EMPTY)):
        assert 0 < response.values_omitted == 1501 - len(response.resources)
    load = await edge.admin.GetLoad(admin_pb2.GetLoadRequest(limit=1000))
    assert 1 < len(load.resources) < 1001


async def test_schedules_are_paged_and_filtered(serve):
    """A cursor outlives the schedule that it names."""
    edge = await serve(POOLS)
    for name in ("d", "b", "Ab", "c"):
        await put(edge, name, "other" if name == "c" else "default")
    async with browsing(edge) as web:

        async def page(**query):
            found = (await web.get("/v1/schedules", params=query)).json()
            return [one["name"] for one in found["schedules"]], found.get("next_after")

        names, after = await page(limit=2)
        assert names == ["Ab", "b"]
        await web.delete("/v1/schedules/b")
        assert await page(limit=2, after=after) == (["c", "d"], None)
        assert await page(pool="other") == (["c"], None)
        assert await page(text="aB") == (["Ab"], None)
        assert refused(await web.get("/v1/schedules?after=b")) == (400, "invalid_field", "after")


async def test_workers_beyond_one_message_follow_on_pages(serve):
    """The call without a request returns what fits, and a cursor."""
    edge = await serve(SMALL)
    kinds = [f"{n:0250}" for n in range(400)]
    workers = [await edge.worker(worker_name=f"w{n}", kinds=kinds) for n in range(5)]
    page = await edge.admin.ListWorkers(EMPTY)
    names = [[one.name for one in page.workers]]
    while page.next_after:
        page = await edge.admin.ListWorkersPage(admin_pb2.PageRequest(after=page.next_after))
        names.append([one.name for one in page.workers])
    assert names == [["w0", "w1"], ["w2", "w3"], ["w4"]]
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await edge.admin.ListWorkersPage(admin_pb2.PageRequest(after="name/default"))
    assert reason_of(caught.value)[0] == "INVALID_FIELD"
    for worker in workers:
        await worker.close()


async def test_only_the_largest_worker_groups_are_listed(edge, monkeypatch):
    """A label per host makes a group per worker."""
    monkeypatch.setattr("cronoq_server.api.messages.admin.GROUPS_MAX", 2)
    workers = [await edge.worker(slots=n, labels={"host": str(n)}) for n in (1, 3, 2)]
    (pool,) = (await edge.admin.ListPools(EMPTY)).pools
    assert ([group.capacity for group in pool.groups], pool.groups_omitted) == ([3, 2], 1)
    assert pool.capacity == 6
    for worker in workers:
        await worker.close()


def test_history_of_many_pools_is_thinned():
    """Every pool keeps its newest point."""
    points = [{"at_unix_ns": n, "started": 1.0} for n in range(120)]
    response = admin_pb2.GetHistoryResponse(pools=[{"points": points}] * 400)
    listings.thin_history(response, 262_144)
    assert response.ByteSize() < 262_144
    assert {(len(one.points), one.points[-1].at_unix_ns) for one in response.pools} == {(30, 119)}


def test_the_pools_of_a_memory_shortage_are_capped_too() -> None:
    """Otherwise the other lists would be halved for ever."""
    response = admin_pb2.GetLoadResponse()
    response.memory_shortages.add(pools=[f"{number:064}" for number in range(4000)])
    listings.cap_load(response, 262144)
    assert 0 < response.ByteSize() < 262144
