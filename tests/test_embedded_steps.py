"""Steps, sleeps, signals and subtasks in the embedded scheduler."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import timedelta

import pytest

import cronoq
from cronoq import errors
from cronoq_server import Pool, Scheduler
from cronoq_server.engine import Status
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing import ManualClock


async def test_order_waits_for_days_and_outlives_its_scheduler():
    """The signal is still a duplicate after the task has ended."""
    charged = []

    async def order(boxes: list[str], task: cronoq.Attempt):
        await task.step("charge", charged.append, task.task_id)
        approval = await task.receive("approved")
        labels = await task.all(*(task.subtask("label", box, name=box) for box in boxes))
        await task.sleep("trial", timedelta(days=2))
        return [approval, *labels]

    disk, clock = MemoryDisk(), ManualClock()
    pools = [Pool("default", {"order": order, "label": str.upper}, slots=1)]
    async with Scheduler(pools=pools, store=MemoryStore(disk), clock=clock) as scheduler:
        task = await scheduler.submit(["a", "b"], kind="order", key="order")
        await clock.advance(seconds=1)
        assert (await scheduler.get(task)).waiting_for == ("signal approved",)
        assert await scheduler.signal("order", "approved", 7, id="event")
        await clock.advance(seconds=1)
        assert (await scheduler.get(task)).status is Status.SCHEDULED
    await clock.advance(hours=48)
    async with Scheduler(pools=pools, store=MemoryStore(disk), clock=clock) as scheduler:
        assert await scheduler.result(task) == [7, "A", "B"]
        assert not await scheduler.signal(task, "approved", 7, id="event")
        with pytest.raises(errors.TaskEndedError):
            await scheduler.signal(task, "approved")
    assert charged == [task]


async def test_thread_records_steps_until_the_journal_is_full():
    """The step that passes the limit does not return."""
    returned = []

    def count(task: cronoq.Attempt):
        for number in range(5):
            returned.append(task.step_blocking(f"step-{number}", abs, number))

    settings = {"limits": {"max_journal_rows": 3}}
    async with Scheduler(pools=[Pool("default", count)], settings=settings) as scheduler:
        with pytest.raises(cronoq.TaskFailedError, match="max_journal_rows"):
            await scheduler.result(await scheduler.submit())
    assert returned == [0, 1, 2]


async def test_stop_suspends_a_handler_between_two_steps():
    """The next scheduler goes on with the second step."""
    began, finish, ran = asyncio.Event(), asyncio.Event(), []

    async def work(name):
        ran.append(name)
        began.set()
        await finish.wait()

    async def handler(task: cronoq.Attempt):
        for name in "ab":
            await task.step(name, work, name)

    disk, pools = MemoryDisk(), [Pool("default", handler)]
    async with Scheduler(pools=pools, store=MemoryStore(disk)) as scheduler:
        task = await scheduler.submit(retry={"max_attempts": 1})
        await began.wait()
        finish.set()
    assert ran == ["a"]
    async with Scheduler(pools=pools, store=MemoryStore(disk)) as scheduler:
        await scheduler.result(task)
    assert ran == ["a", "b"]


async def test_missing_row_fails_the_task():
    """It is not taken for a wait or a step that never happened."""

    class LossyStore(MemoryStore):
        async def load_journal(self, task_id):
            return (await super().load_journal(task_id))[:-1]

    async def handler(task: cronoq.Attempt):
        await task.step("too large for a lease", bytes, 20_000)
        await task.sleep("nap", 0)

    async with Scheduler(
        pools=[Pool("default", handler)], store=LossyStore(MemoryDisk())
    ) as scheduler:
        with pytest.raises(cronoq.TaskFailedError, match="can't read"):
            await scheduler.result(await scheduler.submit())


async def test_mistyped_signals_can_be_found_and_corrected():
    """A wrong name is shown; a wrong payload is forgotten by a redrive."""

    async def refund(task: cronoq.Attempt):
        return [await task.receive("approved", bool), await task.receive("amount", int)]

    clock = ManualClock()
    async with Scheduler(pools=[Pool("default", {"refund": refund})], clock=clock) as scheduler:
        task = await scheduler.submit(None, kind="refund")
        for name in "approved", "sum", "sum":
            await scheduler.signal(task, name, True)
        await clock.advance(seconds=1)
        assert (await scheduler.get(task)).waiting_for == ("signal amount", "(unread signal sum)")
        await scheduler.signal(task, "amount", "seven")
        with pytest.raises(errors.TaskFailedError, match="not decodable"):
            await scheduler.result(task)
        await scheduler.retry(task)
        await scheduler.signal(task, "amount", 7)
        assert await scheduler.result(task) == [True, 7]


async def test_a_step_is_retried_and_a_failed_order_is_compensated_and_redriven():
    """A plain redrive is refused afterwards; one from the start runs everything again."""
    effects, is_down = [], True

    def pay():
        effects.append("pay")
        if is_down:
            raise ConnectionError

    async def order(task: cronoq.Attempt):
        await task.compensate("release", "release", "released")
        await task.step("book", effects.append, "book")
        await task.step(cronoq.Step("pay", retries=1), pay)

    clock = ManualClock()
    pools = [Pool("default", {"order": order, "release": lambda text: effects.append(text)})]
    async with Scheduler(pools=pools, clock=clock) as scheduler:
        task = await scheduler.submit(kind="order", retry={"max_attempts": 1})
        await clock.advance(hours=1)
        assert (await scheduler.wait(task)).status is Status.FAILED
        assert effects == ["book", "pay", "pay", "released"]
        assert [one.spec.kind async for one in scheduler.list(starter=task)] == ["release"]
        with pytest.raises(errors.NotRedrivableError):
            await scheduler.retry(task)
        preview = await scheduler.redrive(task, from_start=True, dry_run=True)
        assert (preview.repeated_steps, len(effects)) == (("book",), 4)
        is_down = False
        await scheduler.redrive(task, from_start=True)
        await scheduler.result(task)
        assert effects[4:] == ["book", "pay"]


async def test_a_step_that_finishes_after_a_cancel_is_redriven_with_the_same_key():
    """Its result comes too late to be recorded. The step before it is not repeated."""
    booked, keys, is_charging = [], [], asyncio.Event()

    async def charge(key: str):
        if not is_charging.is_set():
            is_charging.set()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        keys.append(key)

    async def order(task: cronoq.Attempt):
        await task.step("book", booked.append, "room")
        await task.step("charge", charge, task.idempotency_key("charge"))

    async with Scheduler(pools=[Pool("default", {"order": order})]) as scheduler:
        task = await scheduler.submit(kind="order")
        await is_charging.wait()
        assert await scheduler.cancel(task)
        await scheduler.redrive(task)
        await scheduler.result(task)
    assert booked == ["room"]
    assert keys == [keys[0]] * 2


async def test_an_endless_task_restarts_until_it_is_cancelled_by_force():
    """Its compensation is skipped."""
    totals = asyncio.Queue()

    async def total(so_far: int, task: cronoq.Attempt):
        await task.compensate("undo", "undo")
        await task.step("note", totals.put_nowait, so_far)
        winner = await task.first("next", task.receive("add", int), task.sleep("idle", 60))
        await task.restart(so_far + (winner.value or 100))

    clock = ManualClock()
    async with Scheduler(pools=[Pool("default", {"total": total})], clock=clock) as scheduler:
        task = await scheduler.submit(0, kind="total")
        for amount in (1, 2):
            await scheduler.signal(task, "add", amount)
        assert [await totals.get() for _ in range(3)] == [0, 1, 3]
        await clock.advance(seconds=61)
        assert await totals.get() == 103
        assert await scheduler.cancel(task, force=True)
        assert (await scheduler.get(task)).status is Status.CANCELLED
        assert not [one async for one in scheduler.list(starter=task)]


@pytest.mark.parametrize(
    "record",
    [
        lambda task: task.step_blocking("a", int),
        lambda task: task.changed_blocking("a", before="b"),
        lambda task: task.compensate_blocking("a", "undo"),
    ],
)
async def test_a_sync_handler_cannot_record_under_a_manual_clock(record):
    """The task fails with the cause and the remedy, even if the handler catches the error."""

    def handle(task: cronoq.Attempt):
        with contextlib.suppress(Exception):
            record(task)

    async with Scheduler(pools=[Pool("default", handle)], clock=ManualClock()) as scheduler:
        with pytest.raises(cronoq.TaskFailedError, match=r"async handler.*manual clock"):
            await scheduler.result(await scheduler.submit())


async def test_a_sync_handler_can_wait_under_a_manual_clock():
    """A wait suspends the task, so it does not block the event loop."""

    def handle(task: cronoq.Attempt):
        return task.subtask_blocking("child") if task.kind == "parent" else 7

    async with Scheduler(pools=[Pool("default", handle)], clock=ManualClock()) as scheduler:
        assert await scheduler.result(await scheduler.submit(kind="parent")) == 7
