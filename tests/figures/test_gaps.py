"""Times in which no leader sampled the ready tasks."""

import pytest

from cronoq import Client
from cronoq_server._proto import figures_pb2
from cronoq_server.engine import SECOND
from cronoq_server.figures import recorder
from tests.figures.past import THREE, scene
from tests.sharding.conftest import sharded

START, MINUTE = int(THREE.timestamp()) * SECOND, 60 * SECOND


@pytest.fixture(autouse=True)
def _no_timed_samples(monkeypatch):
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 86_400)


@pytest.mark.parametrize("step", [MINUTE, 60 * MINUTE])
async def test_an_unsampled_interval_is_a_gap_and_an_empty_one_is_not(step):
    """The call itself samples the current minute, so that a chart does not end in a gap."""
    async with scene() as now:
        for _ in range(2):
            await now.recorder.write()
            now.clock.set_wall(step)
        await now.client.submit("charge")
        now.clock.set_wall(2 * step)
        request = figures_pb2.GetFiguresRequest(points=True, since_unix_ns=START - 50 * step)
        (pool,) = (await now.edge.admin.GetFigures(request)).pools
    assert [one.ready for one in pool.points] == [0, 0, 1]
    assert [(gap.since_unix_ns, gap.before_unix_ns) for gap in pool.gaps] == [
        (START - 50 * step, START),
        (START + 2 * step, START + 4 * step),
    ]


async def test_an_idle_server_writes_once_a_minute(tmp_path):
    """One sample shows that the minute was watched."""
    async with scene(f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/queue.db'\n") as now:
        contents = set()
        for _ in range(12):
            await now.recorder.write()
            contents.add((tmp_path / "queue.db-figures").read_bytes())
            now.clock.set_wall(10 * SECOND)
    assert len(contents) == 2


async def test_each_pool_keeps_the_gaps_of_its_own_shard():
    """A sample of one shard says nothing about another."""
    async with sharded() as shards, Client(str(shards.servers["cpu"].address)) as client:
        for pool in ("default", "llm"):
            await client.submit("charge", pool=pool)
        own = shards.servers["cpu"].api.backend.figures.recorder
        own.archive.figures[(own.wall // MINUTE - 30) * 60].is_sampled = True
        request = figures_pb2.GetFiguresRequest(points=True)
        pools = (await shards.edges["web"].admin.GetFigures(request)).pools
        earlier = own.wall - 10 * MINUTE
    gaps = {one.pool: sum(gap.since_unix_ns < earlier for gap in one.gaps) for one in pools}
    assert gaps == {"default": 2, "llm": 1}


async def test_a_stopping_leader_samples_the_backlog_once_more():
    """Otherwise a chart shows tasks that were gone throughout the downtime."""
    async with scene() as now:
        task, own = await now.client.submit("charge"), now.recorder
        await own.write()
        await task.cancel()
    assert own._pending["default"][1] == 0
