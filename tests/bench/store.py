"""Measures a store alone: tasks submitted, dispatched and finished per second, and churn.

Each batch inserts dispatched tasks and finishes those of the previous batch. Only commits are
timed. `--churn` runs with a retention of a few minutes on an accelerated clock, and shows whether
throughput and size stay flat. Some tasks live for up to four retentions, and a trickle of one task
a second follows the load. `overdue_rows` counts rows still stored three prune intervals past their
grace period, and should be 0.
"""

from __future__ import annotations

import argparse
import asyncio
import heapq
import os
import random
import sqlite3
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import asyncpg

from cronoq_server.engine.ids import pack
from cronoq_server.engine.model import SECOND, Status, TaskSpec
from cronoq_server.engine.mutations import (
    Mutation,
    OutputStored,
    StatusChanged,
    TaskInserted,
    TasksPruned,
)
from cronoq_server.runtime import PruneSettings
from cronoq_server.stores import StoreSettings, open_store
from cronoq_server.stores.base import Batch, Leadership, PruneProgress, Store, TimeBase
from cronoq_server.stores.postgres.session import PostgresSettings
from cronoq_server.stores.sqlite.file import SqliteSettings
from tests.bench.environment import command_line, describe, print_result
from tests.processes import tree_cpu_seconds
from tests.stores.pg import running_cluster

PAYLOAD = os.urandom(200)
OUTPUT = b"done" * 5
BATCH = 500
REPORTS = 20
VIRTUAL_RATE = 2000
"""Tasks per second of the accelerated clock in churn."""

MINUTE = 60 * SECOND
PRUNES_PER_RETENTION = 20


class Bench:
    """A store, and where its log and its ids have come to.

    Attributes:
        keys: Whether tasks have keys, and so a row each.
        commit_s: Seconds spent in commits.
        slowest_s: Seconds that the slowest of them took.
    """

    def __init__(
        self, store: Store, leadership: Leadership, place: str, server: int | None = None
    ) -> None:
        """Takes a store that leads.

        Args:
            store: What is measured.
            leadership: Its term.
            place: Its file or address.
            server: Process of the database server, if there is one.
        """
        self._server = server
        self.store = store
        self.place = place
        self.keys = True
        self.commit_s = self.slowest_s = 0.0
        self._leadership = leadership
        self._position = leadership.position
        self._next = max(leadership.high_water + 1, pack(None, leadership.epoch, 1))
        self._running: list[int] = []
        self._clock = 0
        self._pruning = PruneSettings()
        self._step: TasksPruned | None = None  # repeated until the store has caught up
        self._pruned_before = 0
        self._long_share = 0.0
        self._long_lived: list[tuple[int, int]] = []  # a heap of when each ends, and its id
        self._rng = random.Random(1)

    async def write(self, tasks: int, *, end: bool = True) -> None:
        """Commits one batch: new tasks, and the ends of those before and of those that are due."""
        now = self._clock = max(time.time_ns(), self._clock + 1)
        ids = range(self._next, self._next + tasks)
        self._next += tasks
        long_lived = self._choose_long_lived(ids)
        while self._long_lived and self._long_lived[0][0] < now:
            self._running.append(heapq.heappop(self._long_lived)[1])
        mutations: list[Mutation] = []
        for task_id in ids:
            spec = TaskSpec("default", "bench", PAYLOAD, key=f"key-{task_id}" if self.keys else "")
            mutations.append(TaskInserted(task_id, now, spec))
            if end and task_id not in long_lived:
                mutations.append(StatusChanged(task_id, Status.RUNNING, 1, 3, now, now))
        for task_id in self._running:
            mutations.append(OutputStored(task_id, OUTPUT, "application/json"))
            mutations.append(
                StatusChanged(task_id, Status.SUCCEEDED, 1, 3, now, now, has_output=True)
            )
        self._running = [i for i in ids if i not in long_lived] if end else []
        await self._commit(mutations)

    def _choose_long_lived(self, ids: range) -> set[int]:
        count = int(len(ids) * self._long_share + self._rng.random())
        chosen = self._rng.sample(ids, count)
        for task_id in chosen:
            lifetime = self._rng.randrange(4 * self._pruning.keep)
            heapq.heappush(self._long_lived, (self._clock + lifetime, task_id))
        return set(chosen)

    async def _advance(self, tasks: int, duration: int) -> None:
        """Moves the clock on and writes a batch, with a step of pruning if that is due."""
        self._clock += duration
        settings = self._pruning
        before = self._clock - settings.keep
        if self._step is None and before - self._pruned_before >= settings.interval:
            self._step = TasksPruned(before, settings.batch, (), settings.grace)
        await self.write(tasks)

    async def _commit(self, mutations: list[Mutation]) -> None:
        batch = Batch(self._position + 1)
        batch.add(mutations if self._step is None else [*mutations, self._step])
        began = time.perf_counter()
        await self.store.commit(self._leadership, batch)
        took = time.perf_counter() - began
        self.commit_s += took
        self.slowest_s = max(self.slowest_s, took)
        self._position += 1
        assert isinstance(self.store, PruneProgress)
        if self._step is not None and not self.store.has_more_to_prune():
            self._pruned_before, self._step = self._step.before, None

    async def throughput(self, count: int, size: int) -> dict[str, Any]:
        """Runs this many tasks in batches of this size."""
        self.commit_s, processor = 0.0, time.process_time()
        for _ in range(count // size):
            await self.write(size)
        used = time.process_time() - processor
        return {
            "batch": size,
            "tasks_per_s": round(count // size * size / self.commit_s),
            "processor_us_per_task": round(used / count * 1e6, 1),
        }

    async def churn(
        self, count: int, minutes: float, long_share: float, most_s: float
    ) -> list[dict[str, Any]]:
        """Runs this many tasks, or as many as fit; a report for every twentieth of them."""
        keep = round(minutes * MINUTE)
        self._pruning = PruneSettings(keep, keep // PRUNES_PER_RETENTION)
        self._long_share = long_share
        reports: list[dict[str, Any]] = []
        began = time.monotonic()
        for _ in range(REPORTS):
            batches = count // REPORTS // BATCH
            self.commit_s = self.slowest_s = 0.0
            server, own = self._server_s(), time.process_time()
            for _ in range(batches):
                await self._advance(BATCH, BATCH * SECOND // VIRTUAL_RATE)
            tasks = batches * BATCH
            reports.append(
                {
                    "tasks_per_s": round(tasks / self.commit_s),
                    "slowest_commit_ms": round(self.slowest_s * 1e3),
                    "own_us_per_task": round((time.process_time() - own) / tasks * 1e6, 1),
                    "server_us_per_task": round((self._server_s() - server) / tasks * 1e6, 1),
                    "load": round(os.getloadavg()[0], 1),
                }
                | await self.size()
                | await self._retained()
            )
            print(reports[-1], file=sys.stderr, flush=True)
            if time.monotonic() - began > most_s:
                break
        return reports

    async def trickle(self) -> list[dict[str, Any]]:
        """One task a second for three retentions after `churn`; a report for each."""
        reports: list[dict[str, Any]] = []
        for _ in range(3):
            for _ in range(self._pruning.keep // SECOND):
                await self._advance(1, SECOND)
                while self._step is not None:
                    await self._commit([])
            reports.append(await self.size() | await self._retained())
            print(reports[-1], file=sys.stderr, flush=True)
        return reports

    async def _retained(self) -> dict[str, Any]:
        """Counts ends in the tables themselves, hidden ones included."""
        if not self.place:
            return {}
        settings = self._pruning
        limit = self._clock - settings.keep - settings.grace - 3 * settings.interval
        select = f"SELECT count(*), count(*) FILTER (WHERE at < {limit}) FROM cronoq_ends"
        if self.place.startswith("postgresql:"):
            connection = await asyncpg.connect(self.place)
            ends, overdue = await connection.fetchrow(select)
            await connection.close()
        else:
            with closing(sqlite3.connect(self.place)) as db:
                ends, overdue = db.execute(select).fetchone()
        return {"long_lived": len(self._long_lived), "end_rows": ends, "overdue_rows": overdue}

    def _server_s(self) -> float:
        """Processor time of the database server and all of its processes, in seconds."""
        return 0.0 if self._server is None else tree_cpu_seconds(self._server)

    async def size(self) -> dict[str, Any]:
        """The store's size and its dead rows."""
        if self.place.startswith("postgresql:"):
            return await _postgres_size(self.place)
        if not self.place:
            return {}
        files = [Path(self.place + suffix) for suffix in ("", "-wal")]
        return {"mb": round(sum(f.stat().st_size for f in files if f.exists()) / 1e6, 1)}


async def _postgres_size(url: str) -> dict[str, Any]:
    db = await asyncpg.connect(url)
    row = await db.fetchrow(
        "SELECT sum(pg_total_relation_size(relid))::bigint AS bytes, "
        "sum(pg_indexes_size(relid))::bigint AS index_bytes, sum(n_dead_tup)::bigint AS dead, "
        "count(*) AS tables FROM pg_stat_user_tables"
    )
    await db.close()
    return {
        "mb": round((row["bytes"] or 0) / 1e6, 1),
        "index_mb": round(row["index_bytes"] / 1e6, 1),
        "dead_rows": row["dead"],
        "tables": row["tables"],
    }


@asynccontextmanager
async def _leading(
    settings: StoreSettings, place: str, server: int | None = None
) -> AsyncIterator[Bench]:
    store = open_store(settings)
    try:
        leadership = await store.acquire_leadership("bench", time.time_ns(), TimeBase())
        assert leadership is not None
        yield Bench(store, leadership, place, server)
    finally:
        await store.close()


@asynccontextmanager
async def opened(kind: str, segment_rows: int) -> AsyncIterator[Bench]:
    """A fresh store of this kind that leads, durable as it is by default."""
    if kind == "memory":
        async with _leading(StoreSettings(kind), "") as bench:
            yield bench
    elif kind == "sqlite":
        with tempfile.TemporaryDirectory() as directory:
            path = f"{directory}/bench.db"
            settings = StoreSettings(kind, sqlite=SqliteSettings(path))
            async with _leading(settings, path) as bench:
                yield bench
    else:
        with running_cluster(fsync=True) as cluster:
            own = PostgresSettings(cluster.url, segment_rows=segment_rows)
            settings = StoreSettings(kind, postgres=own)
            assert cluster.process is not None
            async with _leading(settings, cluster.url, cluster.process.pid) as bench:
                yield bench


async def run(options: argparse.Namespace) -> dict[str, Any]:
    """Everything that was asked for, on one store."""
    result = describe("store") | {"store": options.store}
    sizes = [int(size) for size in options.batches.split(",")]
    async with opened(options.store, options.segment_rows) as bench:
        result["keys"] = bench.keys = not options.no_keys
        result["batches"] = [await bench.throughput(options.tasks, size) for size in sizes]
        result |= await bench.size()
        if options.churn:
            share = options.long_lived
            reports = await bench.churn(options.churn, options.minutes, share, options.most_s)
            result |= {"long_lived": share, "trickle": await bench.trickle()}
            result |= {"minutes": options.minutes, "virtual_rate": VIRTUAL_RATE, "churn": reports}
            result["churned"] = len(reports) * (options.churn // REPORTS // BATCH * BATCH)
    return result


def main(arguments: Sequence[str]) -> int:
    """Runs from the command line."""
    parser = command_line("store", __doc__)
    parser.add_argument("--store", choices=("memory", "sqlite", "postgres"), default="sqlite")
    parser.add_argument("--batches", default="100,500,2000", help="sizes of batches")
    parser.add_argument("--tasks", type=int, default=100_000, help="tasks per size")
    parser.add_argument("--no-keys", action="store_true", help="tasks that share rows")
    parser.add_argument("--churn", type=int, default=0, help="tasks with pruning")
    parser.add_argument("--minutes", type=float, default=5, help="retention in churn")
    parser.add_argument(
        "--long-lived", type=float, default=0.01, help="share of tasks in churn that live long"
    )
    parser.add_argument("--most-s", type=float, default=1500, help="seconds that churn may take")
    parser.add_argument(
        "--segment-rows", type=int, default=500_000, help="tasks in a segment (PostgreSQL)"
    )
    options = parser.parse_args(arguments)
    result = asyncio.run(run(options))
    measured = result["batches"]
    rows: list[tuple[str, ...]] = [tuple(measured[0])]
    rows += [tuple(str(value) for value in row.values()) for row in measured]
    print_result(result, rows, as_json=options.json or bool(options.churn))
    return 0
