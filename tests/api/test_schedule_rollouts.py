"""A declared schedule returns to what the connected workers declare."""

import time
from datetime import timedelta

import pytest

from cronoq import App
from cronoq_server._proto import admin_pb2, workers_pb2
from cronoq_server.api.access.auth import Principal, Role
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.services.schedule_declarers import CONTESTED, read_versions
from cronoq_server.config import LimitsConfig
from tests.api.conftest import serving
from tests.outbox.rig import eventually
from tests.sharding.conftest import Cluster, sharded

OLD, NEW = "0 5 1 1 *", "0 7 1 1 *"
BRIEF = "[[pools]]\nname = 'default'\nlease_ttl_s = 1\n[[pools]]\nname = 'other'\n"


def release(edge, schedule):
    """An application with one scheduled function."""
    app = App(str(edge.server.address))

    @app.task(kind="report", schedule=schedule)
    async def report() -> None:
        pass

    return app


async def roll_out(edge, old_edge, pool):
    """Restarts an old worker of this pool, and waits for the new schedule to return."""
    async with (app := release(edge, NEW)).running(worker=True):
        wanted = await app.client.schedule("report")
        async with release(old_edge, OLD).running(worker=True, pools=[pool]):
            pass

        async def is_restored():
            return (await app.client.schedule("report")).spec == wanted.spec

        await eventually(is_restored)


@pytest.mark.parametrize("pool", ["default", "other"])
async def test_an_old_worker_that_restarts_has_no_lasting_effect(pool):
    """A worker of another pool puts the schedule too."""
    async with serving(BRIEF) as edge:
        await roll_out(edge, edge, pool)


async def test_an_old_worker_of_another_shard_has_no_lasting_effect(monkeypatch):
    """Its put is forwarded, and the schedule's shard never sees its stream."""
    text, brief = Cluster.config_text, "[[pools]]\nlease_ttl_s = 1"
    monkeypatch.setattr(
        Cluster, "config_text", lambda *args: text(*args).replace("[[pools]]", brief)
    )
    async with sharded() as cluster:
        await roll_out(cluster.edges["cpu"], cluster.edges["gpu"], "llm")


async def test_a_starting_worker_gets_its_intervals_anchor_back(edge):
    """Otherwise two versions that restart in turn would postpone each other for ever."""

    async def next_after_start(days):
        async with release(edge, timedelta(days=days)) as app:
            await app.prepare_workers()
            return await app.client.preview_schedule("report", count=1)

    first = await next_after_start(5)
    second = int(time.time())
    await next_after_start(7)
    await eventually(lambda: int(time.time()) > second)  # Anchors are whole seconds.
    assert await next_after_start(5) == first


async def test_a_put_that_takes_a_schedule_from_another_pool_warns():
    """Nobody may look at the schedule before its occurrences are missed."""
    async with serving(BRIEF) as edge, release(edge, NEW) as app:
        await app.prepare_workers()
        async with app.worker() as worker:
            await eventually(lambda: worker.is_ready)
            for pool, warnings in ("default", []), ("other", [CONTESTED]):
                put = admin_pb2.RecurringRequest(name="report", cron=NEW, template={"pool": pool})
                assert (await edge.admin.SaveRecurring(put)).warnings == warnings


async def test_an_edit_of_what_was_read_is_a_clients(edge):
    """So it gets the warning of a schedule that is not going to be restored."""
    async with release(edge, NEW) as app:
        await app.prepare_workers()
        async with app.worker() as worker:
            await eventually(lambda: worker.is_ready)
            read = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="report"))
            for cron in NEW, OLD:
                read.spec.cron = cron
                await edge.admin.SaveRecurring(read.spec)
                (info,) = await app.client.schedules()
                assert bool(info.warnings) == (cron == OLD)


@pytest.mark.parametrize(
    ("who", "cron", "may_put"),
    [
        (Principal("a"), NEW, True),
        (Principal("a"), "often", False),
        (Principal("a", Role.WORKER), NEW, False),
        (Principal("a", pools=frozenset({"other"})), NEW, False),
    ],
)
def test_registering_gives_no_more_rights_than_a_put(who, cron, may_put):
    """The worker is accepted all the same."""
    request = admin_pb2.RecurringRequest(name="s", cron=cron)
    request.template.pool = "default"
    register = workers_pb2.Register(schedules=["s"], schedule_declarations=[request])
    (version,) = read_versions(register, "other", who, SpecReader(LimitsConfig(), ["default"]))
    assert version.may_put == may_put
