"""Measures what logs and live output cost a server, and the latency of a chunk.

The worker speaks the wire protocol at the SDKs' pace. Readers run in a process of their own: `sdk`
is `follow` of one Python client, `sse` is one plain socket each. A chunk's delay includes the
longest time that it can wait in a worker. The warm-up, in which the readers connect, is not
measured.

Another process submits tasks throughout, in random order to this server and to a control: a second
server without feeds. The control shares the processors and the disk with the load, so it shows what
a submit takes on the busy machine; `quiet` shows the idle machine and the noise between the two.
Processor time is the server's minus the control's.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import random
import re
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, wait
from contextlib import ExitStack
from typing import Any, NamedTuple

import grpc

import cronoq
from cronoq._proto import task_pb2, tasks_pb2, tasks_pb2_grpc, workers_pb2, workers_pb2_grpc
from cronoq.feeds._writer import BLOCK_ROOM, MESSAGE_BYTES_MAX
from tests.bench.environment import command_line, describe, print_result
from tests.bench.system import CONFIG
from tests.processes import Server, cpu_seconds, running_server

TICK_S = 0.1
SUBMIT_PAUSE_MAX_S = 0.006
LOG, SDK, SSE = "log", "sdk", "sse"
LINE = task_pb2.FeedEntry(level=task_pb2.LOG_LEVEL_INFO, content=b"x" * 100)
TOKEN = task_pb2.FeedEntry(content=b'" token"', content_type="application/json")
WRITTEN_AT = re.compile(rb'"at_unix_ns":"(\d+)"')


class Load(NamedTuple):
    """Attempts that write entries at a fixed rate; some have a reader."""

    name: str
    feed: Any
    attempts: int
    rate: int
    readers: int = 0


class Delays:
    """The delays of the chunks that were written from a time on."""

    def __init__(self, since: float) -> None:
        self.seconds: list[float] = []
        self._since = since

    def note(self, written_at: float) -> None:
        """A chunk has arrived."""
        if written_at >= self._since:
            self.seconds.append(time.time() - written_at)


class EventReader(asyncio.Protocol):
    """Notes the oldest chunk in each piece that arrives."""

    def __init__(self, delays: Delays) -> None:
        self.closed = asyncio.Event()
        self._delays = delays

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        if found := WRITTEN_AT.search(data):
            self._delays.note(int(found[1]) / 1e9)

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        del exc
        self.closed.set()


def chunk_delays(server: Server, load: Load, ids: Sequence[int], since: float) -> list[float]:
    """Reads the tasks' live output to its end."""
    delays = Delays(since)

    async def read_events(task: int) -> None:
        transport, reader = await asyncio.get_running_loop().create_connection(
            lambda: EventReader(delays), "127.0.0.1", server.http_port
        )
        head = "host: 127.0.0.1\r\nconnection: close\r\n\r\n"
        transport.write(f"GET /v1/tasks/{task}/live?format=sse HTTP/1.1\r\n{head}".encode())
        await reader.closed.wait()

    async def follow(client: cronoq.Client, task: int) -> None:
        noted = None
        async for chunk in client.follow(task, str):
            if chunk.at != noted:  # the chunks of a block arrive together
                noted = chunk.at
                delays.note(chunk.at.timestamp())

    async def read_all() -> None:
        async with cronoq.Client(server.address) as client, asyncio.TaskGroup() as group:
            for index, task in enumerate(ids):
                group.create_task(read_events(task) if load.name == SSE else follow(client, task))
                if not index % 20:
                    await asyncio.sleep(0.02)

    asyncio.run(read_all())
    return delays.seconds


def submit_times(servers: Sequence[Server], seconds: float) -> list[list[float]]:
    """How long single submits take at each server."""
    times: list[list[float]] = [[] for _ in servers]
    request, rng = tasks_pb2.SubmitRequest(task={"pool": "quiet"}), random.Random(0)
    with ExitStack() as stack:
        channels = [stack.enter_context(grpc.insecure_channel(one.address)) for one in servers]
        stubs: list[Any] = [tasks_pb2_grpc.TasksStub(channel) for channel in channels]
        for stub in stubs:
            stub.Submit(request)
        until = time.perf_counter() + seconds
        while time.perf_counter() < until:
            for index in rng.sample(range(len(stubs)), len(stubs)):
                time.sleep(rng.uniform(0, SUBMIT_PAUSE_MAX_S))
                begun = time.perf_counter()
                stubs[index].Submit(request)
                times[index].append(time.perf_counter() - begun)
    return times


async def _write(stream: Any, load: Load, ids: Sequence[int], seconds: float) -> float:
    """Sends what has accrued, a tick apart or when the last was read; returns entries a second."""
    begun, sent, number = time.time(), 0, 0
    one = task_pb2.FeedEntries(entries=[LINE if load.feed == task_pb2.FEED_LOG else TOKEN])
    while ids and time.time() < begun + seconds:
        oldest_at = begun + sent / load.rate
        await asyncio.sleep(oldest_at + TICK_S - time.time())
        count = round((time.time() - oldest_at) * load.rate)
        one.entries[0].at_unix_ns = round(oldest_at * 1e9)
        entries = one.SerializeToString() * count
        per_message = max(1, MESSAGE_BYTES_MAX // (len(entries) + BLOCK_ROOM))
        for start in range(0, len(ids), per_message):
            number += 1
            message = workers_pb2.WorkerMessage(feeds={"number": number})
            for task in ids[start : start + per_message]:
                message.feeds.blocks.add(
                    task_id=task,
                    attempt=1,
                    feed=load.feed,
                    first=sent + 1,
                    count=count,
                    entries=entries,
                )
            await stream.write(message)
            while (await stream.read()).receipt.feeds_read < number:
                pass
        sent += count
    return sent * len(ids) / (time.time() - begun)


async def _lease(channel: grpc.aio.Channel, count: int) -> tuple[Any, dict[int, int]]:
    """A worker's stream, and the leases of the new tasks that it runs, by task id."""
    tasks: Any = tasks_pb2_grpc.TasksStub(channel)
    workers: Any = workers_pb2_grpc.WorkersStub(channel)
    for start in range(0, count, 1000):
        specs = [task_pb2.TaskSpec(pool="live")] * min(1000, count - start)
        await tasks.SubmitBatch(tasks_pb2.SubmitBatchRequest(tasks=specs))
    stream = workers.Work()
    register = workers_pb2.Register(pool="live", slots=max(1, count), protocol_version=4)
    await stream.write(workers_pb2.WorkerMessage(register=register))
    leases: dict[int, int] = {}
    while len(leases) < count:
        leases |= {one.task_id: one.lease for one in (await stream.read()).leases.leases}
    return stream, leases


async def _complete(stream: Any, leases: Iterable[int]) -> None:
    reports = workers_pb2.Reports(number=1, reports=[{"complete": {"lease": n}} for n in leases])
    await stream.write(workers_pb2.WorkerMessage(reports=reports))
    while not (await stream.read()).receipt.reports:
        pass


async def measure(
    servers: Sequence[Server], processes: Executor, load: Load, warm_up_s: float, seconds: float
) -> dict[str, Any]:
    """Runs one load on the first server; the second is the control."""
    run, server = asyncio.get_running_loop().run_in_executor, servers[0]
    async with grpc.aio.insecure_channel(server.address) as channel:
        stream, leases = await _lease(channel, load.attempts)
        ids, since = list(leases), time.time() + warm_up_s
        delays = run(processes, chunk_delays, server, load, ids[: load.readers], since)
        writing = asyncio.create_task(_write(stream, load, ids, warm_up_s + seconds))
        await asyncio.sleep(warm_up_s)
        before, begun = [cpu_seconds(one.pid) for one in servers], time.perf_counter()
        times, control_times = await run(processes, submit_times, servers, seconds)
        spent = [cpu_seconds(one.pid) - was for one, was in zip(servers, before, strict=True)]
        took, rate = time.perf_counter() - begun, await writing
        await asyncio.sleep(3 * TICK_S)  # the last chunks don't compete with the tasks' ends
        if leases:
            await _complete(stream, leases.values())
    return {
        "load": load.name,
        "readers": load.readers,
        "entries_per_s": round(rate),
        "server_core_percent": round(100 * (spent[0] - spent[1]) / took, 1),
        "chunk_p99_ms": _percentile_ms(await delays, 99),
        "submit_p50_ms": _percentile_ms(times, 50),
        "control_p50_ms": _percentile_ms(control_times, 50),
        "submit_p99_ms": _percentile_ms(times, 99),
        "control_p99_ms": _percentile_ms(control_times, 99),
        "submits": len(times),
    }


def _percentile_ms(times: list[float], percent: int) -> float | None:
    return round(sorted(times)[len(times) * percent // 100] * 1000, 2) if times else None


def _start(stack: ExitStack, store: str | None) -> Server:
    pool = "[[pools]]\nname = 'live'\nlease_ttl_s = 3600\nretry = { max_attempts = 1 }\n"
    config = CONFIG.replace("[server]", "[server]\nshutdown_grace_s = 0") + pool
    return stack.enter_context(running_server(config, store=store or "sqlite"))


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("live", __doc__)
    parser.add_argument("--lines", type=int, default=10_000, help="a second, 100 per attempt")
    parser.add_argument("--streams", type=int, default=1000, help="of 50 tokens a second")
    parser.add_argument("--seconds", type=float, default=30.0, help="for each of five loads")
    parser.add_argument("--warm-up", type=float, default=4.0, help="seconds before each")
    parser.add_argument("--only", nargs="+", choices=("quiet", LOG, SDK, SSE), help="these loads")
    parser.add_argument(
        "--stores",
        nargs=2,
        default=(None, None),
        help="of the server and the control, as their --store; new SQLite files if not given",
    )
    options = parser.parse_args(arguments)
    streams = options.streams
    loads = [
        Load("quiet", task_pb2.FEED_LOG, 0, 0),
        Load(LOG, task_pb2.FEED_LOG, options.lines // 100, 100),
        Load(SDK, task_pb2.FEED_LIVE, streams, 50, 1),
        *(Load(name, task_pb2.FEED_LIVE, streams, 50, streams) for name in (SDK, SSE)),
    ]
    result: dict[str, Any] = {**describe("live"), "seconds": options.seconds}
    with (
        ExitStack() as stack,
        ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as processes,
        asyncio.Runner() as runner,
    ):
        ready = [processes.submit(submit_times, (), 0) for _ in range(2)]
        servers = [_start(stack, store) for store in options.stores]
        wait(ready)
        rows = [
            runner.run(measure(servers, processes, load, options.warm_up, options.seconds))
            for load in loads
            if not options.only or load.name in options.only
        ]
    result |= {"store": (options.stores[0] or "sqlite").partition(":")[0], "rows": rows}
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=options.json)
    return 0
