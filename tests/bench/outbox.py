"""Measures an outbox: commit cost, latency from commit to start, and relay throughput.

The application's PostgreSQL and the server's store both sync every commit.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cronoq import Client, outbox_text
from tests.bench.environment import command_line, describe, print_result, quantile
from tests.bench.system import CONFIG
from tests.bench.worker import WORKING
from tests.outbox.rig import SUBMIT, Shop
from tests.processes import cpu_seconds, running_server, started
from tests.stores.pg import Cluster, running_cluster

WRITERS = 8
PAYLOAD = "x" * 200
PROBES_PER_S = 50


async def commits_per_s(shop: Shop, seconds: float, *, submits: bool) -> int:
    """Transactions that insert one order each."""
    connections = [await shop.connect() for _ in range(WRITERS)]

    async def write(connection: Any) -> int:
        count = 0
        while time.monotonic() < begun + seconds:
            async with connection.transaction():
                await connection.execute("INSERT INTO orders (item) VALUES ($1)", PAYLOAD)
                if submits:
                    await connection.fetchval(SUBMIT, outbox_text("noop", PAYLOAD, pool="quiet"))
            count += 1
        return count

    begun = time.monotonic()
    return round(sum(await asyncio.gather(*map(write, connections))) / (time.monotonic() - begun))


async def starts_ms(shop: Shop, client: Client, until: asyncio.Task[Any]) -> dict[str, float]:
    """From commit to the handler. Results are read afterwards, since asking wakes the relay."""
    rng, committed = random.Random(1), {}
    while not until.done():
        key = await shop.submit("stamp")
        committed[key] = time.monotonic_ns()
        await asyncio.sleep(rng.expovariate(PROBES_PER_S))
    took = sorted([(await client.result(key) - at) / 1e6 for key, at in committed.items()])
    return {f"p{share}": round(quantile(took, share / 100), 1) for share in (50, 99)}


async def seconds_until_gone(shop: Shop, key: str) -> float:
    """Waits for the relay to delete a row."""
    begun = time.monotonic()
    while await shop.admin.fetch("SELECT FROM cronoq_outbox.find($1)", key):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return time.monotonic() - begun


async def measure(options: argparse.Namespace, shop: Shop, client: Client, server: int) -> Any:
    """Latency while idle, then a backlog beside the same probes, then the commit rates."""
    idle = asyncio.create_task(asyncio.sleep(options.seconds))
    result: dict[str, Any] = {"commit_to_start_ms": await starts_ms(shop, client, idle)}
    if options.snapshot:
        await (await shop.connect()).execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    keys = await shop.submit_many(options.rows, pool="quiet", payload=PAYLOAD)
    draining, cpu = asyncio.create_task(seconds_until_gone(shop, keys[-1])), cpu_seconds(server)
    result["commit_to_start_beside_backlog_ms"] = await starts_ms(shop, client, draining)
    result["rows_per_s"] = round(options.rows / await draining)
    result["server_cpu_us_per_row"] = round((cpu_seconds(server) - cpu) * 1e6 / options.rows, 1)
    if (pending := (await client.snapshot()).pending) != options.rows:
        raise RuntimeError(f"{options.rows} rows became {pending} tasks")
    await shop.admin.execute(
        "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text);"
        "GRANT INSERT ON orders TO app"
    )
    for name, submits in ("commits_per_s", False), ("commits_with_submit_per_s", True):
        result[name] = await commits_per_s(shop, options.seconds, submits=submits)
    return result


async def run(options: argparse.Namespace, cluster: Cluster, folder: Path) -> Any:
    """Measures with a server and a worker in processes of their own."""
    async with Shop(cluster) as shop:
        config = CONFIG + shop.outbox(poll_s=0.1)
        store = cluster.url if options.store == "postgres" else "sqlite"
        with (
            running_server(config, store=store, folder=folder) as (server, address, _),
            started(("tests.bench.worker", address, "64"), WORKING),
        ):
            async with Client(address) as client:
                return await measure(options, shop, client, server)


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("outbox", __doc__)
    parser.add_argument("--store", default="sqlite", choices=["sqlite", "postgres"])
    parser.add_argument("--rows", type=int, default=200_000, help="size of the backlog")
    parser.add_argument("--seconds", type=float, default=4, help="for each of the other parts")
    parser.add_argument("--snapshot", action="store_true", help="hold an old snapshot open")
    options = parser.parse_args(arguments)
    names = ("store", "rows", "seconds", "snapshot")
    result = {**describe("outbox"), **{name: getattr(options, name) for name in names}}
    with running_cluster(fsync=True) as cluster, tempfile.TemporaryDirectory() as folder:
        result |= asyncio.run(run(options, cluster, Path(folder)))
    print_result(
        result, [(name, str(value)) for name, value in result.items()], as_json=options.json
    )
    return 0
