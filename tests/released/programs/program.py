"""Uses the Python SDK of release 0.3.0. Frozen: see ../test_programs.py."""

import asyncio
import contextlib
import os
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from pytest import raises

import cronoq
from cronoq import Attempt, TaskFilter, TaskSpec, TaskStatus, blocking, errors, testing

ENDPOINT, TOKEN = os.environ["CRONOQ_ENDPOINT"], os.environ["CRONOQ_TOKEN"]
seen = set()


@dataclass
class Order:
    count: int
    cents: int


@contextlib.contextmanager
def note(attempt):
    seen.add(attempt.kind)
    yield


codec = cronoq.TransformingCodec(cronoq.MsgpackCodec(), [cronoq.ZlibTransform(min_bytes=64)])
worker = cronoq.Worker(
    endpoint=ENDPOINT, token=TOKEN, slots=4, name="shop", labels={"zone": "a"}, codec=codec,
    interceptors=[note], drain_timeout=5, on_connect=lambda _: seen.add("connected"),
)
app = cronoq.App(slots=2)


@worker.handler("price")
def price(order: Order) -> int:
    return order.count * order.cents


@worker.handler("total")
async def total(attempt: Attempt) -> int:
    attempt.progress("adding", fraction=0.5)
    return sum([await attempt.output(parent, int) for parent in attempt.parents])


@worker.handler("echo")
async def echo(value, attempt):
    if value == "again" and attempt.number == 1:
        raise cronoq.Retryable("later", retry_after=timedelta(milliseconds=1))
    ends = {"failed": cronoq.Permanent, "cancelled": cronoq.Cancel, "dead_lettered": OSError}
    if value in ends:
        raise ends[value]("no")
    return value


@app.task(retries=2, timeout=30)
async def add(left: int, right: int = 1) -> int:
    return left + right


async def run_tasks(client):
    task = await client.submit(
        "price", Order(2, 50), key="a", priority=cronoq.Priority.HIGH, tags={"t": "1"},
        labels={"zone": "a"}, resources={"db": 1}, tenant="shop", timeout=30, deadline_in=60,
        retry=cronoq.RetryPolicy(max_attempts=5, jitter=False), expires_in=timedelta(hours=1),
    )
    assert await task.result(int, timeout=60) == 100
    assert (await client.submit("price", key="a")).duplicate
    info = await client.get("a")
    assert (info.id, info.max_attempts, info.tags, info.tenant) == (task.id, 5, {"t": "1"}, "shop")
    assert info.status is TaskStatus.SUCCEEDED and info.status.is_terminal
    batch = await client.submit_batch([
        TaskSpec("total", deps=[task, cronoq.Dep("b", cronoq.EdgeCond.ON_COMPLETE)]),
        TaskSpec("price", Order(1, 5), key="b"),
    ])
    assert [client.decode(one) for one in await client.wait_many(batch)] == [105, 5]
    for value in ("again", b"\0\xff", "é" * 500, None):
        assert await (await client.submit("echo", value, key=cronoq.new_key())).result() == value
    for status in ("failed", "cancelled", "dead_lettered"):
        with raises(cronoq.TaskFailedError) as caught:
            await (await client.submit("echo", status)).result()
        assert caught.value.status == f"{caught.value.status}" == status
    assert (await client.detail(caught.value.task_id)).attempts[0].worker == "shop"
    async with contextlib.aclosing(client.watch(ids=[task.id])) as events:
        assert (await anext(events)).key == "a"


async def operate(client):
    idle, refused = await client.submit_many([TaskSpec("x", pool="idle"), TaskSpec("x", pool="no")])
    assert refused.reason is cronoq.ErrorReason.POOL_UNKNOWN
    with raises(errors.WaitTimeoutError):
        await idle.wait(timeout=0.01)
    wanted = TaskFilter(pools=["idle"], statuses=[TaskStatus.READY])
    assert [one.id async for one in client.list(wanted, page_size=1)] == [idle.id]
    assert await idle.cancel() and await client.retry(idle.id)
    assert (await client.bulk(cronoq.BulkAction.CANCEL, wanted)).changed == 1
    assert await client.delete(idle.id)
    with raises(errors.TaskUnknownError):
        await client.get(idle.id)
    await client.put_schedule(cronoq.ScheduleSpec(
        name="s", cron="0 3 29 2 *", tz="Europe/Berlin", template=TaskSpec("echo", "tick"),
        overlap=cronoq.Overlap.ALLOW, catch_up=cronoq.CatchUp.NONE,
    ))
    assert [one.hour for one in await client.preview_schedule("s", count=2)] == [2, 2]
    assert await client.result(await client.trigger_schedule("s")) == "tick"
    years = datetime(2020, 1, 1, tzinfo=UTC), datetime(2025, 1, 1, tzinfo=UTC)
    assert (await client.backfill_schedule("s", *years, dry_run=True)).created == 2
    await client.pause_schedule("s")
    assert (await client.schedule("s")).schedule.paused
    await client.resume_schedule("s")
    assert [one.paused for one in await client.schedules()] == [False]
    assert await client.remove_schedule("s")
    await client.pause_pool("idle")
    assert [one.name for one in await client.pools() if one.paused] == ["idle"]
    await client.resume_pool("idle")
    assert (await client.set_resource("db", permits=5)).permits == 5
    assert [one.slots for one in await client.workers()] == [4]
    assert (await client.snapshot()).totals.dead_lettered == 1


async def main():
    async with worker, cronoq.Client(ENDPOINT, token=TOKEN, codec=codec, deadline=30) as client:
        await worker.wait_ready()
        await run_tasks(client)
        await operate(client)
    assert seen == {"connected", "price", "total", "echo"}
    assert testing.run_handler_blocking(price, Order(3, 3)).value(int) == 9
    async with app.worker():
        assert await (await add.submit(2, right=3)).result() == 5
    await app.close()


asyncio.run(main())
with blocking.Client(ENDPOINT, token=TOKEN) as sync:
    assert sync.result("a", int) == 100
    assert sync.submit("x", delay=3600).cancel()
print("done")
