"""What a new leader still reports of removed ends and of children, on every store."""

from contextlib import asynccontextmanager

import pytest

from cronoq import BulkAction, Client, Dep, EdgeCond, TaskFilter
from cronoq_server._proto import tasks_pb2
from cronoq_server.runtime import stored_ends, watch_reads
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving
from tests.stores.test_sqlite import SqlitePlace

TWO_DAYS = 2 * 86_400 * 10**9
POOLS = '[[pools]]\nname = "default"\n[[pools]]\nname = "other"\n'


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def server(request, tmp_path, postgres):
    """Each server starts on the same store, too late to recover the last one's finished tasks."""
    disk, clock = MemoryDisk(), ManualClock()

    @asynccontextmanager
    async def start():
        place = {"sqlite": SqlitePlace(tmp_path / "q.db"), "postgres": postgres}.get(request.param)
        store = await place.open() if place else MemoryStore(disk, remembers=True)
        clock.set_wall(TWO_DAYS)
        async with (
            serving(POOLS, store=store, clock=clock) as edge,
            Client(str(edge.server.address)) as client,
        ):
            yield edge, client

    return start


async def test_a_resumed_watch_gets_redriven_and_deleted_ends(server, monkeypatch):
    """They come in their order across pages, and none from before the cursor does.

    A retry without a cursor gets them by its age.
    """
    monkeypatch.setattr(watch_reads, "PAGE", 2)
    monkeypatch.setattr(stored_ends, "TOMBSTONES_AT_ONCE", 2)
    async with server() as (edge, client):
        early = await client.submit("redriven")
        await early.cancel()
        watch = edge.tasks.Watch(tasks_pb2.WatchRequest(bookmarks=True))
        cursor = (await watch.read()).cursor
        watch.cancel()
        kinds = ["redriven", "kept", "deleted", "bulk", "kept", "kept", "both", "redriven", "bulk"]
        tasks = [await client.submit(kind, key=f"k{at}") for at, kind in enumerate(kinds)]
        for task in reversed(tasks):
            await task.cancel()
        await client.bulk(BulkAction.RETRY, TaskFilter(kinds=["redriven", "both"]))
        await tasks[6].cancel()
        await client.delete(tasks[2].id)
        await client.bulk(BulkAction.DELETE, TaskFilter(kinds=["bulk", "both"]))
        await early.cancel()
    async with server() as (edge, _):
        retry = edge.tasks.Watch(tasks_pb2.WatchRequest(age_ms=2**64 - 1))
        assert [(await retry.read()).id for _ in range(2)] == [early.id, tasks[8].id]
        retry.cancel()
        watch = edge.tasks.Watch(tasks_pb2.WatchRequest(after_cursor=cursor))
        seen = []
        while (event := await watch.read()).id != early.id:
            seen.append((event.id, event.key))
        watch.cancel()
    keys = [f"k{at}" if kind in ("kept", "redriven") else "" for at, kind in enumerate(kinds)]
    assert seen == [(tasks[at].id, keys[at]) for at in (8, 7, 6, 5, 4, 3, 2, 1, 0, 6)]


async def test_a_retried_watch_gets_each_end_of_its_named_tasks_once(server):
    """Also one that a redrive has undone since the first try."""
    async with server() as (_, client):
        stored = await client.submit("charge")
        await stored.cancel()
    async with server() as (edge, client):
        recent, by_id, by_key, other = [await client.submit("charge", key=key) for key in "abcd"]
        for task in recent, other, by_id, by_key:
            await task.cancel()
        for task in by_id, by_key:
            await client.redrive(task.id)
        ids = [stored.id, recent.id, by_id.id]
        retry = edge.tasks.Watch(tasks_pb2.WatchRequest(ids=ids, keys=["c"], age_ms=2**64 - 1))
        assert [(await retry.read()).id for _ in range(2)] == [by_id.id, by_key.id]
        assert {(await retry.read()).id for _ in range(2)} == {stored.id, recent.id}
        retry.cancel()


async def test_a_child_submitted_after_its_parent_ended_is_listed(server):
    """Both kinds of redrive warn that it stays skipped."""
    async with server() as (_, client):
        parent = await client.submit("charge")
        await parent.cancel()
    async with server() as (_, client):
        child = await client.submit("ship", deps=[parent.id])
        assert list((await client.detail(parent.id)).children) == [child.id]
        done = await client.bulk(BulkAction.RETRY, TaskFilter(kinds=["charge"]), dry_run=True)
        assert len(done.warnings) == 1
        (warning,) = (await client.redrive(parent.id)).warnings
        assert str(child.id) in warning


async def test_a_live_parent_keeps_its_ended_children(server):
    """One was skipped before the parent's redrive, and one was cancelled after it."""
    async with server() as (_, client):
        parent = await client.submit("charge")
        skipped = await client.submit("ship", deps=[parent.id])
        await parent.cancel()
        await client.redrive(parent.id)
        cancelled = await client.submit("ship", deps=[parent.id])
        await cancelled.cancel()
    async with server() as (_, client):
        assert list((await client.detail(parent.id)).children) == [skipped.id, cancelled.id]


async def test_a_redriven_child_is_listed_by_the_new_owner_of_a_key(server):
    """That parent had ended before the redrive, so its end does not list the child."""
    async with server() as (_, client):
        first = await client.submit("charge", key="order")
        child = await client.submit("ship", deps=[Dep("order", EdgeCond.ON_COMPLETE)])
        await child.cancel()
        await first.cancel()
        await client.delete(first.id)
        second = await client.submit("charge", key="order")
        await second.cancel()
        await client.redrive(child.id)
        await child.cancel()
    async with server() as (_, client):
        assert list((await client.detail(second.id)).children) == [child.id]


async def test_a_watch_leaves_out_named_ends_of_other_pools(server):
    """Whether the engine, the store or only a tombstone has them."""
    async with server() as (_, client):
        stored = await client.submit("charge")
        await stored.cancel()
    async with server() as (edge, client):
        recent, deleted = await client.submit("charge", key="k"), await client.submit("charge")
        await recent.cancel()
        await deleted.cancel()
        await client.delete(deleted.id)
        first = edge.tasks.Watch(tasks_pb2.WatchRequest(bookmarks=True))
        cursor = (await first.read()).cursor
        first.cancel()
        wanted = await client.submit("charge", pool="other")
        await wanted.cancel()
        ids = [stored.id, deleted.id, wanted.id]
        for pool, expected in ("other", [wanted]), ("default", [stored, recent, deleted]):
            request = tasks_pb2.WatchRequest(pools=[pool], ids=ids, keys=["k"], after_cursor=cursor)
            watch = edge.tasks.WatchBatches(request)
            assert {end.id for end in (await watch.read()).events} == {task.id for task in expected}
            watch.cancel()
