"""Uses the embedded scheduler of release 0.3.0. Frozen: see ../test_programs.py."""

import asyncio
import contextlib
import functools
from datetime import UTC, datetime, timedelta

from pytest import raises

from cronoq_server import (
    Attempt, Cancel, MemoryStore, Permanent, Pool, Retryable, Scheduler, SchedulerError,
    SqliteStore, TaskFailed, TaskOptions,
)
from cronoq_server.engine import ErrorReason, Status, TaskFilter
from cronoq_server.runtime import WatchFilter
from cronoq_server.testing import ManualClock


async def echo(value: "OnlyKnownToTypeCheckers", attempt: Attempt):
    if value == "again" and attempt.number == 1:
        raise Retryable("later", retry_after=0.001)
    if value == "cancel itself":
        attempt.cancel()
    ends = {"FAILED": Permanent, "CANCELLED": Cancel, "DEAD_LETTERED": OSError}
    if value in ends:
        raise ends[value]("no", 7)
    return value


def describe(prefix, value, ctx):
    assert isinstance(ctx, Attempt) and ctx.has_begun and not ctx.is_cancelled
    return [prefix, value, ctx.kind, ctx.key, ctx.pool, ctx.tags, ctx.content_type, ctx.parents]


HANDLERS = {"echo": echo, "describe": functools.partial(describe, "p"), "upper": str.upper, "max": max}
POOLS = [Pool("default", HANDLERS, 4, {"retry": {"initial_backoff_s": 0.01}}), Pool("idle")]


async def run_tasks(scheduler):
    for value in ("again", b"\0\xff", None, 1.5):
        assert await scheduler.result(await scheduler.submit(value, kind="echo"), 60) == value
    for name in ("FAILED", "CANCELLED", "DEAD_LETTERED"):
        with raises(TaskFailed) as caught:
            await scheduler.result(await scheduler.submit(name, kind="echo"))
        assert caught.value.result.status == Status[name]
    task = await scheduler.submit("cancel itself", kind="echo")
    assert (await scheduler.wait(task)).status == Status.CANCELLED
    options = TaskOptions(
        kind="describe", key="b", deps=["a"], tags={"t": "1"}, priority=2, resources={"db": 1},
        timeout=timedelta(seconds=30), not_before=datetime(2020, 1, 1, tzinfo=UTC), tenant="shop",
        retry={"max_attempts": 5, "initial_backoff": 1, "jitter": False},
    )
    first, second = await scheduler.submit_batch([([1, 3], {"kind": "max", "key": "a"}), (1, options)])
    described = ["p", 1, "describe", "b", "default", {"t": "1"}, "application/json", [first]]
    assert (await scheduler.result("a"), await scheduler.result("b")) == (3, described)
    [view] = [one async for one in scheduler.list(TaskFilter(tags=(("t", "1"),)))]
    assert (view.task_id, view.spec.key, view.attempts_max) == (second, "b", 5)
    async with contextlib.aclosing(scheduler.watch(WatchFilter(ids=(first,)))) as events:
        assert (await anext(events)).status == Status.SUCCEEDED
    idle = await scheduler.submit(pool="idle")
    with raises(SchedulerError) as caught:
        await scheduler.wait(idle, timeout=0.01)
    assert caught.value.reason is ErrorReason.WAIT_TIMEOUT
    for call in (scheduler.cancel, scheduler.retry, scheduler.cancel, scheduler.delete):
        assert await call(idle)
    for wrong in ({"colour": "red"}, {"payload": object()}, {"not_before": datetime(2030, 1, 1)}):
        with raises(TypeError):
            await scheduler.submit(**wrong)


async def main():
    store = SqliteStore("embedded.db", {"lock_poll_s": 0.01})
    settings = {"resources": [{"name": "db", "permits": 1}], "limits": {"max_list": 2}}

    async def standby():
        async with Scheduler(pools=[Pool("default"), Pool("idle", str.upper)], store=store) as second:
            assert second.is_leading
            return await second.result("kept")

    async with Scheduler(pools=POOLS, store=store, settings=settings) as scheduler:
        waiting = asyncio.create_task(standby())
        await scheduler.leading_again()
        await run_tasks(scheduler)
        await scheduler.submit("x", pool="idle", key="kept")
    assert await waiting == "X"

    clock, ran = ManualClock(), []
    async with Scheduler(pools=[Pool("default", ran.append)], store=MemoryStore(), clock=clock) as one:
        await one.put_schedule("s", "0 * * * *", "tick", zone="Europe/Berlin", overlap="queue")
        await one.submit("late", delay=timedelta(hours=1))
        await clock.advance(hours=2)
        assert ran == ["tick", "late", "tick"]
        assert await one.remove_schedule("s")


asyncio.run(main())
print("done")
