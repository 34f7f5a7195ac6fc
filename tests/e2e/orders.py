"""Orders with steps, a sleep, a signal and subtasks, while workers die and leaders are killed."""

from __future__ import annotations

import asyncio
import random
import signal
import sys
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import cronoq
from tests.e2e.replicas import Group, ReplicaProcess
from tests.processes import ROOT
from tests.relay import Relay

PATIENT = cronoq.RetryPolicy(max_attempts=1000)
CALL_DEADLINE_S = 120
ENTRIES = {"reserve", "charge", "cooling off", "approved", "a", "b", "ship"}


@dataclass(frozen=True)
class Plan:
    """How much happens; `deaths` is per worker, of which there are two."""

    orders: int = 200
    deaths: int = 1
    kills: int = 1
    kill_every_s: float = 0.0
    sleep_s: float = 0.2
    seed: int = 1


async def run_scenario(directory: Path, store: str, plan: Plan) -> Counter[str]:
    """Runs all orders to their end, checks them, and returns counts of what happened."""
    counts, log, rng = Counter(), directory / "steps.log", random.Random(plan.seed)
    async with AsyncExitStack() as stack:
        servers = [ReplicaProcess(directory, name, store, "lease_ttl_s = 2\n") for name in "ab"]
        for server in servers:
            stack.push_async_callback(server.kill)
            await server.start()
        balancer = await stack.enter_async_context(Relay([s.port for s in servers]))
        client = await stack.enter_async_context(
            cronoq.Client(balancer.address, deadline=CALL_DEADLINE_S)
        )
        sleeps = [rng.uniform(0, plan.sleep_s) for _ in range(plan.orders)]
        orders = await client.submit_many(
            [cronoq.TaskSpec("order", s, retry=PATIENT) for s in sleeps]
        )
        workers = await stack.enter_async_context(asyncio.TaskGroup())
        died = asyncio.Event()
        for _ in range(2):
            lives = [rng.randint(20, 20 + plan.orders // plan.deaths) for _ in range(plan.deaths)]
            work = _keep_working(balancer.address, log, [*lives, 0], counts, died)
            stack.callback(workers.create_task(work).cancel)
        await died.wait()
        for turn in range(plan.kills + 1):
            share = orders[turn :: plan.kills + 1]
            approvals = asyncio.gather(*(order.signal("approved", order.id) for order in share))
            if turn < plan.kills:
                await _kill_leader(Group(servers), plan.kill_every_s)
                counts["leaders killed"] += 1
            await approvals
        await _check(client, orders, log, counts)
    return counts


async def _kill_leader(group, after_s):
    await asyncio.sleep(after_s)
    leader = await group.leader()
    await leader.kill()
    await leader.start()


async def _keep_working(address, log, lives, counts, died):
    for steps in lives:
        command = (sys.executable, "-m", "tests.e2e.order_worker", address, log, str(steps))
        process = await asyncio.create_subprocess_exec(*command, cwd=ROOT)
        try:
            assert await process.wait() == -signal.SIGKILL
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        counts["workers died"] += 1
        died.set()


async def _check(client, orders, log, counts):
    results = await asyncio.gather(*(order.result() for order in orders))
    assert results == [[order.id, order.id] for order in orders]
    runs = defaultdict(list)
    for task_id, name, attempt in map(str.split, log.read_text().splitlines()):
        runs[int(task_id), name].append(int(attempt))
    for order in orders:
        entries = (await client.detail(order.id)).entries
        names = [each.name for each in entries if each.kind != cronoq.EntryKind.SIGNAL]
        assert sorted(name for name in names if name != "screen") == sorted(ENTRIES), entries
        assert len(entries) == len(names) + 1, "its signal is there once"
        for entry in entries:
            assert entry.state == cronoq.EntryState.DONE, entry
            assert entry.limit_at is None or entry.at >= entry.limit_at, entry
            if entry.kind == cronoq.EntryKind.STEP:
                ran = runs[order.id, entry.name]
                assert max(ran) == int(entry.content), f"{entry} ran after its record: {ran}"
                counts["steps recorded"] += 1
                counts["runs cut off before their record"] += len(ran) - 1
    labels = [each async for each in client.list(cronoq.TaskFilter(kinds=["label"]))]
    assert Counter(each.starter for each in labels) == {order.id: 2 for order in orders}
    counts["orders"] = len(orders)
