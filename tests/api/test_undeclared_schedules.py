"""A schedule that has left the code is reported, since it keeps firing."""

from contextlib import asynccontextmanager

from cronoq import App, Client
from cronoq_server._proto import admin_pb2
from tests.api.conftest import serving
from tests.outbox.rig import POOLS, eventually


def release(edge, schedule):
    """An application with one task function."""
    app = App(str(edge.server.address))

    @app.task(kind="report", schedule=schedule)
    async def report() -> None:
        pass

    return app


@asynccontextmanager
async def deployed(app):
    """Its schedules are saved, and its worker is connected."""
    async with app, app.worker() as worker:
        await app.prepare_workers()
        await eventually(lambda: worker.is_ready)
        yield


async def warnings(edge):
    """Those of the schedule."""
    detail = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="report"))
    return list(detail.info.warnings)


async def test_it_needs_attention_once_the_last_old_worker_has_left(edge):
    """A pause or a put by hand settles it."""
    async with Client(str(edge.server.address)) as client, deployed(release(edge, None)):
        async with deployed(release(edge, "@yearly")):
            assert not await warnings(edge)
        await eventually(lambda: warnings(edge))
        (item,) = (await client.attention()).items
        assert (item.condition, item.name) == ("schedule_undeclared", "report")
        await client.pause_schedule("report")
        assert not await warnings(edge)
        await client.resume_schedule("report")
        assert await warnings(edge)
        await client.put_schedule((await client.schedule("report")).spec)
        assert not await warnings(edge)


async def test_only_workers_that_would_run_it_and_name_their_schedules_count(edge):
    """One that an earlier SDK has saved is marked, and otherwise stays as it is."""
    async with release(edge, "@yearly") as app:
        await app.client.put_schedule(*app.schedules())
        await app.client.pause_schedule("report")
        before = await app.client.schedule("report")
        await app.prepare_workers()
        assert await app.client.schedule("report") == before
        await app.client.resume_schedule("report")
    workers = [await edge.worker(protocol_version=8, kinds=["other"])]
    assert not await warnings(edge)
    workers.append(await edge.worker(protocol_version=8))
    assert await warnings(edge)
    workers.append(await edge.worker(protocol_version=7))
    assert not await warnings(edge)


async def test_a_worker_marks_only_the_schedules_of_its_pools():
    """Another pool's shard never sees it, and that pool's workers may be another program."""
    async with serving(POOLS) as edge:
        app = release(edge, "@yearly")
        for pool in "small", "default":
            async with app.running(worker=True, pools=[pool]):
                request = admin_pb2.GetRecurringRequest(name="report")
                assert (await edge.admin.GetRecurring(request)).spec.declared == (pool == "default")


async def test_marking_does_not_repeat_the_warnings_of_a_schedule(edge, caplog):
    """A step that exceeds its field gets one."""
    async with release(edge, "*/90 0 1 1 *") as app:
        await app.prepare_workers()
    (warning,) = await warnings(edge)
    assert [one.warning for one in caplog.records if one.name == "cronoq.client"] == [warning]
