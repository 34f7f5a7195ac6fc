"""Reads cover every shard, and name the ones that they could not ask."""

from __future__ import annotations

import asyncio
import contextlib
import time
from contextlib import ExitStack, suppress
from typing import Any

import grpc
import pytest

from cronoq.cli.app import run
from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api import wait_streams
from cronoq_server.api.access.auth import ANONYMOUS
from cronoq_server.api.access.handover import Handover
from cronoq_server.api.shards import wait_route
from cronoq_server.api.shards.merging import MergedWatch
from cronoq_server.config import LimitsConfig
from cronoq_server.engine.ids import shard_of
from cronoq_server.runtime import watch_stream, watchers
from cronoq_server.runtime.cursors import decode_since
from cronoq_server.runtime.refusals import Refused
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing.faults import FaultyStore
from tests.sharding.conftest import POOLS, SHARDS, Cluster, by_id, by_key, get
from tests.sharding.test_forwarding import finish_one, refused

EMPTY = task_pb2.Empty()


async def pages(edge: Any, limit: int, **fields: Any) -> list[list[int]]:
    """All pages of a listing, as ids."""
    found, after = [], 0
    while True:
        request = tasks_pb2.ListTasksRequest(limit=limit, after=after, **fields)
        page = await edge.tasks.ListTasks(request)
        assert not page.unavailable_shards
        found.append([info.id for info in page.tasks])
        after = page.next_after
        if not after:
            return found


@pytest.mark.parametrize("server", SHARDS)
@pytest.mark.parametrize("limit", [1, 3, 7, 100])
async def test_a_listing_goes_through_the_shards_in_the_order_of_ids(
    cluster: Cluster, server: str, limit: int
) -> None:
    """Every task once, forwards and backwards, in pages of any size."""
    ids = sorted([await cluster.edges["web"].submit(pool=pool) for pool in POOLS * 3])
    edge = cluster.edges[server]
    assert [i for page in await pages(edge, limit) for i in page] == ids
    assert [i for page in await pages(edge, limit, newest_first=True) for i in page] == ids[::-1]
    some = await pages(edge, limit, pools=["llm", "site"])
    assert [i for page in some for i in page] == [i for i in ids if shard_of(i) != 1]


async def test_bulk_works_shard_by_shard(cluster: Cluster) -> None:
    """The cursor leads through all of them; a dry run changes nothing."""
    for pool in POOLS:
        await cluster.edges["cpu"].submit(pool=pool, kind="old")
    edge = cluster.edges["gpu"]
    for dry_run, expected in ((True, 0), (False, len(POOLS))):
        matched = changed = after = 0
        while True:
            done = await edge.tasks.Bulk(
                tasks_pb2.BulkRequest(
                    filter=tasks_pb2.TaskFilter(kinds=["old"]),
                    action=tasks_pb2.BulkAction.BULK_ACTION_CANCEL,
                    after=after,
                    dry_run=dry_run,
                )
            )
            matched, changed = matched + done.matched, changed + done.changed
            after = done.next_after
            if not after:
                break
        assert matched == len(POOLS)
        assert changed == expected


async def test_snapshots_add_up(cluster: Cluster) -> None:
    """Pools of all shards, totals over all shards, workers of all shards."""
    for pool in POOLS:
        await cluster.edges["cpu"].submit(pool=pool)
    await finish_one(cluster, "llm", b"")
    worker = await cluster.edges["web"].worker(pool="site", worker_name="w")
    for edge in cluster.edges.values():
        view = await edge.admin.Snapshot(EMPTY)
        assert [pool.name for pool in view.pools] == POOLS
        assert (view.totals.submitted, view.totals.succeeded) == (len(POOLS), 1)
        assert (view.workers_connected, view.running) == (1, 1)
        workers = await edge.admin.ListWorkers(EMPTY)
        assert [(one.name, one.pool) for one in workers.workers] == [("w", "site")]
    await worker.close()


async def test_one_watch_covers_all_shards_and_resumes(cluster: Cluster) -> None:
    """Ends come from everywhere, and what happened in between is told after a reconnect."""
    edge = cluster.edges["cpu"]
    first = {await edge.submit(pool=pool) for pool in ("default", "llm")}
    watch = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True))
    reported: dict[int, int] = {}
    message = await watch.read()  # the bookmark that says that all shards are watched
    cursor = message.cursor
    for pool in ("default", "llm"):
        await finish_one(cluster, pool, b"")
    while set(reported) < first:
        message = await watch.read()
        cursor = message.cursor or cursor
        reported |= {event.id: event.status for event in message.events}
    watch.cancel()
    second = {await edge.submit(pool=pool) for pool in ("site", "llm")}
    for pool in ("site", "llm"):
        await finish_one(cluster, pool, b"")
    again = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True, after_cursor=cursor))
    seen: set[int] = set()
    while not second <= seen:
        seen |= {event.id for event in (await again.read()).events}
    again.cancel()
    assert seen <= second | first


async def test_a_watch_of_a_pool_may_name_tasks_of_other_shards(cluster: Cluster) -> None:
    """Their events do not match, whichever server is asked."""
    pools = "default", "llm"
    ids = [await cluster.edges["cpu"].submit(pool=pool, key=pool) for pool in pools]
    for pool in pools:
        await finish_one(cluster, pool, b"")
    for edge in cluster.edges.values():
        for names in {"ids": ids}, {"keys": pools}:
            watch = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(pools=["default"], **names))
            assert [event.id for event in (await watch.read()).events] == ids[:1]
            watch.cancel()
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    for name in "cpu", "web":
        request = tasks_pb2.WatchRequest(pools=["default"], ids=ids)
        watch = cluster.edges[name].tasks.WatchBatches(request)
        assert [event.id for event in (await watch.read()).events] == ids[:1]
        watch.cancel()


async def test_a_retried_watch_gets_the_ends_of_its_age(cluster: Cluster) -> None:
    """From all shards, from the server's own, and from another one."""
    edge = cluster.edges["cpu"]
    missed = {pool: await edge.submit(pool=pool) for pool in ("default", "llm")}
    for pool in missed:
        await finish_one(cluster, pool, b"")
    for pools in [], ["default"], ["llm"]:
        request = tasks_pb2.WatchRequest(pools=pools, bookmarks=True, age_ms=2**64 - 1)
        watch = edge.tasks.WatchBatches(request)
        seen: set[int] = set()
        while seen != {missed[pool] for pool in pools or missed}:
            seen |= {event.id for event in (await watch.read()).events}
        watch.cancel()


async def test_each_shard_allows_for_a_slow_connect(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The age alone does not reach the ends."""
    monkeypatch.setattr(watchers, "CONNECTING_MAX", 3600 * 10**9)
    edge = cluster.edges["cpu"]
    for pool in "default", "llm":
        request = tasks_pb2.WatchRequest(bookmarks=True, age_ms=1, first_try_unix_ns=1)
        request.pools.extend([pool, "site"])
        missed = await edge.submit(pool=pool)
        await finish_one(cluster, pool, b"")
        watch = edge.tasks.WatchBatches(request)
        await watch.read()
        await edge.submit(pool=pool)
        await finish_one(cluster, pool, b"")
        while not (events := (await watch.read()).events):
            pass
        watch.cancel()
        assert events[0].id == missed


async def test_a_watch_of_one_shards_pool_resumes_on_any_server(cluster: Cluster) -> None:
    """A balancer may send the reconnect to the pool's owner or to another shard."""
    for first, second, metadata in (
        ("gpu", "cpu", ()),
        ("cpu", "gpu", ()),
        ("gpu", "gpu", ()),
        ("gpu", "gpu", (("cronoq-forwarded", "1"),)),  # a bare cursor, as older servers gave
    ):
        request = tasks_pb2.WatchRequest(pools=["llm"], bookmarks=True)
        watch = cluster.edges[first].tasks.WatchBatches(request, metadata=metadata)
        request.after_cursor = (await watch.read()).cursor
        watch.cancel()
        meanwhile = await cluster.edges[first].submit(pool="llm")
        await finish_one(cluster, "llm", b"")
        again = cluster.edges[second].tasks.WatchBatches(request)
        while meanwhile not in {event.id for event in (await again.read()).events}:
            pass
        again.cancel()


async def test_a_watch_ends_with_any_of_its_streams(cluster: Cluster) -> None:
    """A part is never taken for the whole."""
    watch = cluster.edges["cpu"].tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True))
    await watch.read()
    await cluster.stop("gpu")

    async def hear_on() -> None:
        while await watch.read() is not grpc.aio.EOF:
            pass

    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await hear_on()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_the_deadline_of_a_watch_is_not_blamed_on_a_shard(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only calls that have an answer leave time for its way back."""
    monkeypatch.setattr("cronoq_server.api.shards.remote.WAY_BACK_S", 10)
    watch = cluster.edges["cpu"].tasks.WatchBatches(tasks_pb2.WatchRequest(), timeout=0.3)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await watch.read()
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_a_silent_shard_is_watched_again(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without periodic bookmarks, only a new stream brings another."""
    monkeypatch.setattr(watch_stream, "BOOKMARK_EVERY", 10**13)
    monkeypatch.setattr("cronoq_server.api.shards.streams.SILENCE_TIMEOUT_S", 0.01)
    edge = cluster.edges["cpu"]
    watch = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True), timeout=10)
    for _ in range(len(SHARDS) + 2):
        assert (await watch.read()).cursor
    watch.cancel()


async def test_a_missing_shard_replays_from_the_first_try_of_a_watch(cluster: Cluster) -> None:
    """Its tasks may have ended long before the retry connected."""
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    request = tasks_pb2.WatchRequest(bookmarks=True, age_ms=3_600_000)
    retry = cluster.edges["cpu"].tasks.WatchBatches(request)
    resumed = MergedWatch((await retry.read()).cursor, 4096, bookmarks=True)
    retry.cancel()
    number, _ = SHARDS["gpu"]
    assert 0 < decode_since(resumed.start(number)) < time.time_ns() - request.age_ms * 10**6


async def test_a_watch_that_began_without_a_shard_ends_when_it_is_back(cluster: Cluster) -> None:
    """So that whoever watches hears of all shards again, from the cursor that it has."""
    edge = cluster.edges["cpu"]
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    stream = edge.tasks.WatchBatches(tasks_pb2.WatchRequest(bookmarks=True))
    begun = await stream.read()
    metadata = dict(await stream.initial_metadata())
    assert metadata["cronoq-unavailable-shards"] == "gpu"
    await cluster.start("gpu")
    await cluster.agree()
    code, reason, _ = await refused(_to_its_end(stream))
    assert (code, reason) == (grpc.StatusCode.UNAVAILABLE, "SHARD_UNAVAILABLE")
    meanwhile = await edge.submit(pool="llm")
    await finish_one(cluster, "llm", b"")
    again = edge.tasks.WatchBatches(
        tasks_pb2.WatchRequest(after_cursor=begun.cursor, bookmarks=True)
    )
    await again.read()
    await edge.submit(pool="llm")
    await finish_one(cluster, "llm", b"")
    while not (events := (await again.read()).events):
        pass
    assert events[0].id == meanwhile
    assert "cronoq-unavailable-shards" not in dict(await again.initial_metadata())
    again.cancel()


@pytest.mark.parametrize("number", [1, 2, 77])
@pytest.mark.parametrize("bookmarks", [False, True])
async def test_a_watch_of_a_task_that_nobody_has_is_refused(
    cluster: Cluster, number: int, bookmarks: bool
) -> None:
    """Whichever shard it would be in: the server's own, another one, one that there is not."""
    request = tasks_pb2.WatchRequest(ids=[number << 56 | 1 << 40 | 9999], bookmarks=bookmarks)
    stream = cluster.edges["cpu"].tasks.WatchBatches(request)
    code, reason, _ = await refused(_to_its_end(stream))
    assert (code, reason) == (grpc.StatusCode.NOT_FOUND, "TASK_UNKNOWN")


async def _to_its_end(stream: Any) -> None:
    while await stream.read() is not grpc.aio.EOF:
        pass


async def test_one_wait_for_tasks_of_all_shards(cluster: Cluster) -> None:
    """By id and by key, as they end; what does not exist is said at once."""
    edge = cluster.edges["web"]
    ids = {pool: await edge.submit(pool=pool, key=f"key-{pool}") for pool in POOLS}
    request = tasks_pb2.WaitManyRequest(
        ids=[ids["default"], ids["llm"], 5], keys=["key-site", "key-mail", "nobody"]
    )
    waiting = edge.tasks.WaitMany(request)
    ends: dict[int, bytes] = {}
    errors = 0

    async def hear() -> None:
        nonlocal errors
        async for message in waiting:
            ends.update({result.id: result.output for result in message.results})
            errors += len(message.errors)

    hearing = asyncio.create_task(hear())
    for pool in POOLS:
        await finish_one(cluster, pool, pool.encode())
    await hearing
    assert ends == {ids[pool]: pool.encode() for pool in POOLS}
    assert errors == 2


async def test_reads_name_the_shard_that_does_not_answer(cluster: Cluster) -> None:
    """Exactly while it does not; calls for the others go on."""
    edge = cluster.edges["cpu"]
    kept = await edge.submit(pool="site", key="kept")
    await edge.submit(pool="llm", key="lost")
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    assert list((await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())).unavailable_shards) == [
        "gpu"
    ]
    for call in (edge.admin.Snapshot, edge.admin.ListWorkers, edge.admin.ListRecurring,
                 edge.admin.ListPools, edge.admin.ListResources):  # fmt: skip
        assert list((await call(EMPTY)).unavailable_shards) == ["gpu"]
    asking = edge.tasks.Get(get(by_key("kept")))
    assert (await asking).id == kept
    assert dict(await asking.trailing_metadata())["cronoq-unavailable-shards"] == "gpu"
    for pool in ("default", "site"):
        await edge.submit(pool=pool)
    _, scrape = await cluster.servers["cpu"].metrics.render()
    assert b'cronoq_shard_unavailable{peer="gpu"} 1.0' in scrape
    assert b'cronoq_shard_unavailable{peer="web"} 0.0' in scrape
    await cluster.start("gpu")
    await cluster.agree()
    page = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
    assert not page.unavailable_shards


async def test_changes_that_need_a_missing_shard_are_refused(cluster: Cluster) -> None:
    """By key it might be the missing one's task; by id and pool it is known whose it is."""
    edge = cluster.edges["cpu"]
    mine = await edge.submit(pool="default", key="mine")
    theirs = await edge.submit(pool="llm")
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    unavailable = (grpc.StatusCode.UNAVAILABLE, "SHARD_UNAVAILABLE")
    by_name = tasks_pb2.CancelRequest(task=by_key("mine"))
    assert (await refused(edge.tasks.Cancel(by_name)))[:2] == unavailable
    nobody = edge.tasks.Get(get(by_key("nobody")))
    assert (await refused(nobody))[:2] == unavailable
    assert (await refused(edge.tasks.Get(get(by_id(theirs)))))[:2] == unavailable
    pause = admin_pb2.PauseRecurringRequest(name="any", paused=True)
    assert (await refused(edge.admin.PauseRecurring(pause)))[:2] == unavailable
    submit = tasks_pb2.SubmitRequest(task=task_pb2.TaskSpec(pool="llm"))
    assert (await refused(edge.tasks.Submit(submit)))[:2] == unavailable
    by_number = tasks_pb2.CancelRequest(task=by_id(mine))
    assert (await edge.tasks.Cancel(by_number)).cancelled


async def test_a_bulk_command_fails_when_a_shard_is_left_out(cluster: Cluster, capsys) -> None:
    """It still does its work in the others; a listing only warns."""
    edge = cluster.edges["cpu"]
    await edge.submit(pool="site")
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    for line, code in (("list", 0), ("list --pool site", 0), ("cancel --status ready -y", 5)):
        words = ["--endpoint", str(edge.server.address), *line.split()]
        assert await asyncio.to_thread(run, words) == code
        out, errors = capsys.readouterr()
        assert (": gpu" in errors) == ("--pool" not in line)
    assert "1 of 1 cancelled" in out


async def test_any_shard_reads_the_journal_of_a_lease(cluster: Cluster) -> None:
    """A balancer may send a fetch to a shard that has handed out as many leases."""
    own, other = cluster.edges["gpu"], cluster.edges["web"]
    await own.submit(pool="llm")
    await other.submit(pool="site")
    workers = [await own.worker(pool="llm", protocol_version=5), await other.worker(pool="site")]
    (lease,), _ = [await worker.leases(1) for worker in workers]
    request = workers_pb2.GetJournalRequest(lease=lease.lease)
    step = {"record": {"lease": lease.lease, "name": "a"}}
    await workers[0].say(reports={"number": 1, "reports": [step]})
    await workers[0].receipt(1)
    for edge in own, other:
        (part,) = [part async for part in edge.workers.GetJournal(request)]
        assert [entry.name for entry in part.entries] == ["a"]
    request.lease += 1
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await other.workers.GetJournal(request).read()
    assert caught.value.code() is grpc.StatusCode.NOT_FOUND
    for worker in workers:
        await worker.close()


async def test_any_shard_reads_a_parents_output(cluster: Cluster) -> None:
    """A balancer of single calls sends the read elsewhere than the worker's stream."""
    own, other = cluster.edges["gpu"], cluster.edges["web"]
    parent = await own.submit(pool="llm")
    await finish_one(cluster, "llm", b"out")
    child = await own.submit(pool="llm", deps=[task_pb2.Dep(target=task_pb2.TaskRef(id=parent))])
    worker = await own.worker(pool="llm")
    (lease,) = await worker.leases(1)
    request = workers_pb2.GetOutputRequest(lease=lease.lease, task_id=parent)
    assert (await other.workers.GetOutput(request)).output == b"out"
    unknown, no_lease = grpc.StatusCode.NOT_FOUND, grpc.StatusCode.FAILED_PRECONDITION
    for request.task_id, code in ((0, unknown), (1, no_lease), (child, unknown)):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await other.workers.GetOutput(request)
        assert caught.value.code() is code
    await worker.close()


@pytest.mark.parametrize("asked", ["gpu", "web"])
async def test_a_busy_shard_is_unavailable_to_fetches(cluster: Cluster, asked: str) -> None:
    """Workers retry only that status; any other can cost the attempt."""
    own, stub = cluster.edges["gpu"], cluster.edges[asked].workers
    task_id = await own.submit(pool="llm")
    worker = await own.worker(pool="llm", protocol_version=5)
    (lease,) = await worker.leases(1)
    with ExitStack() as requests:
        with suppress(Refused):
            while True:
                requests.enter_context(own.server.api.engine.limiter.request())
        for call in (
            stub.GetJournal(workers_pb2.GetJournalRequest(lease=lease.lease)),
            stub.GetOutput(workers_pb2.GetOutputRequest(lease=lease.lease, task_id=task_id)),
        ):
            assert await call.code() is grpc.StatusCode.UNAVAILABLE
    await worker.close()


async def test_a_shard_without_memory_refuses_only_changes_of_its_own_tasks(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A page that matches nothing leads to the next shard, and a refusal names its shard."""
    tasks, gpu = cluster.edges["web"].tasks, cluster.edges["gpu"]
    await gpu.submit(pool="llm")
    await tasks.Cancel(tasks_pb2.CancelRequest(task={"id": await gpu.submit(pool="llm")}))
    monkeypatch.setattr("cronoq_server.engine.memory.limits.CEILING_PERCENT", 0)
    wanted = tasks_pb2.TaskFilter(pools=["default", "llm"])
    change = {"priority": task_pb2.PRIORITY_HIGH}
    for call, request in (
        (tasks.RedriveMany, tasks_pb2.RedriveManyRequest(filter=wanted)),
        (tasks.RescheduleMany, tasks_pb2.RescheduleManyRequest(filter=wanted, change=change)),
    ):
        request.after = (await call(request)).next_after
        with pytest.raises(grpc.aio.AioRpcError, match="shard 'gpu': the server's memory"):
            await call(request)


@pytest.mark.parametrize("pool", ["site", "llm"])
async def test_a_replaced_wait_ends_after_its_results(cluster: Cluster, pool: str) -> None:
    """Even in a shard where its successor has no task, or if it arrives after its successor."""
    edge = cluster.edges["web"]
    ended, deleted, live = [await edge.submit(pool=pool) for _ in range(3)]
    abandoned = await edge.submit(pool="default")
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(ended)))
    old = edge.tasks.WaitMany(
        tasks_pb2.WaitManyRequest(ids=[ended, deleted, live, abandoned], stream_id=live)
    )
    messages = aiter(old)
    await anext(messages)
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(deleted)))
    await edge.tasks.Delete(tasks_pb2.DeleteRequest(task=by_id(deleted)))
    new = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[live], replaces=[live, ended]))
    (last,) = [message async for message in messages]
    assert [result.id for result in last.results] == [deleted]
    overtaken = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[live], stream_id=ended))
    assert [message async for message in overtaken] == []
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(live)))
    assert [message.results[0].id async for message in new] == [live]


async def test_a_wait_is_replaced_at_the_limit_of_waiters(cluster: Cluster) -> None:
    """A refusal would fail all the waits that it inherits, in this shard and in others."""
    edge = cluster.edges["web"]
    ids = [await edge.submit(pool=pool) for pool in ("site", "llm")]
    limiter = edge.server.api.engine.limiter
    limiter.replace(LimitsConfig(max_waiters=2))
    request = tasks_pb2.WaitManyRequest(ids=ids, timeout_s=0, replaces=[1])
    with limiter.waiter(), limiter.waiter():
        errors = [one async for message in edge.tasks.WaitMany(request) for one in message.errors]
        assert sorted(one.task.id for one in errors) == sorted(ids)
        limiter.replace(LimitsConfig(max_waiters=1))
        assert await edge.tasks.WaitMany(request).code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("pool", ["site", "llm"])
async def test_a_replaced_wait_makes_room_before_it_ends(cluster: Cluster, pool: str) -> None:
    """A client that has merged its streams opens the next one at once."""
    edge = cluster.edges["web"]
    ids = [await edge.submit(pool=pool)]
    limiter = edge.server.api.engine.limiter
    limiter.replace(LimitsConfig(max_waiters=1))

    async def code(**fields) -> grpc.StatusCode:
        call = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=ids, timeout_s=0, **fields))
        with contextlib.suppress(grpc.aio.AioRpcError):
            await call.read()
        return await call.code()

    for _ in range(2):
        with limiter.waiter(Handover((ANONYMOUS.name, 1), [])):
            assert await code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert await code(replaces=[1]) is grpc.StatusCode.OK
            assert await code() is grpc.StatusCode.OK


@pytest.mark.parametrize("server", ["web", "gpu"])
async def test_a_replaced_wait_ends_although_a_shard_hangs(
    cluster: Cluster, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until it ends, the client holds back all answers. The short limit lasts while it hangs."""
    store = FaultyStore(MemoryStore(MemoryDisk()))
    await cluster.stop("gpu")
    await cluster.start("gpu", store)
    await cluster.agree()
    edge = cluster.edges[server]
    ended, live, later = [await edge.submit(pool="llm") for _ in range(3)]
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(ended)))
    first, second, third = streams = [
        edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[ended, task], stream_id=number))
        for number, task in enumerate((live, live, later), 1)
    ]
    for stream in streams:
        await stream.read()

    async def stall(task: int) -> Any:
        store.hold()
        cancel = edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(task)))
        await edge.submit(pool="mail")
        return cancel

    monkeypatch.setattr(wait_route, "HUNG_SILENCE_MAX_S", 0)
    try:
        cancel = await stall(live)
        for number, old, limit_s in (1, first, 0), (2, second, 3600):
            monkeypatch.setattr(wait_route, "SILENCE_MAX_S", limit_s)
            new = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[live], replaces=[number]))
            assert await old.read() is grpc.aio.EOF
        store.let_go()
        await cancel
        assert [message.results[0].id async for message in new] == [live]

        cancel = await stall(later)
        new = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[later], replaces=[3]))
        await edge.submit(pool="mail")
    finally:
        store.let_go()
    await cancel
    for stream in third, new:
        assert (await stream.read()).results[0].id == later


@pytest.mark.parametrize("pool", ["site", "llm"])
async def test_a_wait_announces_its_timeout(
    cluster: Cluster, pool: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It stays registered after that. A stream that cannot be replaced gets no notice."""
    monkeypatch.setattr(wait_streams, "NOTICE_AT", 0)
    edge = cluster.edges["web"]
    live = await edge.submit(pool=pool)
    unnamed = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[live]))
    named = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[live], stream_id=1))
    assert await named.read() == tasks_pb2.TaskResults(expiring=True)
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_id(live)))
    for call in (named, unnamed):
        assert (await call.read()).results[0].id == live


@pytest.mark.parametrize("is_down_at_start", [False, True])
async def test_a_shared_wait_is_reopened_when_its_shard_is_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_down_at_start: bool
) -> None:
    """It gets a notice, and ends if the client cannot hand it over."""
    monkeypatch.setattr(wait_route, "REOPEN_AFTER_S", 0)
    monkeypatch.setattr(wait_route, "REOPEN_GRACE_S", 0)
    monkeypatch.setattr("cronoq_server.api.shards.client.PROBE_EVERY_S", 0.01)
    edge = cluster.edges["cpu"]
    ids = [await edge.submit(pool=pool) for pool in ("default", "llm")]
    if is_down_at_start:
        await cluster.stop("gpu")
        await cluster.agree("gpu")
    request = tasks_pb2.WaitManyRequest(ids=[*ids, 5], stream_id=1, timeout_s=60)
    stream = edge.tasks.WaitMany(request)
    message = await stream.read()
    if not is_down_at_start:
        await cluster.stop("gpu")
    while ids[1] not in [error.task.id for error in message.errors]:
        message = await stream.read()
    await cluster.start("gpu")
    await cluster.agree()
    async with asyncio.timeout(10):
        while not (await stream.read()).expiring:
            pass
    code, reason, _ = await refused(_to_its_end(stream))
    assert (code, reason) == (grpc.StatusCode.UNAVAILABLE, "SHARD_UNAVAILABLE")
