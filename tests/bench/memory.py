"""Measures a backlog that is far larger than the server's memory.

A server under a memory cap (`RLIMIT_DATA`, so Linux only) admits the tasks while no worker runs,
and is killed. The failover lasts until a new process answers. Then a worker drains the backlog,
and every result is compared with its payload. For comparison, a server without a cap drains the
same tasks from memory; `--fitting` bounds their number.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import re
import resource
import signal
import tempfile
import time
import urllib.request
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import cronoq
from tests.bench.environment import command_line, describe, print_result, save
from tests.bench.system import CONFIG
from tests.bench.worker import WORKING
from tests.processes import Server, cpu_seconds, running_server, started
from tests.stores.pg import running_cluster

FAILOVER_MAX_S = 10.0
RATE_RATIO_MIN = 0.5
DEADLINE_S = 600.0
CALL_BYTES = 2_000_000


@contextlib.contextmanager
def _store(kind: str) -> Iterator[str]:
    if kind == "sqlite":
        with tempfile.TemporaryDirectory() as directory:
            yield f"sqlite:{directory}/bench.db"
    else:
        with running_cluster(fsync=True) as cluster:
            yield cluster.url


def _server(store: str, cap: int, limit: int) -> contextlib.AbstractContextManager[Server]:
    def set_cap() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))

    limits = f"[limits]\nmax_memory_bytes = {limit}\n" if limit else ""
    return running_server(CONFIG + limits, store=store, preexec_fn=set_cap if cap else None)


def _metric(server: Server, name: str) -> int:
    with urllib.request.urlopen(f"http://127.0.0.1:{server.http_port}/metrics") as response:
        found = re.search(rf"^cronoq_{name} (.+)$", response.read().decode(), re.MULTILINE)
    assert found is not None, name
    return int(float(found[1]))


def _peak_mb(server: Server) -> int:
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{server.pid}/status").read_text())
    assert found is not None
    return round(int(found[1]) * 1024 / 1e6)


async def _admit(server: Server, count: int, size: int) -> dict[int, int]:
    """Submits incompressible payloads; returns their checksums by task id."""
    rng, checksums = random.Random(1), {}
    step = max(1, min(1000, CALL_BYTES // size))
    async with cronoq.Client(server.address, deadline=DEADLINE_S) as client:
        for start in range(0, count, step):
            payloads = [rng.randbytes(size) for _ in range(min(step, count - start))]
            specs = [cronoq.TaskSpec("checksum", payload) for payload in payloads]
            for task, payload in zip(await client.submit_batch(specs), payloads, strict=True):
                checksums[task.id] = zlib.crc32(payload)
    return checksums


async def _first_answer(server: Server) -> None:
    async with cronoq.Client(server.address, deadline=DEADLINE_S) as client:
        await client.snapshot()


async def _drain(server: Server, checksums: dict[int, int], slots: int) -> tuple[int, int]:
    """Runs and verifies all tasks; returns their rate, and the server's CPU microseconds each."""
    async with cronoq.Client(server.address, deadline=DEADLINE_S) as client:
        await client.pause_pool("default")
        with started(("tests.bench.worker", server.address, str(slots)), WORKING):
            began, cpu_before = time.perf_counter(), cpu_seconds(server.pid)
            await client.resume_pool("default")
            results = await client.wait_many(list(checksums))
            took, cpu = time.perf_counter() - began, cpu_seconds(server.pid) - cpu_before
        for result, checksum in zip(results, checksums.values(), strict=True):
            if result.output is None or client.decode(result) != checksum:
                raise RuntimeError(f"task {result.id} came back as {result}")
    return round(len(checksums) / took), round(cpu * 1e6 / len(checksums))


def measure(kind: str, options: argparse.Namespace) -> dict[str, Any]:
    """One row: a store's figures."""
    cap, limit = options.cap_mb * 10**6, options.limit_mb * 10**6
    with _store(kind) as store:
        with _server(store, cap, limit) as server:
            began = time.perf_counter()
            checksums = asyncio.run(_admit(server, options.tasks, options.bytes))
            admit_s = time.perf_counter() - began
            evicted, peak = _metric(server, "payloads_evicted"), _peak_mb(server)
            began = time.perf_counter()
            os.kill(server.pid, signal.SIGKILL)
        with _server(store, cap, limit) as server:
            asyncio.run(_first_answer(server))
            failover_s = time.perf_counter() - began
            rate, cpu_us = asyncio.run(_drain(server, checksums, options.slots))
            peak = max(peak, _peak_mb(server))
    with _store(kind) as store, _server(store, 0, 1 << 40) as server:
        fitting = asyncio.run(_admit(server, min(options.tasks, options.fitting), options.bytes))
        fitting_rate, fitting_cpu_us = asyncio.run(_drain(server, fitting, options.slots))
    return {
        "store": kind,
        "verified": len(checksums),
        "evicted": evicted,
        "admitted_per_s": round(len(checksums) / admit_s),
        "failover_s": round(failover_s, 2),
        "drained_per_s": rate,
        "fitting_per_s": fitting_rate,
        "cpu_us": cpu_us,
        "fitting_cpu_us": fitting_cpu_us,
        "peak_mb": peak,
        "meets_target": failover_s <= FAILOVER_MAX_S and rate >= RATE_RATIO_MIN * fitting_rate,
    }


def main(arguments: Sequence[str]) -> int:
    """Runs from the command line."""
    parser = command_line("memory", __doc__, is_published=True)
    kinds = ("sqlite", "postgres")
    parser.add_argument("--stores", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--tasks", type=int, default=100_000, help="tasks that wait")
    parser.add_argument("--bytes", type=int, default=20_000, help="size of a payload")
    parser.add_argument("--cap-mb", type=int, default=500, help="the server's memory; 0 = all")
    parser.add_argument("--limit-mb", type=int, default=0, help="max_memory_bytes; 0 = default")
    parser.add_argument("--fitting", type=int, default=20_000, help="tasks of the comparison")
    parser.add_argument("--slots", type=int, default=256, help="of the worker")
    options = parser.parse_args(arguments)
    result = describe("memory") | {name: vars(options)[name] for name in ("bytes", "cap_mb")}
    result["rows"] = [measure(kind, options) for kind in options.stores]
    if options.save:
        save(result, "memory")
    rows: list[tuple[str, ...]] = [tuple(result["rows"][0])]
    rows += [tuple(str(value) for value in row.values()) for row in result["rows"]]
    print_result(result, rows, as_json=options.json)
    return 0
