"""Injects one fault repeatedly at random moments under load, and checks after each time.

Every acknowledged task must have succeeded once, with no write under a stale epoch.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import msgspec

from tests.e2e.audit import check
from tests.e2e.backend import Waits, postgres_backend, sqlite_backend
from tests.e2e.faults import Backend, Fault, FaultContext
from tests.e2e.features.load import Settings
from tests.e2e.features.process import features, install_outbox, server_config
from tests.e2e.features.webhook import webhook_address
from tests.e2e.load import Load
from tests.e2e.replicas import replicas
from tests.stores.pg import Cluster

CONNECTS_MAX = 12
"""The most connections that one client or worker may open within a second."""


class Scenario(msgspec.Struct, frozen=True):
    """How a fault is injected.

    It happens `times` times, with at most `between` submits in between and at least `submits` in
    all. Callers `pause` between submits. One fault and its recovery may take `timeout` seconds.
    With `features`, that load runs too, and needs a cluster for its outbox. `prefetch` is that
    of the workers.
    """

    times: int
    submits: int = 0
    between: int = 200
    waits: Waits = Waits()
    pause: float = 0.03
    timeout: float = 120.0
    workers: int = 1
    features: bool = False
    prefetch: int = 0


class Report(msgspec.Struct, frozen=True):
    """The outcome of a scenario.

    `connects` counts the connections in the busiest second, and `silences` has the longest time
    without an acknowledgement after each fault, in seconds. `features` has that load's counts.
    """

    fault: str
    store: str
    injections: int
    tasks: int
    occurrences: int
    terms: int
    connects: int
    silences: list[float]
    features: Counter[str]

    def summary(self) -> dict[str, Any]:
        """The figures that a campaign prints."""
        ordered = sorted(self.silences)
        kept = {name: getattr(self, name) for name in self.__struct_fields__ if name != "silences"}
        return kept | {
            "silence_median_s": round(ordered[len(ordered) // 2], 2),
            "silence_longest_s": round(ordered[-1], 2),
        }


async def run_scenario(
    fault: Fault,
    store: str,
    directory: Path,
    scenario: Scenario,
    rng: random.Random,
    *,
    cluster: Cluster | None = None,
) -> Report:
    """Runs a scenario on `sqlite` or, with a cluster, `postgres`, in an empty directory.

    It raises AssertionError for a violated invariant, and `NoSmallDisk` if it needs one.
    """
    async with AsyncExitStack() as stack:
        backend: Backend
        if store == "sqlite":
            backend = stack.enter_context(
                sqlite_backend(directory, scenario.waits, fault.small_disk)
            )
        else:
            assert cluster is not None
            schema = fault.name.replace("-", "_")
            backend = await stack.enter_async_context(
                postgres_backend(
                    cluster,
                    schema,
                    scenario.waits,
                    small=fault.small_disk,
                    lossy=fault.lossy,
                )
            )
        outbox = ""
        if scenario.features:
            assert cluster is not None
            await install_outbox(outbox := cluster.tcp_url)
        webhook = webhook_address()
        further = server_config(outbox, webhook) if outbox else ""
        started = replicas(directory, backend.store, backend.replicas, further)
        balancer, group = await stack.enter_async_context(started)
        await backend.audit.begin()
        beside = None
        if outbox:
            metrics = [server.metrics_url for server in group.servers]
            settings = Settings([balancer.address], metrics, outbox, webhook, str(rng.random()))
            beside = await stack.enter_async_context(features(settings))
        load = Load(
            balancer.address,
            directory,
            pause=scenario.pause,
            workers=scenario.workers,
            prefetch=scenario.prefetch,
        )
        await stack.enter_async_context(load)
        context = FaultContext(backend, group, load, scenario.waits)
        try:
            silences = [
                await _inject(fault, context, load, scenario, rng) for _ in range(scenario.times)
            ]
            async with asyncio.timeout(scenario.timeout):
                await load.advance(max(0, scenario.submits - len(load.acknowledged)))
                occurrences = await load.check()
            used = await beside.check() if beside else Counter()
            terms = check(await backend.audit.rows())
            assert all(server.is_up for server in group.servers), "a server has ended by itself"
            parties = 1 + scenario.workers + 2 * scenario.features
            assert balancer.busiest_second() <= CONNECTS_MAX * parties
        except (AssertionError, TimeoutError) as error:
            for server in group.servers:
                error.add_note(server.log_tail())
            raise
        connects = balancer.busiest_second()
        tasks = len(load.acknowledged)
        return Report(
            fault.name, store, scenario.times, tasks, occurrences, terms, connects, silences, used
        )


async def _inject(
    fault: Fault, context: FaultContext, load: Load, scenario: Scenario, rng: random.Random
) -> float:
    """Injects the fault once, and returns the length of the outage."""
    async with asyncio.timeout(scenario.timeout):
        await load.advance(rng.randrange(scenario.between))
        injected = time.monotonic()
        await fault.inject(context)
        await load.advance(50)
        silence = load.longest_silence(injected)
        await load.settle()
        check(await context.backend.audit.rows())
    return silence
