"""Stored errors of tasks that never started, and of more tenants than an interval names."""

import pytest

from cronoq import MissPolicy, TaskSpec
from cronoq_server.figures.intervals import GROUPS_MAX, TENANTS_MAX
from tests.cli.test_cli import Terminal
from tests.figures.past import THREE, Scene, scene

FEW, MANY = 10, TENANTS_MAX + 10


async def expire_few_then_many(now: Scene) -> None:
    """Each task of a kind has another tenant, and only `many` passes the limit."""
    for kind, count in (("few", FEW), ("many", MANY)):
        tasks = await now.client.submit_many(
            TaskSpec(kind, tenant=f"t{number}", expires_in=1) for number in range(count)
        )
        await now.clock.advance(seconds=2)
        await now.client.wait(tasks[-1].id)
    await now.recorder.write()


async def test_redrives_count_in_whatever_order_they_come(capsys):
    """Those of many tenants do not crowd out others, before or after they are written."""
    async with scene() as now:
        await expire_few_then_many(now)
        me = Terminal(now.edge, capsys)
        for kind in ("many", "few"):
            await me.type("redrive", "--kind", kind, "--yes")
        for _ in range(2):
            assert [one.redriven for one in (await now.client.errors()).groups] == [MANY, FEW]
            await now.recorder.write()


async def test_a_number_of_tenants_is_marked_if_some_have_no_name(capsys):
    """`(other)` stands for an unknown number of them."""
    async with scene() as now:
        await expire_few_then_many(now)
        shown = await Terminal(now.edge, capsys).type("errors", "--since", THREE.isoformat())
        assert (shown.count("+ more"), shown.count(" 7 more")) == (1, 1)


async def test_a_tenants_errors_are_partial_if_some_have_no_name():
    """An empty answer would say that the tenant was not hit."""
    async with scene() as now:
        await expire_few_then_many(now)
        last = [f"t{MANY - 1}"]
        assert (await now.client.errors(tenants=last)).partial
        assert not (await now.client.errors(tenants=last, kinds=["few"])).partial
        assert not (await now.client.errors()).partial


async def test_a_kinds_errors_are_partial_if_some_have_no_group():
    """A tenant that had no errors still gets a complete answer."""
    async with scene() as now:
        kinds = [f"k{number}" for number in range(GROUPS_MAX + 1)]
        tasks = await now.client.submit_many(TaskSpec(kind, expires_in=1) for kind in kinds)
        await now.clock.advance(seconds=2)
        await now.client.wait_many(tasks)
        assert (await now.client.errors(kinds=kinds[-1:])).partial
        assert not (await now.client.errors(kinds=kinds[-1:], tenants=["acme"])).partial


@pytest.mark.parametrize("on_miss", [MissPolicy.SKIP, MissPolicy.FAIL])
async def test_a_task_that_missed_its_fixed_start_recovers(on_miss):
    """No attempt records that error, whichever status it ends with."""
    async with scene() as now:
        task = await now.client.submit("open", start_in=1, tolerance=1, on_miss=on_miss)
        await now.clock.advance(seconds=3)
        await now.client.wait(task.id)
        await now.client.redrive(task.id)
        await now.run(1)
        (group,) = (await now.client.errors()).groups
        assert (group.failed, group.redriven, group.recovered) == (1, 1, 1)
