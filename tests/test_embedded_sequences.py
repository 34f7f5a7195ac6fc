"""Sequences in the embedded scheduler."""

from __future__ import annotations

import asyncio

import pytest

import cronoq
from cronoq import errors
from cronoq_server import Pool, Scheduler, SqliteStore
from cronoq_server.embedded.calls import Calls
from cronoq_server.embedded.errors import InvalidArgument
from cronoq_server.engine import SECOND
from cronoq_server.testing import ManualClock

ONCE = {"max_attempts": 1}


async def test_sequence_keeps_its_order_through_a_retry():
    """Free slots and a failure do not let later tasks pass."""
    seen = []

    async def handle(number: int):
        seen.append(number)
        if seen == [0]:
            raise OSError("try again")

    async with Scheduler(pools=[Pool("default", handle, slots=4)]) as scheduler:
        retry = cronoq.RetryPolicy(max_attempts=2, initial_backoff=0.01)
        ids = [await scheduler.submit(n, sequence="chat", retry=retry) for n in range(4)]
        await scheduler.result(ids[-1])
        listed = scheduler.list(cronoq.TaskFilter(sequence="chat"))

        assert seen == [0, 0, 1, 2, 3]
        assert [view.task_id async for view in listed] == ids


async def test_debounce_runs_the_last_value_at_max_delay():
    """The tasks before it name the one that superseded them."""
    clock, seen = ManualClock(), []
    async with Scheduler(pools=[Pool("default", seen.append)], clock=clock) as scheduler:
        options = {"sequence": "shop", "supersede": "waiting", "delay": 5, "max_delay": 9}
        ids = []
        for number in range(3):
            ids.append(await scheduler.submit(number, **options))
            await clock.advance(3 * SECOND)
        await scheduler.result(ids[-1], timeout=0)
        with pytest.raises(errors.TaskFailedError) as raised:
            await scheduler.result(ids[0])

    assert (seen, raised.value.superseded_by) == ([2], ids[1])


async def test_replacement_starts_after_the_running_handler_has_stopped():
    """`all` cancels the handler, whose cleanup does not overlap with the newcomer."""
    started, log = asyncio.Event(), []

    async def preview(draft: str):
        log.append(draft)
        if draft == "old":
            try:
                started.set()
                await asyncio.Event().wait()
            finally:
                await scheduler.get(old)
                log.append("stopped")

    async with Scheduler(pools=[Pool("default", preview, slots=2)]) as scheduler:
        old = await scheduler.submit("old", sequence="doc", supersede="all")
        await started.wait()
        await scheduler.result(await scheduler.submit("new", sequence="doc", supersede="all"))

    assert log == ["old", "stopped", "new"]


async def test_hold_survives_a_restart_and_is_released_through_a_standby(tmp_path):
    """The hold is stored, and its calls are forwarded."""
    pools, store = [Pool("default", int)], SqliteStore(tmp_path / "q.db")
    async with Scheduler(pools=pools, store=store) as scheduler:
        head = await scheduler.submit("x", sequence="s", hold_on_failure=True, retry=ONCE)
        await scheduler.wait(head)
    async with (
        Scheduler(pools=pools, store=store, forward=True),
        Scheduler(pools=pools, store=store, forward=True) as standby,
    ):
        second = await standby.submit("7", sequence="s")
        [held] = await standby.held_sequences()

        assert (held.sequence, held.task_id, held.waiting) == ("s", head, 1)
        with pytest.raises(InvalidArgument):
            await standby.release_sequence("s", held_by=0)
        assert not await standby.release_sequence("s", held_by=second)
        assert await standby.release_sequence("s")
        assert await standby.result(second) == 7
        assert await standby.held_sequences() == []


async def test_older_leader_is_not_given_a_sequence(tmp_path, monkeypatch):
    """It would run the whole sequence at once."""
    pools, store = [Pool("default")], SqliteStore(tmp_path / "q.db")
    with monkeypatch.context() as older:
        older.delattr(Calls, "submit_sequenced")
        older.delattr(Calls, "put_sequenced_schedule")
        async with Scheduler(pools=pools, store=store, forward=True):
            older.undo()
            async with Scheduler(pools=pools, store=store, forward=True) as standby:
                with pytest.raises(errors.UnsupportedError):
                    await standby.submit(sequence="s")
                with pytest.raises(errors.UnsupportedError):
                    await standby.put_schedule("tick", "@daily", sequence="s")


async def test_wrong_combination_names_its_field():
    """As on a server."""
    async with Scheduler(pools=[Pool("default")]) as scheduler:
        with pytest.raises(errors.CronoqError, match="supersede"):
            await scheduler.submit(supersede="waiting")


async def test_next_member_waits_for_a_compensation_across_a_restart_and_a_deletion(tmp_path):
    """The cancelled deploy is gone, and only its subtask still compensates."""
    log, is_up, taking_down = [], asyncio.Event(), asyncio.Queue()

    async def deploy(version: int, task: cronoq.Attempt):
        await task.subtask(cronoq.TaskSpec("site", version))

    async def site(version: int, task: cronoq.Attempt):
        await task.compensate("down", cronoq.TaskSpec("down", version))
        await task.step("up", log.append, f"up {version}")
        is_up.set()
        await task.sleep("warm up", 3600 if version == 1 else 0)

    async def down(version: int, task: cronoq.Attempt):
        taking_down.put_nowait(task.task_id)
        await task.receive("go")
        log.append(f"down {version}")

    pools = [Pool("default", {"deploy": deploy, "site": site, "down": down}, slots=4)]
    store = SqliteStore(tmp_path / "q.db")
    async with Scheduler(pools=pools, store=store) as scheduler:
        first = await scheduler.submit(1, kind="deploy", sequence="site")
        await is_up.wait()
        second = await scheduler.submit(2, kind="deploy", sequence="site", supersede="all")
        compensation = await taking_down.get()
        await scheduler.delete(first)
    async with Scheduler(pools=pools, store=store) as scheduler:
        assert (await scheduler.get(second)).sequence_head == first
        await scheduler.signal(compensation, "go")
        await scheduler.result(second)

    assert log == ["up 1", "down 1", "up 2"]
