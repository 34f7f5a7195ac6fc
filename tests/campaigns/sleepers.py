"""A thousand sleeping orders, while workers die and the leader is killed again and again."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.e2e.backend import SHORT, PostgresBackend, SqliteBackend
from tests.e2e.orders import Plan, run_scenario
from tests.stores.pg import running_cluster

LONG = Plan(orders=1000, deaths=8, kills=15, kill_every_s=2.0, sleep_s=30.0)
TIMEOUT_S = 1800


def main(arguments: list[str]) -> int:
    """Runs once; a violated invariant fails an assertion."""
    parser = argparse.ArgumentParser(prog="campaign sleepers", description=__doc__)
    parser.add_argument("--store", choices=("sqlite", "postgres"), default="sqlite")
    for name, value in dataclasses.asdict(LONG).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(value), default=value)
    options = vars(parser.parse_args(arguments))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        backend = SqliteBackend(directory, SHORT, None)
        if options.pop("store") == "postgres":
            cluster = stack.enter_context(running_cluster())
            backend = PostgresBackend(cluster, "orders", SHORT, None, None)
        playing = run_scenario(directory, backend.store, Plan(**options))
        counts = asyncio.run(asyncio.wait_for(playing, TIMEOUT_S))
    print(", ".join(f"{count} {what}" for what, count in counts.items()))
    return 0
