"""A long campaign of faults against three shards of real processes.

`./justw campaign shards [--store sqlite|postgres] [--rounds 3] [--seed 1] [--runs 3] [--save]`
runs a worker in each language, calls at a tenth of the capacity, and the features' load. Shards
lose their leader or all replicas, slow down, or are partitioned. Acknowledged tasks must survive,
calls to healthy shards must succeed and stay fast, and answers must name missing shards.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import tempfile
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cronoq_conformance.languages import build, read_languages

import cronoq
from tests.campaigns._summary import Summary, add_save_option
from tests.e2e.sharded.cluster import POOLS, store_lines
from tests.e2e.sharded.runner import Report, Scenario, run_scenario
from tests.stores.pg import running_cluster

STORES = ("sqlite", "postgres")
LATE_MS = 250.0
LATE_RATIO = 3.0
BROKEN = (AssertionError, TimeoutError, RuntimeError, OSError, cronoq.CronoqError)


def main(arguments: list[str]) -> int:
    """Returns 1 if an invariant was violated or calls were too slow."""
    options = read(arguments)
    commands = asyncio.run(builds(options.lang))
    stores = STORES if options.store == "all" else (options.store,)
    return max(run_store(store, options, commands) for store in stores)


def run_store(
    store: str, options: argparse.Namespace, commands: Mapping[str, tuple[str, ...]]
) -> int:
    """Makes the runs on one store, and returns the exit code."""
    summary = Summary("shards", store)
    rows = []
    for seed in range(options.seed, options.seed + options.runs):
        print(f"{store}, seed {seed}", flush=True)
        try:
            report = run_one(store, seed, options, commands)
        except BROKEN:
            summary.failures += 1
            print(f"BROKEN\n{traceback.format_exc()}", flush=True)
        else:
            rows.append(row := report.summary())
            print(json.dumps(row), flush=True)
            summary.faults.update(row["disruptions"])
            summary.counts.update(report.features, tasks=report.acknowledged)
    if rows and is_late(rows):
        summary.failures += 1
        print("BROKEN: calls about healthy shards were too slow", flush=True)
    return summary.finish(saves=options.save)


def read(arguments: list[str]) -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="./justw campaign shards", description=__doc__)
    parser.add_argument("--store", choices=(*STORES, "all"), default="all")
    parser.add_argument("--rounds", type=int, default=3, help="of all faults, in each run")
    parser.add_argument("--rate", type=float, help="calls per second (a tenth of the capacity)")
    parser.add_argument("--runs", type=int, default=3, help="on each store; medians are compared")
    parser.add_argument("--seed", type=int, default=1, help="decides what happens when")
    parser.add_argument("--lang", action="append", help="of workers; all if not given")
    add_save_option(parser)
    return parser.parse_args(arguments)


async def builds(wanted: list[str] | None) -> Mapping[str, tuple[str, ...]]:
    """Builds the workers, and returns the command of each pool's."""
    commands = await build([one for one in read_languages() if not wanted or one.name in wanted])
    in_turn = list(commands.values())
    return {pool: in_turn[at % len(in_turn)] for at, pool in enumerate(POOLS)}


def run_one(
    store: str, seed: int, options: argparse.Namespace, commands: Mapping[str, tuple[str, ...]]
) -> Report:
    """One run, with a directory and a database of its own."""
    scenario = Scenario(rounds=options.rounds, per_s=options.rate)
    with (
        tempfile.TemporaryDirectory(prefix="cronoq-shards-") as name,
        running_cluster(fsync=True) as cluster,
    ):
        url = cluster.tcp_url
        lines = store_lines(Path(name), url if store == "postgres" else None)
        return asyncio.run(
            run_scenario(Path(name), lines, commands, scenario, seed, log=log, outbox=url)
        )


def log(text: str) -> None:
    """Prints a line of progress."""
    print(f"  {text}", flush=True)


def is_late(rows: list[dict[str, Any]]) -> bool:
    """Whether other shards' faults slowed the calls to healthy shards in the median run."""
    quiet = statistics.median(row["undisturbed_ms"]["p99"] for row in rows)
    others = statistics.median(row["others_disrupted_ms"]["p99"] for row in rows)
    return bool(others > max(LATE_MS, LATE_RATIO * quiet))
