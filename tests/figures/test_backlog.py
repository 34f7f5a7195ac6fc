"""Whether a backlog drains, also across restarts."""

import pytest

from cronoq import TaskSpec
from cronoq_server._proto import tasks_pb2
from cronoq_server.engine import SECOND
from cronoq_server.engine.placement import placement
from tests.api.test_alerts import PATIENT
from tests.cli.test_cli import Terminal
from tests.figures.past import clock_at, scene


async def test_a_backlog_is_judged_across_a_restart(file_store, capsys):
    """Ten of a hundred tasks are done in the 70 seconds after the peak."""
    clock = clock_at()
    async with scene(file_store, clock) as now:
        assert [one.trend for one in await now.client.backlogs()] == ["keeping_up"]
        await now.client.submit_many([TaskSpec("slow")] * 100)
        await now.recorder.write()
    await clock.advance(seconds=70)
    async with scene(file_store, clock) as now:
        assert [one.trend for one in await now.client.backlogs()] == ["stalled"]
        await (await now.edge.worker(slots=10)).leases(10)
        (backlog,) = await now.client.backlogs()
        assert (backlog.trend, backlog.ready) == ("draining", 90)
        assert backlog.drained_in_s == pytest.approx(630)
        assert backlog.submitted_per_s == pytest.approx(100 / 70)
        assert "draining  10 min" in await Terminal(now.edge, capsys).type("backlog")


@pytest.mark.parametrize(("demands_max", "expected"), [(10, 15_930), (1, None)])
async def test_a_backlog_drains_no_sooner_than_its_tokens_come(monkeypatch, demands_max, expected):
    """A burst starts 20 tasks. The other 80 lack 160 tokens, less 70 seconds of refill."""
    monkeypatch.setattr(placement, "REFILL_DEMANDS_MAX", demands_max)
    quota = "[[resources]]\nname = 'quota'\nkind = 'token_bucket'\nrate = 0.01\nburst = 40\n"
    clock = clock_at()
    async with scene(PATIENT + quota, clock) as now:
        await now.client.submit_many([TaskSpec(kind, resources={"quota": 2}) for kind in "ab" * 50])
        await now.recorder.write()
        await (await now.edge.worker(slots=30)).leases(20)
        clock.stand_still(70 * SECOND)
        (backlog,) = await now.client.backlogs()
        assert (backlog.trend, backlog.drained_in_s) == ("draining", pytest.approx(expected))


async def test_rates_leave_out_the_time_before_the_recording(file_store):
    """As after an upgrade from 0.5, the first leader records nothing. The third reads rows."""
    clock = clock_at()
    for settings in ("[figures]\nenabled = false\n", "", ""):
        async with scene(file_store + settings, clock) as now:
            await now.client.submit_many([TaskSpec("slow")] * 10)
            await now.recorder.write()
            clock.stand_still(5 * SECOND)
            if not settings:
                (backlog,) = await now.client.backlogs()
                assert backlog.submitted_per_s == pytest.approx(2)


async def test_a_peak_before_an_empty_moment_does_not_count_after_a_restart(file_store):
    """The moment lies between two higher samples of one minute."""
    clock = clock_at()
    async with scene(file_store, clock) as now:
        await now.client.submit_many([TaskSpec("slow")] * 100)
        await now.recorder.write()
        clock.stand_still(SECOND)
        await now.edge.tasks.Bulk(tasks_pb2.BulkRequest(action=tasks_pb2.BULK_ACTION_CANCEL))
        await now.recorder.write()
        clock.stand_still(SECOND)
        await now.client.submit_many([TaskSpec("slow")] * 7)
    await clock.advance(seconds=69)
    async with scene(file_store, clock) as now:
        await now.client.submit_many([TaskSpec("slow")] * 7)
        assert [one.growth_per_s for one in await now.client.backlogs()] == [pytest.approx(0.2)]


async def test_a_backlog_that_is_gone_does_not_hide_the_next():
    """The pool is empty for a moment only, between two higher samples of one minute."""
    clock = clock_at()
    async with scene(PATIENT, clock) as now:
        await now.client.submit_many([TaskSpec("slow")] * 20)
        await now.recorder.write()
        clock.stand_still(70 * SECOND)
        await now.recorder.write()
        clock.stand_still(SECOND)
        await now.edge.tasks.Bulk(
            tasks_pb2.BulkRequest(action=tasks_pb2.BULK_ACTION_CANCEL, filter={"kinds": ["slow"]})
        )
        assert [one.growth_per_s for one in await now.client.backlogs()] == [0]
        await now.client.submit_many([TaskSpec("slow")] * 10)
        clock.stand_still(20 * SECOND)
        assert [one.growth_per_s for one in await now.client.backlogs()] == [0.5]
