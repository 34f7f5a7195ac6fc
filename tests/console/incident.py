"""An incident made with real clients and workers: five problems at once."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import cronoq
from cronoq import Attempt, Client, RetryPolicy, ScheduleSpec, TaskSpec, Worker
from tests.api.conftest import Edge

CONFIG = """
[[pools]]
name = "default"
[[pools]]
name = "exports"
lease_ttl_s = 3600
[[pools]]
name = "gpu"
[[resources]]
name = "customer_calls"
permits = 1
per_value = true
"""


async def until(condition) -> None:
    """Asks the server again and again; each question is a round trip."""
    async with asyncio.timeout(60):
        while not await condition():
            pass


async def retrying(client: Client) -> None:
    """Three invoices, one with a tenant, fail once and wait an hour for their next attempt."""
    late = RetryPolicy(initial_backoff=3600, max_backoff=3600, jitter=False)
    await client.submit_batch(
        [TaskSpec("invoice", 1, tenant=name, retry=late) for name in ("shop-0", "", "")]
    )

    async def have_failed() -> bool:
        wanted = cronoq.TaskFilter(statuses=[cronoq.TaskStatus.RETRYING])
        return len(await client.list(wanted).first()) == 3

    await until(have_failed)


def _look_up_tax(number: int) -> None:
    raise ConnectionError(f"tax service answered HTTP 503 for invoice {number}")


@asynccontextmanager
async def working(edge: Edge, repaired: asyncio.Event) -> AsyncIterator[Client]:
    """A client, and a worker whose invoices fail until `repaired` is set."""
    worker = Worker(endpoint=str(edge.server.address), name="billing-1", slots=50)

    @worker.handler("invoice")
    async def invoice(number: int, task: Attempt) -> str:
        task.log(f"rendering invoice {number}")
        if number < 0:
            raise cronoq.Permanent("the customer has no address")
        if not repaired.is_set():
            _look_up_tax(number)
        return "sent"

    @worker.handler("order")
    async def order(_number: int, task: Attempt) -> int:
        task.log("<b>began</b>")
        await task.step("charge", lambda: {"amount": 12})
        await task.subtask("invoice", 1)
        approval = await task.receive("approved", dict, timeout=86_400)
        task.log("approved late", level=logging.WARNING)
        await task.emit("on its way")
        return approval["by"]

    running = asyncio.create_task(worker.run())
    try:
        async with Client(str(edge.server.address)) as client:
            yield client
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


@asynccontextmanager
async def incident(edge: Edge, repaired: asyncio.Event) -> AsyncIterator[Client]:
    """Invoices fail, one tenant crowds out another, a label is missing, a schedule overlaps."""
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(working(edge, repaired))
        report = TaskSpec("report", pool="gpu", labels={"card": "h100"})
        await client.put_schedule(ScheduleSpec(name="nightly", cron="* * * * * *", template=report))
        gpu = await edge.worker(pool="gpu", worker_name="gpu-1", labels={"card": "t4"})
        stack.callback(gpu.stream.cancel)
        await client.submit_many([TaskSpec("train", pool="gpu", labels={"card": "h100"})] * 11)

        twice = RetryPolicy(max_attempts=2, initial_backoff=0.001)
        invoices = await client.submit_batch(
            [
                TaskSpec("invoice", n, key=f"inv-{n}", tenant=f"shop-{n % 2}", retry=twice)
                for n in range(-3, 300)
            ]
        )
        await asyncio.gather(*(client.wait(one.id) for one in invoices))

        bulk = TaskSpec("export", pool="exports", tenant="bulk-co")
        limited = TaskSpec("call", pool="exports", resources={"customer_calls:A": 1})
        await client.submit_batch([bulk, *[limited] * 9, *[bulk] * 42])
        await client.submit("export", pool="exports", tenant="customer-42")
        exports = await edge.worker(pool="exports", worker_name="exports-1", slots=3)
        stack.callback(exports.stream.cancel)
        await exports.complete(1, (await exports.leases(3))[0])
        await exports.leases(1)

        async def has_skipped() -> bool:
            return (await client.schedule("nightly")).skipped > 0

        await until(has_skipped)
        yield client
