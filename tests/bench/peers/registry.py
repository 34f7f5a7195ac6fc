"""The systems that are compared, and the rows in which they run."""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from tests.bench.peers import installing
from tests.bench.peers.installing import ADAPTERS, NODE, PYTHON, RIVER
from tests.processes import ROOT

PREFETCH = 2000
"""As many as graphile-worker's local queue holds."""

STORES = {"sqlite": "SQLite", "postgres": "PostgreSQL"}


class Row(NamedTuple):
    """How many handlers run at once in the one worker process, and how long each waits."""

    handlers: int
    wait_ms: int = 0


ROWS = {"main": Row(24), "single": Row(1), "waiting": Row(24, wait_ms=5)}


@dataclasses.dataclass(frozen=True, slots=True)
class System:
    """A task system with its settings.

    Attributes:
        name: For the command line.
        title: For tables.
        store: `sqlite`, `postgres` or `redis`.
        program: Its adapter's command, without `client` or `worker`.
        settings: Those that differ from its defaults, besides the number of handlers.
        options: The workload's options that it has.
        keeps: What it stores of an ended task.
        install: Installs it into the cache, or raises `PeerFailed`.
        server: The command of cronoq's server; the other systems have none.
        env: More variables for its processes.
    """

    name: str
    title: str
    store: str
    program: tuple[str | Path, ...]
    settings: str
    options: str
    keeps: str
    install: Callable[[], None] = lambda: None
    server: tuple[str | Path, ...] = ()
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)


def cronoq(store: str, prefetch: int = 0, checkout: Path = ROOT) -> System:
    """Returns cronoq, with server, client and worker from one checkout."""
    sources = os.pathsep.join(str(checkout / part / "src") for part in ("server", "sdk-python"))
    return System(
        name=f"cronoq-{store}" + ("-prefetch" if prefetch else ""),
        title=f"cronoq, {STORES[store]}" + (", prefetch" if prefetch else ""),
        store=store,
        program=(sys.executable, ADAPTERS / "ours.py"),
        settings=f"`prefetch={prefetch}`" if prefetch else "",
        options="priority, key, tag",
        keeps="task and output",
        server=(sys.executable, "-m", "cronoq_server"),
        env={"PYTHONPATH": sources, "PEER_PREFETCH": str(prefetch)},
    )


PEERS = (
    System(
        name="graphile-worker",
        title="graphile-worker",
        store="postgres",
        program=("node", NODE / "graphile.mjs"),
        settings="`localQueue` 2000, `completeJobBatchDelay` 0, `maxPoolSize` 25, no log",
        options="priority, `jobKey`, flag",
        keeps="nothing",
        install=installing.node,
    ),
    System(
        name="river",
        title="River",
        store="postgres",
        program=(RIVER,),
        settings="`FetchCooldown` 1 ms, `FetchPollInterval` 20 ms",
        options="priority, `UniqueOpts`, tag",
        keeps="task and output",
        install=installing.go,
    ),
    System(
        name="pgqueuer",
        title="PgQueuer",
        store="postgres",
        program=(PYTHON, ADAPTERS / "with_pgqueuer.py"),
        settings="`batch_size` 2000; a semaphore limits the handlers",
        options="priority, `dedupe_key`, header",
        keeps="a line in its log",
        install=installing.python,
    ),
    System(
        name="bullmq",
        title="BullMQ",
        store="redis",
        program=("node", NODE / "bullmq.mjs"),
        settings="",
        options="priority, `jobId`",
        keeps="task and output",
        install=installing.node,
    ),
)


def systems(prefetch: int = PREFETCH) -> dict[str, System]:
    """All systems by name: cronoq on each store with and without prefetch, and the peers."""
    ours = [cronoq(store, ahead) for ahead in (prefetch, 0) for store in STORES]
    return {system.name: system for system in (*ours, *PEERS)}
