"""A worker whose tasks use every kind of journal entry, for tests of the operators' tools."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from cronoq import Attempt, Client, Permanent, RetryPolicy, Step, TaskSpec, TaskStatus, Worker
from tests.api.conftest import Edge


class Shop:
    """Starts tasks, and counts what ran.

    Attributes:
        ran: Calls by the name of the step or compensation.
        broken: The names that fail permanently.
    """

    def __init__(self, client: Client) -> None:
        self.client = client
        self.ran: Counter[str] = Counter()
        self.broken = {"ship", "refund", "audit"}

    async def effect(self, name: str) -> dict[str, str]:
        """The first charge fails, and may be tried again."""
        self.ran[name] += 1
        if name in self.broken:
            raise Permanent(f"{name} is refused")
        if name == "charge" and self.ran[name] == 1:
            raise TimeoutError("the bank does not answer")
        return {"done": name}

    async def failed_order(self) -> int:
        """Charges, is approved, has its invoice written by a subtask, and fails to ship."""
        order = await self.client.submit("order", key="order-1")
        async with asyncio.timeout(60):  # an earlier signal would leave no loser in the journal
            while "approved" not in str((await self.client.get(order.id)).waiting_for):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for name in ("spare", "approved"):
            await self.client.signal(order, name, "yes")
        await self.client.wait(order.id)
        return order.id

    async def failed_trip(self) -> int:
        """Fails after two bookings; one compensation fails too."""
        trip = await self.client.submit("trip", "effect")
        await self.client.wait(trip.id)
        return trip.id

    async def stuck_trip(self) -> int:
        """Stays compensating, since no worker has the kind of its compensations."""
        trip = await self.client.submit("trip", "unserved")
        async with asyncio.timeout(60):
            while not await self.client.list(starter=trip.id).first():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return trip.id

    async def abandoned_trip(self) -> int:
        """Was cancelled by force before its shipping, so that no compensation has run."""
        trip = await self.client.submit("trip", "unconfirmed")
        async with asyncio.timeout(60):
            while (await self.client.get(trip.id)).status != TaskStatus.BLOCKED:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await trip.cancel(force=True)
        return trip.id


@asynccontextmanager
async def shop_of(edge: Edge) -> AsyncIterator[Shop]:
    """Runs the worker."""
    worker = Worker(endpoint=str(edge.server.address), name="shop-1", slots=4)

    @worker.handler("order")
    async def order(_: None, task: Attempt) -> None:
        retries = RetryPolicy(max_attempts=3, initial_backoff=0.05)
        await task.step(Step("charge", retry=retries), shop.effect, "charge")
        await task.first("decision", task.receive("approved", str), task.sleep("late", 3600))
        await task.subtask("effect", "invoice", name="invoice")
        await task.step("ship", shop.effect, "ship")

    @worker.handler("trip")
    async def trip(kind: str, task: Attempt) -> None:
        for step, undo in (("book", "release"), ("pay", "refund")):
            await task.compensate(undo, TaskSpec(kind=kind, payload=undo))
            await task.step(step, shop.effect, step)
        if kind == "unconfirmed":
            await task.receive("confirmed", str)
        await task.step("ship", shop.effect, "ship")

    @worker.handler("stubborn")
    async def stubborn(_: None, task: Attempt) -> None:
        with suppress(Exception):
            await task.step("audit", shop.effect, "audit")
        await task.step("note", shop.effect, "note")
        raise Permanent("the audit failed")

    @worker.handler("contract")
    async def contract(signers: list[str], task: Attempt) -> list[str]:
        if not signers:
            await task.restart([await task.receive("signed", str, name="buyer")])
        waits = [task.receive("signed", str, name=name) for name in ("buyer", "witness")]
        return [*signers, *await task.all(*waits)]

    @worker.handler("effect")
    async def run(name: str) -> dict[str, str]:
        return await shop.effect(name)

    async with Client(str(edge.server.address)) as client:
        shop = Shop(client)
        running = asyncio.create_task(worker.run())
        try:
            yield shop
        finally:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
