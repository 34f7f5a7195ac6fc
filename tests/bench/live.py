"""What logs and live output cost a server, and how soon a reader has a chunk.

The worker speaks the wire protocol at the SDKs' pace, and the readers take server-sent events from
plain sockets: SDKs would measure themselves. A chunk's delay includes the longest time that it can
wait in a worker. Another process submits tasks throughout; `quiet` is what that costs alone.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import re
import socket
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from cronoq._proto import task_pb2, tasks_pb2, tasks_pb2_grpc, workers_pb2, workers_pb2_grpc
from tests.bench.environment import describe, print_result, save
from tests.bench.processes import CONFIG, SERVING, cpu_seconds, started

TICK_S = 0.1
SUBMIT_EVERY_S = 0.01
LINE = task_pb2.FeedEntry(level=task_pb2.LOG_LEVEL_INFO, content=b"x" * 100)
TOKEN = task_pb2.FeedEntry(content=b'" token"', content_type="application/json")
WRITTEN_AT = re.compile(rb'"at_unix_ns":"(\d+)"')


class Load(NamedTuple):
    """So many attempts, each writing so many entries a second; some have a reader."""

    name: str
    feed: Any
    attempts: int
    rate: int
    readers: int = 0


class Reader(asyncio.Protocol):
    """Notes the age of the oldest chunk in each piece that arrives."""

    def __init__(self, delays: list[float]) -> None:
        self.is_open = asyncio.Event()
        self._delays = delays

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        self.is_open.set()
        if found := WRITTEN_AT.search(data):
            self._delays.append((time.time_ns() - int(found[1])) / 1e9)


def submit_times(address: str, seconds: float) -> list[float]:
    """How long single submits take."""
    times, until = [], time.perf_counter() + seconds
    request = tasks_pb2.SubmitRequest(task=task_pb2.TaskSpec(pool="quiet"))
    with grpc.insecure_channel(address) as channel:
        stub: Any = tasks_pb2_grpc.TasksStub(channel)
        stub.Submit(request)
        while (begun := time.perf_counter()) < until:
            stub.Submit(request)
            times.append(time.perf_counter() - begun)
            time.sleep(SUBMIT_EVERY_S)
    return times


async def _write(stream: Any, load: Load, ids: Sequence[int], seconds: float) -> int:
    """Sends one message a tick, the next when the last was read; returns the entries sent."""
    count, ticks, begun = round(load.rate * TICK_S), round(seconds / TICK_S), time.time()
    for tick in range(ticks):
        await asyncio.sleep(begun + (tick + 1) * TICK_S - time.time())
        one = task_pb2.FeedEntries(entries=[LINE if load.feed == task_pb2.FEED_LOG else TOKEN])
        one.entries[0].at_unix_ns = round((begun + tick * TICK_S) * 1e9)
        entries, first = one.SerializeToString() * count, tick * count + 1
        message = workers_pb2.WorkerMessage()
        message.feeds.number = tick + 1
        for task in ids:
            message.feeds.blocks.add(
                task_id=task, attempt=1, feed=load.feed, first=first, count=count, entries=entries
            )
        if ids:
            await stream.write(message)
            while (await stream.read()).receipt.feeds_read <= tick:
                pass
    return ticks * count * len(ids)


async def _lease(channel: grpc.aio.Channel, count: int) -> tuple[Any, list[int]]:
    """A worker's stream, and the ids of the new tasks that it runs."""
    tasks: Any = tasks_pb2_grpc.TasksStub(channel)
    workers: Any = workers_pb2_grpc.WorkersStub(channel)
    for start in range(0, count, 1000):
        specs = [task_pb2.TaskSpec(pool="live")] * min(1000, count - start)
        await tasks.SubmitBatch(tasks_pb2.SubmitBatchRequest(tasks=specs))
    stream = workers.Work()
    register = workers_pb2.Register(pool="live", slots=max(1, count), protocol_version=4)
    await stream.write(workers_pb2.WorkerMessage(register=register))
    ids: list[int] = []
    while len(ids) < count:
        ids += [lease.task_id for lease in (await stream.read()).leases.leases]
    return stream, ids


async def measure(
    server: int, address: str, http_port: int, prober: Executor, load: Load, seconds: float
) -> dict[str, Any]:
    """Runs one load."""
    loop, transports = asyncio.get_running_loop(), []
    delays: list[float] = []
    async with grpc.aio.insecure_channel(address) as channel:
        stream, ids = await _lease(channel, load.attempts)
        for task in ids[: load.readers]:
            transport, reader = await loop.create_connection(
                lambda: Reader(delays), "127.0.0.1", http_port
            )
            transports.append(transport)
            request = f"GET /v1/tasks/{task}/live?format=sse HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n"
            transport.write(request.encode())
            await reader.is_open.wait()
        spent, begun = cpu_seconds(server), time.perf_counter()
        submits = loop.run_in_executor(prober, submit_times, address, seconds)
        entries = await _write(stream, load, ids, seconds)
        spent, took = cpu_seconds(server) - spent, time.perf_counter() - begun
        times = await submits
        for transport in transports:
            transport.close()
    return {
        "load": load.name,
        "attempts": load.attempts,
        "readers": load.readers,
        "entries_per_s": round(entries / took),
        "server_core_percent": round(100 * spent / took, 1),
        "chunk_p99_ms": _p99_ms(delays),
        "submit_p99_ms": _p99_ms(times),
    }


def _p99_ms(times: list[float]) -> float | None:
    return round(sorted(times)[len(times) * 99 // 100] * 1000, 1) if times else None


def _config(http_port: int) -> str:
    pool = "[[pools]]\nname = 'live'\nlease_ttl_s = 3600\nretry = { max_attempts = 1 }\n"
    server = f'shutdown_grace_s = 0\nhttp_addr = "127.0.0.1:{http_port}"'
    return CONFIG.replace('http_addr = "127.0.0.1:0"', server) + pool


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = argparse.ArgumentParser(prog="./justw bench live", description=__doc__)
    parser.add_argument("--lines", type=int, default=10_000, help="a second, 100 per attempt")
    parser.add_argument("--streams", type=int, default=1000, help="of 50 tokens a second")
    parser.add_argument("--seconds", type=float, default=8.0, help="for each of five loads")
    parser.add_argument("--store", help="as the server's --store; a new SQLite file if not given")
    parser.add_argument("--save", action="store_true", help="for the documentation")
    parser.add_argument("--json", action="store_true", help="JSON, also on a terminal")
    options = parser.parse_args(arguments)
    streams = options.streams
    loads = [
        Load("quiet", task_pb2.FEED_LOG, 0, 0),
        Load("log", task_pb2.FEED_LOG, options.lines // 100, 100),
        *(Load("live", task_pb2.FEED_LIVE, streams, 50, n) for n in (1, streams // 10, streams)),
    ]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    result: dict[str, Any] = {**describe("live"), "seconds": options.seconds}
    with (
        tempfile.TemporaryDirectory(prefix="cronoq-bench-") as folder,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as prober,
        asyncio.Runner() as runner,
    ):
        config = Path(folder, "cronoq.toml")
        config.write_text(_config(port))
        store = options.store or f"sqlite:{folder}/store.sqlite3"
        module = ("cronoq_server", "--config", str(config), "--store", store)
        with started(module, SERVING) as (server, address):
            prober.submit(submit_times, address, 0).result()
            rows = [
                runner.run(measure(server, address, port, prober, load, options.seconds))
                for load in loads
            ]
    result |= {"store": store.partition(":")[0], "rows": rows}
    if options.save:
        save(result, "live")
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=options.json)
    return 0
