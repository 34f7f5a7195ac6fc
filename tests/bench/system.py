"""A server with workers, as most benchmarks need it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.worker import WORKING
from tests.bench.workloads import PRODUCTION_CONFIG
from tests.processes import running_server, started

CONFIG = """
[server]
grpc_addr = "127.0.0.1:0"
http_addr = "127.0.0.1:0"
log_level = "error"

[[pools]]
name = "default"

[[pools]]
name = "quiet"  # nobody works for it
max_pending = 10_000_000
"""


@dataclass(frozen=True, slots=True)
class System:
    """A server with its workers."""

    address: str
    server: int
    workers: tuple[int, ...]


@contextlib.contextmanager
def running(
    folder: Path, store: str, workers: int, slots: int, pool: str = "default"
) -> Iterator[System]:
    """Runs a server (see `running_server`) and worker processes with `slots` each for a pool."""
    with contextlib.ExitStack() as stack:
        server, address, _ = stack.enter_context(
            running_server(CONFIG + PRODUCTION_CONFIG, store=store, folder=folder)
        )
        worker = ("tests.bench.worker", address, str(slots), pool)
        pids = tuple(stack.enter_context(started(worker, WORKING))[0] for _ in range(workers))
        yield System(address, server, pids)
