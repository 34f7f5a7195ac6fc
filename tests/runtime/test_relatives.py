"""Answers that combine engine and store: parents, children, and tasks without a pool."""

from __future__ import annotations

from functools import partial

import pytest

from cronoq_server.engine.events import Cancel, Get, GetOutput, Redrive, Suspended
from cronoq_server.engine.model import Dependency, EdgeCondition, PoolSettings, Status
from tests.engine.journals import subtask
from tests.runtime.rig import done, leases, real, real_engine, settle, task


async def add(rig, *parents, **fields):
    """Submits a task that waits for these to end in any way."""
    edges = tuple(Dependency(parent, EdgeCondition.ON_COMPLETE) for parent in parents)
    return (await done(rig.submit(task(dependencies=edges, **fields)))).ids[0]


async def relatives(rig, task_id):
    """The statuses of a task's parents, and its children."""
    detail = await done(rig.ask(lambda call: Get(call, task_id, True)))
    return [parent.status for parent in detail.parents], detail.children


@pytest.mark.parametrize("finished_max", [0, 100])
@pytest.mark.parametrize("restarts", [False, True])
async def test_finished_task_has_parents_and_children(finished_max, restarts):
    """Live or finished, in memory or only in the store, submitted before its end or after."""
    async with real(remembers=True, engine={"finished_max": finished_max}) as rig:
        ended, live = await add(rig, key="ended"), await add(rig)
        middle = await add(rig, "ended", live)
        early = await add(rig, middle)
        for target in (ended, middle, early):
            await done(rig.ask(partial(Cancel, target=target)))
        late = await add(rig, middle)
        if restarts:
            await rig.stop()
            await rig.lead(partial(real_engine, finished_max=finished_max))
        assert await relatives(rig, middle) == ([Status.CANCELLED, Status.READY], (early, late))
        assert await relatives(rig, late) == ([Status.CANCELLED], ())
        assert await relatives(rig, ended) == await relatives(rig, live) == ([], (middle,))


@pytest.mark.parametrize("is_subtask", [False, True])
async def test_child_of_an_evicted_parent_gets_its_end_before_a_redrive(is_subtask):
    """EN-232: the child returns into a wait, and only the store's links name it."""
    engine = {"finished_max": 0, "store_journals": True, "store_remembers": True}
    async with real(remembers=True, engine=engine) as rig:
        session = rig.join(protocol=6, slots=4, kinds=("flow",))

        async def cancel_in_wait(task_id, report):
            (lease,) = await leases(session)
            session.reported(report, [Suspended(lease.lease, (subtask("part"),))])
            await settle()
            await done(rig.ask(partial(Cancel, target=task_id)))

        root = await add(rig, kind="flow")
        await cancel_in_wait(root, 1)
        preview = await done(rig.ask(partial(Redrive, target=root, dry_run=True)))
        parent = preview.redriven_subtasks[0] if is_subtask else root
        child = await add(rig, parent, kind="flow")
        await cancel_in_wait(child, 2)
        await done(rig.ask(partial(Redrive, target=root)))
        (awaited,) = (await done(rig.ask(partial(Redrive, target=child)))).redriven_subtasks
        await done(rig.ask(partial(Cancel, target=awaited)))

        (lease,) = await leases(session)
        answer = await done(rig.ask(lambda call: GetOutput(call, None, lease.lease, parent)))
        assert answer.status == Status.CANCELLED


async def test_new_leader_logs_tasks_of_a_pool_that_is_gone(caplog):
    """With the pool's name and their number."""
    async with real() as rig:
        await done(rig.submit(task(), task()))
        await rig.stop()
        await rig.lead(partial(real_engine, pools=(PoolSettings("other"),)))
    assert "pool default is not in the configuration, but 2 tasks and 0 schedules" in caplog.text
