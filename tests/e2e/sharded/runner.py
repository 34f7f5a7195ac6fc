"""Injects shard faults one after another under load, and checks the outcome."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.e2e.features.load import Settings
from tests.e2e.features.process import features, install_outbox, server_config
from tests.e2e.features.webhook import webhook_address
from tests.e2e.sharded.cluster import SHARDS, TOKENS, Cluster, sharded
from tests.e2e.sharded.faults import FAULTS, Fault, FaultContext
from tests.e2e.sharded.load import Load
from tests.e2e.sharded.record import NEVER_YET, Record, quantile
from tests.e2e.sharded.views import Views
from tests.e2e.sharded.workers import workers

CALLERS = 64
"""How many callers measure the capacity."""
CAPACITY_S = 5.0
SHARE = 0.1
"""The load, as a share of the capacity."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """The faults to inject, in `rounds` of all; times are in seconds.

    `per_s` is the call rate, by default a tenth of the capacity. One fault and its recovery may
    take `timeout_s`. `delay_s` should be at least about `peer_timeout_s`. For the other fields,
    see `FaultContext`, `Load` and `Views.check`.
    """

    quiet_s: float = 20.0
    between_s: float = 2.0
    per_s: float | None = None
    rounds: int = 1
    faults: tuple[Fault, ...] = FAULTS
    outage_s: float = 20.0
    hold_s: float = 8.0
    delay_s: float = 2.0
    peer_timeout_s: float = 2.0
    timeout_s: float = 120.0
    deadline_s: float = 5.0
    front_deadline_s: float = 20.0
    on_time: bool = True


@dataclass(frozen=True, slots=True)
class Report:
    """The outcome of a scenario; `capacity` is 0 unless it was measured."""

    record: Record
    acknowledged: int
    views: int
    capacity: float
    per_s: float
    features: Counter[str]

    def summary(self) -> dict[str, Any]:
        """The figures that a campaign prints."""
        record = self.record
        disruptions = [one for one in record.disruptions if one.undone < NEVER_YET]
        latencies = record.latencies()
        quiet = latencies.pop("none", [])
        others = sorted(value for values in latencies.values() for value in values)
        return {
            "capacity_per_s": round(self.capacity),
            "calls_per_s": round(self.per_s, 1),
            "calls": len(record.calls),
            "acknowledged": self.acknowledged,
            "answers_over_all": self.views,
            "disruptions": dict(Counter(one.kind for one in record.disruptions)),
            "excused_failures": sum(record.errors().values()),
            "told_after_s": _seconds(one.noticed - one.began for one in disruptions),
            "well_again_after_s": _seconds(one.ended - one.undone for one in disruptions),
            "undisturbed_ms": _figures(quiet),
            "others_disrupted_ms": _figures(others),
            "by_disruption_ms": {kind: _figures(values) for kind, values in latencies.items()},
        }


def _seconds(values: Iterable[float]) -> list[float]:
    return [round(value, 1) for value in values]


def _figures(ordered: Sequence[float]) -> dict[str, float]:
    if not ordered:
        return {"calls": 0}
    shares = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    found = {name: round(quantile(ordered, share), 1) for name, share in shares.items()}
    return {"calls": len(ordered)} | found


async def run_scenario(
    directory: Path,
    store: str,
    commands: Mapping[str, Sequence[str]],
    scenario: Scenario,
    seed: int,
    *,
    log: Callable[[str], object] = str,
    outbox: str = "",
) -> Report:
    """Runs a scenario in an empty directory; `commands` start each pool's worker.

    With the URL of a database for an `outbox`, the features' load runs too, in every shard.
    """
    rng = random.Random(seed)
    if outbox:
        await install_outbox(outbox)
    webhook = webhook_address()
    further = server_config(outbox, webhook) if outbox else ""
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            sharded(directory, store, peer_timeout=scenario.peer_timeout_s, further=further)
        )
        try:
            log("all servers run")
            async with asyncio.timeout(scenario.timeout_s):
                working = await stack.enter_async_context(workers(cluster, commands, rng))
            log("all workers have found their shards")
            beside = None
            if outbox:
                settings = _settings(cluster, outbox, webhook, seed)
                beside = await stack.enter_async_context(features(settings))
            load = await stack.enter_async_context(
                Load(
                    cluster,
                    seed,
                    deadline=scenario.deadline_s,
                    front_deadline=scenario.front_deadline_s,
                )
            )
            views = await stack.enter_async_context(Views(cluster, load.record))
            async with asyncio.timeout(scenario.timeout_s):
                await views.agree()
            views.forget()  # servers have still looked for each other
            capacity = 0.0 if scenario.per_s else await load.capacity(CALLERS, CAPACITY_S)
            load.record.calls.clear()  # as busy as can be
            per_s = scenario.per_s or SHARE * capacity
            log(f"{capacity:.0f} submissions a second at most, {per_s:.0f} calls a second from now")
            running = asyncio.create_task(load.run(per_s))
            stack.push_async_callback(_end, running)
            context = FaultContext(
                cluster, load.record, views, scenario.outage_s, scenario.hold_s, scenario.delay_s
            )
            await _inject(context, scenario, rng, log)
            load.stop()
            async with asyncio.timeout(scenario.timeout_s):
                await running
                await load.check()
            used = await beside.check() if beside else Counter()
            working.check()
            views.check(on_time=scenario.on_time)
            unexcused = load.record.unexcused()
            assert not unexcused, f"{len(unexcused)} calls failed that nothing concerned: " + str(
                unexcused[:5]
            )
        except (AssertionError, TimeoutError, RuntimeError) as error:
            error.add_note(cluster.log_tail())
            raise
        return Report(load.record, len(load.acknowledged), len(views.seen), capacity, per_s, used)


def _settings(cluster: Cluster, outbox: str, webhook: str, seed: int) -> Settings:
    servers = [server for group in cluster.groups.values() for server in group.servers]
    metrics = [f"https://127.0.0.1:{server.http_port}/metrics" for server in servers]
    pools = [pools[0] for _, pools in SHARDS.values()]
    return Settings(
        [cluster.front.address], metrics, outbox, webhook, str(seed), pools, TOKENS, str(cluster.ca)
    )


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def _inject(
    context: FaultContext, scenario: Scenario, rng: random.Random, log: Callable[[str], object]
) -> None:
    await asyncio.sleep(scenario.quiet_s)
    count = len(scenario.faults)
    for fault in [
        one for _ in range(scenario.rounds) for one in rng.sample(scenario.faults, count)
    ]:
        shard = rng.choice(list(SHARDS))
        began = time.monotonic()
        async with asyncio.timeout(scenario.timeout_s):
            await fault(context, shard)
        log(f"{context.record.disruptions[-1].kind}: {shard}, {time.monotonic() - began:.1f} s")
        await asyncio.sleep(scenario.between_s)
