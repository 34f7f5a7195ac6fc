"""The three questions, asked of whole servers on each store."""

import asyncio
import logging
from contextlib import AsyncExitStack
from datetime import timedelta

import asyncpg
import pytest

from cronoq import Client
from cronoq.errors import InvalidFieldError, UnsupportedError
from cronoq_server import config
from cronoq_server.assembly import store_settings
from cronoq_server.backup import back_up
from cronoq_server.engine import SECOND, SnapshotQuery
from cronoq_server.figures import recorder
from cronoq_server.figures.intervals import OTHER, Errors, Hits
from cronoq_server.stores.base import Fenced, Unavailable
from tests.api.conftest import ANY_PORT, serving
from tests.api.test_insight import GUARDED, miss
from tests.api.web import browsing
from tests.cli.test_cli import Terminal
from tests.figures.past import THREE, Scene, clock_at, outage, scene
from tests.sharding.conftest import sharded
from tests.store_copy.conftest import cluster, move, new_target  # noqa: F401 (fixtures)

MINUTE = timedelta(minutes=1)
LAMP = "no product named '#'"


@pytest.fixture
def file_store(tmp_path):
    """The configuration of a SQLite store."""
    return f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/queue.db'\n"


@pytest.fixture(params=["sqlite", "postgres"])
def store(request, file_store):
    """The configuration of an empty store."""
    if request.param == "postgres":
        return new_target(request.getfixturevalue("cluster").url)
    return file_store if request.param == "sqlite" else ""


async def assert_outage_is_known(client):
    """Redrives and recoveries count in the minute of their error."""
    (group,) = (await client.errors(since=THREE, before=THREE + MINUTE)).groups
    assert (group.pool, group.kind, group.signature) == ("default", "charge", LAMP)
    assert (group.attempts, group.failed, group.redriven, group.recovered) == (5, 3, 3, 5)
    assert [(one.tenant, one.attempts, one.failed) for one in group.tenants] == [
        ("acme", 3, 3),
        ("zeta", 2, 0),
    ]
    assert (group.first_at, len(set(group.example_ids))) == (THREE, 5)
    assert not (await client.errors(since=THREE + MINUTE)).groups
    (kind,) = (await client.figures(since=THREE)).kinds
    found = kind.figures
    assert (found.submitted, found.failed_attempts, found.redriven) == (5, 5, 3)
    assert found.ended == {"failed": 3, "succeeded": 5}
    assert (found.wait.count, found.run.count, found.run.p50_s) == (10, 5, 2)


@pytest.mark.parametrize("nameless", [(("p", "k", "s"), OTHER), (("p", OTHER, OTHER), "t")])
def test_redrives_are_kept_where_their_errors_may_have_lost_their_names(nameless):
    """A full write counts some of a name's errors as `(other)`."""
    errors, outcomes = Errors(), Errors()
    for group, tenant in (("p", "k", "s"), "t"), nameless:
        errors.count(group, tenant, Hits(failed=1, first_at=1))
    outcomes.count(("p", "k", "s"), "t", Hits(redriven=2))
    outcomes.limit_to(errors)
    assert outcomes.groups["p", "k", "s"]["t"].redriven == 2


@pytest.mark.parametrize("later_s", [0, 60])
async def test_the_redrive_of_a_lost_error_is_not_credited_to_another(file_store, later_s):
    """Both share the row of their hour, and perhaps that of their minute."""
    async with scene(file_store) as now:
        lost = [await now.fail("broken") for _ in range(2)]
        now.recorder.collect()
        now.recorder.archive.errors.clear()  # as a crash does
        now.clock.set_wall(later_s * SECOND)
        await now.fail("broken")
        for task_id in lost:
            await now.client.redrive(task_id)
        await now.run(2)
        await now.recorder.write()
        (group,) = (await now.client.errors(since=THREE, before=THREE + 60 * MINUTE)).groups
        credited = 0 if later_s else 1
        assert (group.failed, group.redriven, group.recovered) == (1, credited, credited)


async def test_an_unstarted_task_and_an_attempt_with_its_error_both_recover(file_store):
    """The limit for errors that a crash has lost must not take the two for one task."""
    async with scene(file_store) as now:
        missed = await now.client.submit("charge", expires_in=1)
        await now.clock.advance(seconds=2)
        (group,) = (await now.client.errors(since=THREE)).groups
        await now.client.submit("charge")
        await now.run(1, message=group.signature, retry_after_s=1)
        await now.recorder.write()
        await now.clock.advance(seconds=2)
        await now.run(1)
        await now.client.redrive(missed.id)
        await now.run(1)
        await now.recorder.write()
        (group,) = (await now.client.errors(since=THREE)).groups
        assert (group.attempts, group.failed, group.recovered) == (1, 1, 2)


@pytest.mark.parametrize("store", ["memory", "sqlite", "postgres"], indirect=True)
async def test_a_repaired_incident_is_remembered_and_compared(store, capsys):
    """First partly unwritten, then from the rows of an earlier leader."""
    async with scene(store) as now:
        await outage(now)
        assert not await now.client.failures()
        await assert_outage_is_known(now.client)
    if not store:
        return
    async with scene(store, clock_at(THREE + timedelta(days=1, minutes=30))) as now:
        await assert_outage_is_known(now.client)
        for kind in ("charge", "new"):
            await now.client.submit(kind)
        await now.run(2, seconds=6)
        slower, new = (await now.client.figures()).kinds
        assert (slower.kind, slower.slowdown, new.slowdown) == ("charge", 3, None)
        me = Terminal(now.edge, capsys)
        assert "3.00x     6 s / 6 s      2 s / 2 s" in await me.type("figures")
        assert "acme (3), zeta (2)" in await me.type("errors", "--since", THREE.isoformat())
        async with browsing(now.edge) as web:
            since = int(THREE.timestamp()) * SECOND
            answer = (await web.get(f"/v1/figures?points=true&since_unix_ns={since}")).json()
        first, last = answer["pools"][0]["points"]
        assert (answer["step_s"], first["at_unix_ns"], first["span_s"]) == (600, str(since), 600)
        assert (first["figures"]["submitted"], last["figures"]["submitted"]) == (5, 2)


async def test_old_figures_are_thinned_and_then_dropped(store):
    """The window widens with the rows that are left."""
    async with scene(store) as now:
        await now.fail("broken")
        for days, minutes in ((1, 1), (2, 10), (5, 60), (7, None)):
            await now.recorder.write()
            now.clock.set_wall(days * 86_400 * SECOND)
            await now.recorder.archive.prune(now.recorder.wall // SECOND)
            report = await now.client.errors(since=THREE, before=THREE + MINUTE)
            assert len(report.groups) == (minutes is not None)
            assert report.before - report.since == (minutes or 60) * MINUTE
        now.clock.set_wall(-15 * 86_400 * SECOND)
        assert not (await now.client.errors(since=THREE)).groups


@pytest.mark.parametrize("store", ["memory", "sqlite", "postgres"], indirect=True)
async def test_an_erasure_leaves_counts_but_no_names(store, capsys, tmp_path):
    """By tenant even after its tasks are gone, and by tag through the examples."""
    async with scene(store) as now:
        await now.client.delete(await now.fail("Alice has no card", tenant="alice-ltd"))
        await now.fail("Bobby has no card", tags={"customer": "7"})
        await now.recorder.write()
        await now.fail("timeout", tenant="alice-ltd")
        kept = await now.fail("timeout", tenant="stays")
        me = Terminal(now.edge, capsys)
        await me.type("erase", "--tenant", "alice-ltd", "--yes")
        await me.type("erase", "--tag", "customer=7", "--yes")
        erased, timeout = (await now.client.errors()).groups
        assert (erased.signature, erased.failed) == ("(erased)", 3)
        assert (erased.tenants, erased.example_ids) == ([], [])
        assert ([one.tenant for one in timeout.tenants], timeout.example_ids) == (["stays"], [kept])
    if "sqlite" in store:
        content = (tmp_path / "queue.db-figures").read_bytes()
        assert [word in content for word in (b"stays", b"lice", b"Bobby")] == [True, False, False]


@pytest.mark.parametrize("store", ["memory", "sqlite"], indirect=True)
async def test_an_erasure_by_tag_reaches_the_errors_of_expired_tasks(store, capsys, tmp_path):
    """Those of other customers stay, and a shared one goes with the last of its customers."""
    async with scene(store) as now:
        for message, tenant, customer in (
            ("Bobby has no card", "eu", "7"),
            ("Bobby is abroad", "us", "7"),
            ("Carol has no card", "eu", "8"),
            ("timeout", "eu", "7"),
            ("timeout", "eu", "8"),
        ):
            tags = {"customer": customer, "order": message}
            await now.client.delete(await now.fail(message, tenant=tenant, tags=tags))
        await now.client.delete(await now.fail("untagged"))
        await now.recorder.write()

        async def left_after(*options):
            await Terminal(now.edge, capsys).type("erase", *options, "--yes")
            return {one.signature: one.failed for one in (await now.client.errors()).groups}

        others = {"Carol has no card": 1, "timeout": 2, "untagged": 1}
        left = await left_after("--tag", "customer=7", "--tenant", "eu")
        assert left == {**others, "Bobby is abroad": 1, "(erased)": 1}
        assert await left_after("--tag", "customer=7") == {**others, "(erased)": 2}
        assert await left_after("--tag", "customer=8") == {"untagged": 1, "(erased)": 5}
    if store:
        assert b"Bobby" not in (tmp_path / "queue.db-figures").read_bytes()


@pytest.mark.parametrize(
    ("store", "is_deposed"), [("sqlite", True), ("postgres", False)], indirect=["store"]
)
async def test_figures_count_once_when_a_standby_takes_over(store, is_deposed, monkeypatch):
    """Only a deposed leader loses anything: what it had not written. Recovery counts nothing."""
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 3600)
    monkeypatch.setattr(recorder, "LAST_WRITE_WITHIN_S", 100)
    async with AsyncExitStack() as stack:

        async def lead():
            """The servers have real clocks, by which a standby contends."""
            edge = await stack.enter_async_context(serving(store))
            client = await stack.enter_async_context(Client(str(edge.server.address)))
            return Scene(edge, client, clock_at())

        old = await lead()
        standing_by = asyncio.create_task(lead())
        failed = await old.fail("broken")
        waiting = await old.client.submit("charge", delay=3600)
        await old.recorder.write()
        await old.fail("broken")
        assert not standing_by.done()
        if is_deposed:
            old.edge.server.leader().fence(Fenced("another server leads"))
        old.edge.server.stop()
        new = await standing_by
        await new.client.redrive(failed)
        await new.client.reschedule(waiting.id, delay=0)
        await new.run(2)
        await new.fail("broken")
        failures = 2 if is_deposed else 3
        for _ in range(2):  # first partly from memory, then from rows that both leaders wrote
            (group,) = (await new.client.errors()).groups
            assert (group.attempts, group.failed) == (failures, failures)
            assert (group.redriven, group.recovered) == (1, 1)
            found = (await new.client.figures()).kinds[0].figures
            assert found.submitted == failures + 1
            assert found.ended == {"failed": failures, "succeeded": 2}
            await new.recorder.write()


async def test_a_deposed_leader_stores_nothing_at_shutdown(file_store, tmp_path, monkeypatch):
    """Its successor may have erased what it still holds."""
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 3600)
    async with scene(file_store) as now:
        await now.fail("Alice has no card")
        now.edge.server.leader().fence(Fenced("another server leads"))
        now.edge.server.stop()
    assert not (tmp_path / "queue.db-figures").exists()


async def test_a_locked_row_does_not_keep_a_connection(cluster):  # noqa: F811
    """The write gives up, and the next one adds everything once."""
    store = new_target(cluster.url)
    schema = config.parse(store).store.schema
    async with scene(store) as now:
        await now.fail("broken")
        await now.recorder.write()
        other = await asyncpg.connect(cluster.url)
        try:
            await other.execute(f"BEGIN; SELECT FROM {schema}.cronoq_figures FOR UPDATE")
            await now.fail("broken")
            with pytest.raises(Unavailable, match="lock timeout"):
                await now.recorder.write()
            await other.execute("ROLLBACK")
        finally:
            await other.close()
        await now.recorder.write()
        assert [one.failed for one in (await now.client.errors()).groups] == [2]


async def test_a_backup_and_a_moved_store_have_the_figures(move, tmp_path):  # noqa: F811
    """A new store of the same name does not."""
    async with scene(move.source) as now:
        await outage(now)
    back_up(store_settings(config.parse(move.source)), tmp_path / "copy.db")
    await move.run()
    for configuration in (move.target, move.source.replace("queue.db", "copy.db")):
        async with scene(configuration, clock_at(THREE + 5 * MINUTE)) as now:
            await assert_outage_is_known(now.client)
    (tmp_path / "copy.db").unlink()
    async with scene(configuration) as now:
        assert not (await now.client.errors()).groups


async def test_callers_see_only_their_tenant_and_pools():
    """Also in the examples and in the points."""
    async with (
        serving(GUARDED) as edge,
        browsing(edge) as web,
        Client(str(edge.server.address), token="the-administrators-token") as client,
    ):

        async def get(path, who):
            return await web.get(path, headers={"authorization": f"Bearer the-token-of-{who}"})

        for tenant, pool in (("big", "default"), ("big", "other"), ("small", "other")):
            await miss(client, tenant=tenant, pool=pool)
        await client.submit("waits")
        await client.backlogs()
        (group,) = (await get("/v1/errors", "tenant-small")).json()["groups"]
        assert group["tenants"] == [{"tenant": "small", "attempts": 0, "failed": 1}]
        assert (group["failed"], len(group["example_ids"])) == (1, 1)
        assert (await get("/v1/errors?tenant=big", "tenant-small")).status_code == 403
        figures = (await get("/v1/figures?points=true", "pool-other")).json()
        backlogs = (await get("/v1/backlogs", "pool-other")).json()["backlogs"]
        seen = [one["pool"] for one in (*figures["kinds"], *figures["pools"], *backlogs)]
        assert seen == ["other"] * 3


async def test_any_shard_answers_for_all():
    """One that is down is named."""
    async with sharded() as shards:
        first, second, pools = "cpu", "gpu", ["default", "llm"]
        async with Client(str(shards.servers[first].address)) as client:
            for pool in pools:
                await miss(client, pool=pool)
            assert [one.pool for one in (await client.errors()).groups] == pools
            assert [one.pool for one in (await client.figures()).kinds] == pools
            assert (await client.errors(limit=1)).groups_omitted == 1
            assert set(pools) <= {one.pool for one in await client.backlogs()}
            await shards.stop(second)
            report = await client.errors()
            assert (len(report.groups), report.unavailable_shards) == (1, [second])


async def test_wrong_windows_are_refused_and_a_reload_switches_recording():
    """An empty answer would read as good news."""
    async with scene("[figures]\nenabled = false\n") as now:
        await now.fail("unseen")
        with pytest.raises(UnsupportedError, match=r"figures\.enabled"):
            await now.client.errors()
        assert now.edge.server.reload(config.parse(ANY_PORT)) == ()
        await now.fail("seen")
        assert [one.signature for one in (await now.client.errors()).groups] == ["seen"]
        for window in ({"since": THREE, "before": THREE - MINUTE}, {"since": THREE + MINUTE}):
            with pytest.raises(InvalidFieldError, match="must begin before"):
                await now.client.errors(**window)


async def test_a_damaged_file_pauses_only_the_storing(file_store, tmp_path, monkeypatch, caplog):
    """The background writer reports it once, and stores what waited when the file is gone."""
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 0.01)
    file, actions = tmp_path / "queue.db-figures", asyncio.Queue()

    def note(record):
        actions.put_nowait(record.action)

    async with scene(file_store):
        pass
    file.write_bytes(b"not a database" * 100)
    caplog.set_level(logging.INFO, recorder.log.name)
    monkeypatch.setattr(recorder.log.logger, "filters", [note])
    async with scene(file_store) as now:
        await now.fail("broken")
        assert await actions.get() == "figures_paused"
        async with browsing(now.edge) as web:
            assert file.name in (await web.get("/v1/errors")).text
        file.unlink()
        assert await actions.get() == "figures_resumed"
        (group,) = (await now.client.errors()).groups
        assert (group.attempts, file.exists()) == (1, True)


async def test_the_charts_reach_back_before_a_restart(file_store):
    """The pending task stays in the backlog while no server runs."""
    async with scene(file_store) as now:
        await now.client.submit("later", delay=timedelta(days=7))
        for _ in range(6):
            await now.client.submit("charge")
        await now.run(6)
        await now.recorder.write()
    for later, span_s, interval_s in (
        (5 * MINUTE, 600, 60),
        (9 * MINUTE, 21_600, 180),
        (600 * MINUTE, 86_400, 600),
    ):
        async with scene(file_store, clock_at(THREE + later)) as now, browsing(now.edge) as web:
            (pool,) = (await web.get(f"/v1/history?span_s={span_s}")).json()["pools"]
        first, second, *_ = pool["points"]
        assert (first["started"], first["ended"]) == (6 / interval_s, {"succeeded": 6 / interval_s})
        assert (first["pending"], second["pending"], second["started"]) == (1, 1, 0)
        assert int(first["at_unix_ns"]) == int(THREE.timestamp()) * SECOND


async def test_the_charts_include_the_minute_of_a_restart(file_store):
    """With the tasks of both leaders, even if somebody looked before it ended."""
    async with scene(file_store) as now:
        await now.client.submit("charge")
        await now.run(1)
        await now.recorder.write()
    clock = clock_at(THREE + MINUTE * 0.95)
    async with scene(file_store, clock) as now, browsing(now.edge) as web:
        await web.get("/v1/history")
        await now.client.cancel((await now.client.submit("later")).id)
        await clock.advance(4 * SECOND)
        (pool,) = (await web.get("/v1/history?span_s=600")).json()["pools"]
    ended = pool["points"][0]["ended"]
    assert ended["succeeded"] == ended["cancelled"] > 0


async def test_the_charts_include_the_start_of_the_minute_after_a_restart(file_store, monkeypatch):
    """What ends before that minute's first sample counts, and what ended earlier counts once."""
    monkeypatch.setattr("cronoq_server.api.services.history.EVERY_S", 3600)
    async with scene(file_store):
        pass
    clock = clock_at(THREE + MINUTE * 0.95)
    async with scene(file_store, clock) as now, browsing(now.edge) as web:
        await now.client.cancel((await now.client.submit("later")).id)
        await clock.advance(4 * SECOND)
        await now.client.submit("charge")
        await now.run(1)
        driver = now.recorder._driver
        now.edge.server.history.take(driver, await driver.inbox.ask(SnapshotQuery))
        (pool,) = (await web.get("/v1/history?span_s=3600")).json()["pools"]
    earlier, later = pool["points"]
    assert earlier["ended"] == {"cancelled": 1 / 60}
    assert later["ended"] == {"succeeded": later["started"]}


async def test_the_window_is_reported_while_the_pool_s_shard_is_down():
    """The answer is empty and partial, but still says which time it covers."""
    async with sharded() as shards, Client(str(shards.edges["web"].server.address)) as client:
        await shards.stop("cpu")
        before = THREE + timedelta(hours=1)
        for read in (client.errors, client.figures):
            found = await read(pools=["default"], since=THREE, before=before)
            assert (found.since, found.before) == (THREE, before)
            assert list(found.unavailable_shards) == ["cpu"]
