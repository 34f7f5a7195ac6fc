"""Tells a running worker that the server no longer has a schedule as the worker declares it.

A worker that starts cannot tell an earlier version of its program from another program with the
same schedule names. Only the latter keeps running, so it is the one that reports the loss.
"""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Callable, Sequence

from cronoq._safe_logger import SafeLogger
from cronoq.client import Client
from cronoq.errors import CronoqError, PermissionDeniedError
from cronoq.spec import ScheduleSpec

from ._schedules import says_the_same

logger = SafeLogger("cronoq.worker")

_ROUND_S = 60.0
_READS_PER_ROUND = 10  # Every worker reads, and a listing lacks the templates.


class ScheduleWatch:
    """Warns once of each loss. It saves nothing, since that could undo a deploy."""

    def __init__(
        self,
        connect: Callable[[], Client],
        specs: Sequence[ScheduleSpec],
        advice: str,
        takeover: tuple[str, str] | None = None,
    ) -> None:
        """Does not connect yet.

        Args:
            connect: Makes a client that may read schedules.
            specs: The declared schedules; each names its pool.
            advice: How to keep two programs apart.
            takeover: The name of a schedule that stands in for all, and what to say of it.
        """
        self._connect, self._advice, self._takeover = connect, advice, takeover
        self._specs = collections.deque(specs)
        self._losses: dict[str, str] = {}

    async def run(self) -> None:
        """Checks every minute, until it is cancelled."""
        while self._specs:
            await asyncio.sleep(_ROUND_S)
            try:
                await self.check()
            except PermissionDeniedError:  # The worker has said that it may not save them.
                return
            except CronoqError:  # The worker logs an outage itself.
                continue

    async def check(self) -> None:
        """Looks for all schedules, and compares the next few in full."""
        async with self._connect() as client:
            listed = await client.schedules()
            names = {info.name for info in listed}
            places = {(info.name, info.pool) for info in listed}
            if self._takeover is not None:
                name, notice = self._takeover
                self._note(name, notice if name in names else "")
                if name in names:
                    return
            self._specs.rotate(-_READS_PER_ROUND)
            for index, spec in enumerate(self._specs):
                if (spec.name, spec.template.pool) not in places:
                    if not listed.unavailable_shards:
                        self._lost(spec, "in another pool" if spec.name in names else "missing")
                elif index < _READS_PER_ROUND:
                    there = await client.schedule(spec.name, pool=spec.template.pool)
                    if says_the_same(spec, there.spec, client.options.codec):
                        self._note(spec.name, "")
                    else:
                        self._lost(spec, "changed")

    def _lost(self, spec: ScheduleSpec, state: str) -> None:
        self._note(
            spec.name,
            f"the schedule {spec.name} is {state}, so the server does not run it as this worker "
            f"declares it; unless a deploy or an operator has caused that, {self._advice}",
        )

    def _note(self, name: str, loss: str) -> None:
        if loss and loss != self._losses.get(name):
            logger.warning("%s", loss)
        self._losses[name] = loss
