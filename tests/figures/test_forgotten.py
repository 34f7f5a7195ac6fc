"""Errors of the subtasks that a redrive forgets."""

import asyncio
from types import SimpleNamespace

import pytest

from cronoq import Attempt, Client, Permanent, TaskSpec, Worker
from cronoq_server.engine.mutations import JournalState
from cronoq_server.runtime import forgotten
from cronoq_server.runtime.clock import cancel_and_wait
from tests.api.conftest import serving
from tests.api.orders import shop_of
from tests.api.webhooks.servers import eventually
from tests.figures.past import THREE, scene


async def test_going_back_repairs_the_subtasks_that_it_forgets(store):
    """At any depth. They need no attention from the redrive on, and recover with their root."""
    async with scene(store) as now:
        client, broken = now.client, True
        worker = Worker(endpoint=str(now.edge.server.address))

        @worker.handler("tree")
        async def tree(depth: int, task: Attempt) -> None:
            if depth:
                await task.subtask("tree", depth - 1, name="below")
            elif broken:
                raise Permanent("broken")
            else:
                await may_end.wait()

        async def failed():
            items = (await client.attention()).items
            return sum(one.count for one in items if one.condition == "tasks_failed")

        may_end, running = asyncio.Event(), asyncio.create_task(worker.run())
        try:
            for _ in range(2):
                root = await client.submit("tree", 2)
                await client.wait(root.id)
            assert await failed() == 6
            broken = False
            await client.redrive(root.id, from_start=True)
            assert await failed() == 3
            may_end.set()
            await client.wait(root.id)
            assert await failed() == 3
        finally:
            await cancel_and_wait(running)
        for _ in range(2):
            await now.recorder.write()
            groups = (await client.errors(since=THREE)).groups
            assert [(one.failed, one.redriven, one.recovered) for one in groups] == [(2, 1, 1)] * 3


async def test_a_subtask_that_expired_is_warned_of_and_recovers_when_forgotten():
    """It has no attempt whose error could recover."""
    async with scene() as now:
        client, broken = now.client, True
        worker = Worker(endpoint=str(now.edge.server.address))

        @worker.handler("order")
        async def order(task: Attempt) -> None:
            if broken:
                await task.subtask(TaskSpec("label", expires_in=0))

        async with worker:
            root = await client.submit("order")
            await eventually(
                lambda: client.get(root), lambda got: got.status.name in ("WAITING", "FAILED")
            )
            await now.clock.advance(seconds=2)
            await client.wait(root)
            assert "a subtask has expired" in (await client.redrive(root, dry_run=True)).warnings[0]
            broken = False
            await client.redrive(root, from_start=True)
            await client.wait(root)
        await now.recorder.write()
        (group,) = (await client.errors(since=THREE, kinds=["label"])).groups
        assert (group.failed, group.redriven, group.recovered) == (1, 1, 1)


async def test_deleting_a_repaired_task_does_not_bring_back_its_subtasks_failure(tmp_path):
    """Only the starter's journal tells that the subtask was forgotten."""
    config = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    async with serving(config) as edge, Client(str(edge.server.address)) as client:
        worker, broken = Worker(endpoint=str(edge.server.address)), True

        @worker.handler("hotel")
        async def hotel(_: Attempt) -> None:
            if broken:
                raise Permanent("sold out")

        @worker.handler("trip")
        async def trip(task: Attempt) -> None:
            await task.subtask("hotel")

        async with worker:
            root = await client.submit("trip")
            await client.wait(root)
            assert {one.kind for one in (await client.attention()).items} == {"trip", "hotel"}
            broken = False
            await client.redrive(root, from_start=True)
            await client.wait(root)
        await client.delete(root)
        assert not (await client.attention()).items


@pytest.mark.parametrize(("subtask", "is_forgotten"), [(2, True), (3, False)])
async def test_a_starter_that_ends_between_two_reads_counts(monkeypatch, subtask, is_forgotten):
    """The first read finds it neither among the ended tasks nor among the live ones."""
    change = SimpleNamespace(journal=JournalState(0, 0, forgotten=(2, 2)))
    starter = SimpleNamespace(task_id=1, change=change, spec=SimpleNamespace(starter=0))
    ended = {}

    async def finished_parts(_store, ids):
        yield {one: ended[one] for one in ids if one in ended}

    async def last_changes(_store, _ids):
        ended[1] = starter
        return {}

    monkeypatch.setattr(forgotten, "finished_parts", finished_parts)
    monkeypatch.setattr(forgotten, "last_changes", last_changes)
    store = SimpleNamespace(capabilities=SimpleNamespace(remembers=True))
    assert bool(await forgotten.forgotten_among(store, {subtask: 1})) is is_forgotten


async def test_a_forgotten_compensation_that_failed_still_needs_attention():
    """It is still owed."""
    async with scene() as now, shop_of(now.edge) as shop:
        trip = await shop.failed_trip()
        shop.broken.clear()
        await now.client.redrive(trip, from_start=True)
        await now.client.wait(trip)
        await now.recorder.write()
        assert [one.kind for one in (await now.client.attention()).items] == ["effect"]
        (group,) = (await now.client.errors(since=THREE, kinds=["effect"])).groups
        assert (group.failed, group.recovered) == (1, 0)
