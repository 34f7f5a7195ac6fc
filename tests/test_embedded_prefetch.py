"""Prefetching in the embedded scheduler, on a manual clock."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cronoq_server import Attempt, Pool, Scheduler
from cronoq_server.engine import Status
from cronoq_server.testing import ManualClock


class Rig:
    """One slot. Tasks 0 to 7 end at once, 8 blocks, and 9 to 11 are prefetched behind it."""

    def __init__(self) -> None:
        """Makes the scheduler, without entering it."""
        self.clock = ManualClock()
        self.gate = asyncio.Event()
        self.started: list[tuple[int, int]] = []
        self.tasks: list[int] = []
        pool = Pool("default", self._handle, prefetch=8)
        self.scheduler = Scheduler(pools=[pool], clock=self.clock)
        self._may_begin = asyncio.Event()

    async def _handle(self, number: int, attempt: Attempt) -> None:
        await self._may_begin.wait()
        self.started.append((number, attempt.number))
        if number == 8:
            await self.gate.wait()

    @contextlib.asynccontextmanager
    async def blocked(self) -> AsyncIterator[None]:
        """Runs until task 8 blocks."""
        async with self.scheduler:
            for number in range(12):
                timeout = 0.2 if number > 8 else None
                self.tasks.append(await self.scheduler.submit(number, timeout=timeout))
            self._may_begin.set()
            await self.scheduler.result(self.tasks[7])
            await self.clock.advance()
            assert await self.statuses() == [Status.READY] * 3
            assert self.started == [(number, 1) for number in range(9)]
            yield

    async def statuses(self) -> list[Status]:
        """Returns those of the last three tasks."""
        return [(await self.scheduler.get(task)).status for task in self.tasks[9:]]

    async def finish(self) -> list[tuple[int, int]]:
        """Lets task 8 end, and returns the numbers and attempts that ran after it."""
        self.gate.set()
        await self.scheduler.result(self.tasks[-1])
        return self.started[9:]


@pytest.mark.parametrize(("seconds", "is_held"), [(0.9, True), (1.1, False)])
async def test_the_wait_costs_no_timeout_and_no_attempt(seconds: float, is_held: bool) -> None:
    """After a second the tasks are given back, and keep their order."""
    rig = Rig()
    async with rig.blocked():
        await rig.clock.advance(seconds=seconds)
        assert await rig.statuses() == [Status.READY] * 3
        assert bool((await rig.scheduler.get(rig.tasks[9])).worker) == is_held
        assert await rig.finish() == [(9, 1), (10, 1), (11, 1)]


async def test_a_cancel_drops_a_waiting_task() -> None:
    """Its handler is never called."""
    rig = Rig()
    async with rig.blocked():
        await rig.scheduler.cancel(rig.tasks[10])
        await rig.clock.advance()
        assert await rig.finish() == [(9, 1), (11, 1)]


async def test_a_stop_starts_no_waiting_task() -> None:
    """The running one may finish."""
    rig = Rig()
    async with rig.blocked():
        asyncio.get_running_loop().call_soon(rig.gate.set)
    assert rig.started[9:] == []


@pytest.mark.parametrize("options", [{"handler": print, "prefetch": -1}, {"prefetch": 1}])
def test_a_prefetch_that_cannot_be_honoured_is_refused(options: dict[str, Any]) -> None:
    """It is out of range, or the pool has no handler here."""
    with pytest.raises(ValueError, match=r"pools\[0\]\.prefetch: "):
        Scheduler(pools=[Pool("default", **options)])
