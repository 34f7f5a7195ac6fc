"""Handlers whose suspended and failed tasks are in the recorded stores.

Step and wait names are frozen, since the stored journals refer to them.
"""

from __future__ import annotations

from contextlib import suppress

from cronoq import Attempt, Permanent, ReceiveTimeoutError, StepFailedError, Worker

POOL = "flows"
SLEEP_S = 600
MONTH_S = 30 * 86_400


class Workflows:
    """A worker for `POOL`.

    Attributes:
        effects: Every step that succeeded, as `KEY/STEP`; a subtask has its payload as KEY.
        broken: The steps that fail permanently, in the same form.
    """

    def __init__(self, endpoint: str) -> None:
        self.effects: list[str] = []
        self.broken: set[str] = set()
        self.worker = Worker(endpoint=endpoint, pool=POOL, slots=4)
        for kind in ("order", "fan_out", "part", "repaired", "count", "payment", "inbox"):
            self.worker.handler(kind)(getattr(self, kind))

    async def step(self, task: Attempt, owner: str, name: str) -> str:
        """Runs a step that returns its own name."""

        def effect() -> str:
            if f"{owner}/{name}" in self.broken:
                raise Permanent(f"{name} is down")
            self.effects.append(f"{owner}/{name}")
            task.log(f"{name} für {owner}")
            return name

        return await task.step(name, effect)

    async def order(self, owner: str, task: Attempt) -> list[str]:
        """Sleeps, then takes two signals."""
        charge = await self.step(task, owner, "charge")
        await task.sleep("cooling off", SLEEP_S)
        notes = [await task.receive("note", str, name=f"note-{n}") for n in range(2)]
        return [charge, *notes, await self.step(task, owner, "ship")]

    async def fan_out(self, parts: list[str], task: Attempt) -> list[str]:
        """Waits for one subtask per part."""
        return list(await task.all(*(task.subtask("part", part, name=part) for part in parts)))

    async def part(self, owner: str, task: Attempt) -> str:
        """Two steps; the part named `slow` waits for a signal between them."""
        await self.step(task, owner, "charge")
        if owner == "slow":
            await task.receive("go", timeout=MONTH_S)
        await self.step(task, owner, "ship")
        return owner

    async def repaired(self, owner: str, task: Attempt) -> list[str]:
        """Two steps, then a signal."""
        done = [await self.step(task, owner, name) for name in ("charge", "ship")]
        return [*done, await task.receive("go", str)]

    async def count(self, _: str, task: Attempt) -> int:
        """Takes a signal that must be a number."""
        return await task.receive("count", int)

    async def payment(self, owner: str, task: Attempt) -> list[str]:
        """Handles a timeout and a failed step, then ships."""
        with suppress(ReceiveTimeoutError):
            await task.receive("coupon", timeout=0)
        try:
            paid = await self.step(task, owner, "card")
        except StepFailedError:
            paid = await self.step(task, owner, "invoice")
        return [paid, await self.step(task, owner, "ship")]

    async def inbox(self, owner: str, task: Attempt) -> list[str]:
        """Takes three signals, with a step after each."""
        await task.receive("open")
        items = []
        for n in range(3):
            items.append(await task.receive("item", str, name=f"item-{n}"))
            await self.step(task, owner, f"file-{n}")
        return items
