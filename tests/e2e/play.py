"""Injects one fault repeatedly at random moments under load, and checks after each time.

Every acknowledged task must have succeeded once, with no write under a stale epoch.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import msgspec

from tests.e2e.audit import judge
from tests.e2e.faults import Fault, Place, Scene
from tests.e2e.load import Load
from tests.e2e.place import Waits, postgres_place, sqlite_place
from tests.e2e.replicas import replicas
from tests.stores.pg import Cluster

CONNECTS_MAX = 12
"""The most connections that one client or worker may open within a second."""


class Plot(msgspec.Struct, frozen=True):
    """How a fault is injected.

    It happens `times` times, with at most `between` submits in between and at least `submits` in
    all. Callers `pause` between submits. One fault and its recovery may take `patience` seconds.
    """

    times: int
    submits: int = 0
    between: int = 200
    waits: Waits = Waits()
    pause: float = 0.03
    patience: float = 120.0
    workers: int = 1


class Report(msgspec.Struct, frozen=True):
    """The outcome of a scenario.

    `connects` counts the connections in the busiest second, and `silences` has the longest time
    without an acknowledgement after each fault, in seconds.
    """

    fault: str
    store: str
    strikes: int
    tasks: int
    occurrences: int
    terms: int
    connects: int
    silences: list[float]

    def summary(self) -> dict[str, Any]:
        """The figures that a campaign saves."""
        ordered = sorted(self.silences)
        kept = {name: getattr(self, name) for name in self.__struct_fields__ if name != "silences"}
        return kept | {
            "silence_median_s": round(ordered[len(ordered) // 2], 2),
            "silence_longest_s": round(ordered[-1], 2),
        }


async def play(
    fault: Fault,
    store: str,
    directory: Path,
    plot: Plot,
    chance: random.Random,
    *,
    cluster: Cluster | None = None,
) -> Report:
    """Runs a scenario on `sqlite` or, with a cluster, `postgres`, in an empty directory.

    It raises AssertionError for a violated invariant, and `NoSmallDisk` if it needs one.
    """
    async with AsyncExitStack() as stack:
        place: Place
        if store == "sqlite":
            place = stack.enter_context(sqlite_place(directory, plot.waits, fault.small_disk))
        else:
            assert cluster is not None
            schema = fault.name.replace("-", "_")
            place = await stack.enter_async_context(
                postgres_place(
                    cluster,
                    schema,
                    plot.waits,
                    small=fault.small_disk,
                    lossy=fault.lossy,
                )
            )
        started = replicas(directory, place.store, place.replicas)
        balancer, group = await stack.enter_async_context(started)
        await place.audit.begin()
        load = Load(balancer.address, directory, pause=plot.pause, workers=plot.workers)
        await stack.enter_async_context(load)
        scene = Scene(place, group, load, plot.waits)
        try:
            silences = [await _strike(fault, scene, load, plot, chance) for _ in range(plot.times)]
            async with asyncio.timeout(plot.patience):
                await load.goes_on(max(0, plot.submits - len(load.acknowledged)))
                occurrences = await load.judge()
            terms = judge(await place.audit.rows())
            assert all(server.is_up for server in group.servers), "a server has ended by itself"
            assert balancer.busiest_second() <= CONNECTS_MAX * (1 + plot.workers)
        except (AssertionError, TimeoutError) as error:
            for server in group.servers:
                error.add_note(server.last_words())
            raise
        connects = balancer.busiest_second()
        tasks = len(load.acknowledged)
        return Report(fault.name, store, plot.times, tasks, occurrences, terms, connects, silences)


async def _strike(
    fault: Fault, scene: Scene, load: Load, plot: Plot, chance: random.Random
) -> float:
    """Injects the fault once, and returns the length of the outage."""
    async with asyncio.timeout(plot.patience):
        await load.goes_on(chance.randrange(plot.between))
        struck = time.monotonic()
        await fault.strike(scene)
        await load.goes_on(50)
        silence = load.longest_silence(struck)
        await load.settle()
        judge(await scene.place.audit.rows())
    return silence
