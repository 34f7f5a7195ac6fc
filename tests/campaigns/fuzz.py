"""Fuzzes a server process, and checks its health and the effect on other clients.

`./justw campaign fuzz [--store S] [--cases N] [--seed S] [--silent N] [--only PART]` fails if a
call ends as INTERNAL or UNKNOWN, the log has an error, memory grows in the second half, a
well-behaved client is slowed down, or a new server cannot start on what was stored. A backlog fills
the payload budget, so large payloads are evicted.

Load alone slows that client, so each part first runs with valid requests as a control. The client's
p99 may be at most twice as high during the fuzzing. Scrubs are not timed: they rewrite a SQLite
file, which pauses all writes by design.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import re
import resource
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import requests
from schemathesis.generation import GenerationMode

from cronoq_server._proto import task_pb2, tasks_pb2, tasks_pb2_grpc
from tests.campaigns._fuzz_handlers import Fuzzer, cancel_all
from tests.campaigns._fuzz_requests import METHODS, WRITTEN_TOO_LATE, Method, Requests
from tests.campaigns._fuzz_rows import attack_outbox
from tests.campaigns._http_cases import Findings, attack_bytes, attack_routes
from tests.campaigns._summary import Summary, add_save_option
from tests.e2e.features.load import BACKLOG, BACKLOG_BYTES
from tests.e2e.features.process import install_outbox
from tests.processes import resident_bytes, running_server
from tests.stores.pg import running_cluster

CONFIG = """
[server]
grpc_addr = "127.0.0.1:0"
http_addr = "127.0.0.1:0"
log_level = "info"
shutdown_grace_s = 1
[limits]
max_message_bytes = 1_048_576
max_memory_bytes = 16_777_216
max_pending_total = 2000
max_wait_s = 0.05
finished_max = 1000
key_retention_s = 60
[store]
retention_s = 60
[outputs]
cache_bytes = 1_000_000
[[pools]]
name = "default"
overflow = "reject"
[[pools]]
name = "quiet"
[[pools]]
name = "steps"
overflow = "reject"
lease_ttl_s = 1
[[pools]]
name = "rows"
[[resources]]
name = "gpu"
permits = 2
"""
OUTBOX = '[[outboxes]]\nname = "s1"\nurl = "{url}"\n'
"""Its name is one of the words of random requests."""
MIB = 1024 * 1024
TIMEOUT_S = 5.0
"""How long an answer may take: a busy server is late, one that hangs does not answer."""

GROWTH_BYTES = 64 * MIB
"""How much more memory the server may have after the second half than after the first."""

SLOWED_FLOOR_S = 0.25
"""A p99 below this counts as undisturbed, whatever it was before."""

FORBIDDEN = (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)

SCRUB = next(method for method in METHODS if method.path.endswith("/Scrub"))
TIMED_METHODS = tuple(method for method in METHODS if method is not SCRUB)


@dataclass
class Server:
    """The server under test: its addresses, its pid, its log, and its outbox's database."""

    grpc: str
    http: str
    pid: int
    log: Path
    database: str

    def memory(self) -> int:
        """Bytes that it has in memory."""
        return resident_bytes(self.pid)

    def evicted(self) -> int:
        """How many payloads only its store has, by its metrics."""
        text = requests.get(f"http://{self.http}/metrics", timeout=4 * TIMEOUT_S).text
        return int(float(re.findall(r"^cronoq_payloads_evicted\S* (\S+)$", text, re.M)[0]))

    def logged_errors(self) -> list[str]:
        """The errors in its log."""
        found = []
        for line in self.log.read_text(errors="replace").splitlines():
            if (
                not line.startswith("{")
                or json.loads(line)["level"] == "error"
                or "exception" in line
            ):
                found.append(line)
        return found


@dataclass
class Report:
    """Counts of how calls ended and of the features that they reached, and the faults found."""

    ends: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)
    used: Counter[str] = field(default_factory=Counter)

    def add(self, part: str, found: Findings) -> None:
        """Takes what a part has found."""
        self.ends += Counter({f"{part} {end}": count for end, count in found.ends.items()})
        self.faults += [f"{part} {fault}" for fault in found.faults]

    def count(self, method: Method, code: grpc.StatusCode, content: bytes, text: str) -> None:
        """Notes how a call ended."""
        if text == WRITTEN_TOO_LATE:
            self.ends["ended while written to"] += 1
            return
        self.ends[code.name] += 1
        if code in FORBIDDEN:
            self.faults.append(f"{method.path} {code.name} {text}: {content[:200].hex()}")


async def attack_calls(
    address: str,
    cases: int,
    seed: int,
    report: Report,
    *,
    corrupts: bool = True,
    methods: Sequence[Method] = METHODS,
) -> None:
    """Calls methods concurrently with valid messages and, if `corrupts`, with damaged ones."""
    requests = Requests(random.Random(seed), corrupts=corrupts)
    options = [("grpc.max_send_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        left = iter(range(cases))

        async def caller() -> None:
            for _ in left:
                method, contents = requests.next(methods)
                code, text = await called(channel, method, contents)
                report.count(method, code, b"".join(contents), text)

        await asyncio.gather(*(caller() for _ in range(16)))


async def called(
    channel: grpc.aio.Channel, method: Method, contents: Sequence[bytes]
) -> tuple[grpc.StatusCode, str]:
    """How a call with these bytes as messages ends; one that goes on by right counts as OK."""
    kind = {
        (False, False): channel.unary_unary,
        (False, True): channel.unary_stream,
        (True, True): channel.stream_stream,
    }[method.streams]
    make: Any = kind(method.path, request_serializer=None, response_deserializer=None)
    given = contents[0] if not method.streams[0] else None
    call = make(given, timeout=TIMEOUT_S) if given is not None else make(timeout=TIMEOUT_S)
    try:
        if method.streams[0]:
            for content in contents:
                await call.write(content)
            await call.done_writing()
        if method.streams[1]:
            async with asyncio.timeout(0.2):
                while await call.read() is not grpc.aio.EOF:
                    pass
        else:
            await call
    except grpc.aio.AioRpcError as error:
        return error.code(), error.details() or ""
    except TimeoutError, asyncio.InvalidStateError:
        call.cancel()
        return grpc.StatusCode.OK, "goes on"
    return await call.code(), await call.details() or ""


async def attack_connections(
    address: str, cases: int, seed: int, report: Report, *, corrupts: bool = True
) -> None:
    """Opens connections that send, if `corrupts`, invalid, partial or byte-wise HTTP/2."""
    rng = random.Random(seed)
    host, _, port = address.rpartition(":")
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    left = iter(range(cases))

    async def caller() -> None:
        for _ in left:
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(host, int(port))
                rubbish, step = preface, len(preface)
                if corrupts:
                    rubbish = preface[: rng.randrange(len(preface) + 1)]
                    rubbish += rng.randbytes(rng.choice((0, 1, 9, 40, 400)))
                    step = rng.choice((1, 7, len(rubbish) or 1))
                try:
                    for at in range(0, len(rubbish), step):
                        writer.write(rubbish[at : at + step])
                        await writer.drain()
                    if rng.random() < 0.5:
                        writer.write_eof()
                        await asyncio.wait_for(reader.read(), TIMEOUT_S * 4)
                finally:
                    writer.close()
                    with contextlib.suppress(OSError):
                        await writer.wait_closed()
            report.ends["connection"] += 1

    await asyncio.gather(*(caller() for _ in range(16)))


@contextlib.asynccontextmanager
async def silence(address: str, count: int) -> AsyncIterator[None]:
    """Holds connections open that say nothing."""
    host, _, port = address.rpartition(":")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    silent = []
    for start in range(0, count, 200):
        some = range(start, min(count, start + 200))
        opened = [asyncio.open_connection(host, int(port)) for _ in some]
        silent += [writer for _, writer in await asyncio.gather(*opened)]
    try:
        yield
    finally:
        for writer in silent:
            writer.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class Neighbour:
    """A client beside the attack, in a process of its own so that the attack's work is not its."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, address: str, *calls: str) -> Neighbour:
        """Begins to work, so many times or until it is asked for its figure."""
        pipe = asyncio.subprocess.PIPE
        command = (sys.executable, "-m", "tests.campaigns._neighbour", address, *calls)
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        assert process.stdout is not None
        await process.stdout.readline()
        return cls(process)

    async def p99_s(self) -> float:
        """Stops it, and returns its p99."""
        output, _ = await self._process.communicate(b"")
        return float(output)


@contextlib.asynccontextmanager
async def server_process(store: str = "", database: str = "") -> AsyncIterator[Server]:
    """A server of its own process, by default on the memory store and without an outbox."""
    config = CONFIG + (OUTBOX.format(url=database) if database else "")
    environment = os.environ | {"GRPC_VERBOSITY": "NONE"}
    with (
        tempfile.NamedTemporaryFile(prefix="cronoq-fuzz-") as log,
        running_server(config, store=store, stderr=log, env=environment) as server,
    ):
        http = f"127.0.0.1:{server.http_port}"
        yield Server(server.address, http, server.pid, Path(log.name), database)


Part = Callable[[Server, int, int, Report, bool], Awaitable[None]]


async def _calls(server: Server, cases: int, seed: int, report: Report, corrupts: bool) -> None:
    await attack_calls(server.grpc, cases, seed, report, corrupts=corrupts, methods=TIMED_METHODS)


async def _connections(
    server: Server, cases: int, seed: int, report: Report, corrupts: bool
) -> None:
    await attack_connections(server.grpc, cases // 20, seed, report, corrupts=corrupts)


async def _http(server: Server, cases: int, seed: int, report: Report, corrupts: bool) -> None:
    modes = tuple(GenerationMode) if corrupts else (GenerationMode.POSITIVE,)
    some = cases // 2
    for found in (
        await asyncio.to_thread(attack_routes, server.http, some, seed, modes),
        await asyncio.to_thread(attack_bytes, server.http, some, seed, breaks=corrupts),
    ):
        report.add("HTTP", found)


async def _handlers(server: Server, cases: int, seed: int, report: Report, corrupts: bool) -> None:
    async with grpc.aio.insecure_channel(server.grpc) as channel:
        fuzzer = Fuzzer(channel, seed, corrupts=corrupts)
        await fuzzer.run(cases)
    report.add("handlers", fuzzer.findings)
    report.used.update(fuzzer.used)


async def _outbox(server: Server, cases: int, seed: int, report: Report, corrupts: bool) -> None:
    async with grpc.aio.insecure_channel(server.grpc) as channel:
        found = await attack_outbox(server.database, channel, cases, seed, corrupts=corrupts)
    report.add("outbox", found)
    report.used.update(admitted_rows=found.ends["admitted"], refused_rows=found.ends["refused"])


PARTS: dict[str, Part] = {
    "calls": _calls,
    "connections": _connections,
    "http": _http,
    "outbox": _outbox,
    "handlers": _handlers,
}
"""The parts; each gets the server, a case count, a seed, the report, and whether to corrupt."""

CONTROL_SHARE = 8
"""The control has one valid case for this many fuzzed ones."""


USES = {"handlers": ("journals", "sequenced"), "outbox": ("admitted_rows", "refused_rows")}
"""What a part must have reached."""


async def run(
    parts: Sequence[str], cases: int, seed: int, silent: int, store: str, database: str
) -> Report:
    """Runs the parts in two halves, and checks the outcome."""
    report = Report()
    await install_outbox(database)
    async with server_process(store, database) as server:
        calm_s = await (await Neighbour.start(server.grpc, "200")).p99_s()
        print(f"p99 of a client beside: {calm_s * 1e3:.1f} ms with nobody else there", flush=True)
        memory = []
        async with silence(server.grpc, silent):
            for half in range(2):
                for part in parts:
                    some = cases // len(parts) // 2
                    await fill_budget(server)
                    report.used["evicted"] = max(report.used["evicted"], server.evicted())
                    own, control = 4 * seed + 2 * half, Report(faults=report.faults)
                    seen = await beside(server, part, some // CONTROL_SHARE, own, control, False)
                    slowed = await beside(server, part, some, own + 1, report, True)
                    check_neighbour(report, part, seen, slowed)
                    if part == "calls":
                        scrubs = some // len(METHODS)
                        await attack_calls(server.grpc, scrubs, own, report, methods=[SCRUB])
                memory.append(server.memory())
        check_memory(report, memory)
        report.faults += server.logged_errors()
    async with server_process(store, database) as server:
        await fill_budget(server)
        report.faults += server.logged_errors()
    wanted = ["evicted", *(name for part in parts for name in USES.get(part, ()))]
    report.faults += [f"not exercised: {name}" for name in wanted if not report.used[name]]
    return report


async def fill_budget(server: Server) -> None:
    """Replaces all waiting tasks by a backlog that is larger than the payload budget."""
    async with grpc.aio.insecure_channel(server.grpc) as channel:
        await cancel_all(channel)
        spec = task_pb2.TaskSpec(pool="quiet", kind="backlog", payload=bytes(BACKLOG_BYTES))
        for _ in range(BACKLOG):
            await tasks_pb2_grpc.TasksStub(channel).Submit(tasks_pb2.SubmitRequest(task=spec))


async def beside(
    server: Server, part: str, cases: int, seed: int, report: Report, corrupts: bool
) -> float:
    """The client's p99 during a part, or during its control."""
    neighbour = await Neighbour.start(server.grpc)
    await PARTS[part](server, cases, seed, report, corrupts)
    return await neighbour.p99_s()


def check_neighbour(report: Report, part: str, sense_s: float, nonsense_s: float) -> None:
    """Records a fault if the client was slowed down."""
    print(
        f"p99 of a client beside {part}: {sense_s * 1e3:.1f} ms if they make sense, "
        f"{nonsense_s * 1e3:.1f} ms if they do not",
        flush=True,
    )
    if nonsense_s > max(2 * sense_s, SLOWED_FLOOR_S):
        report.faults.append(f"the client beside {part} was slowed down")


def check_memory(report: Report, memory: Sequence[int]) -> None:
    """Records a fault if the server's memory grew."""
    print(f"memory after each half: {[round(one / MIB) for one in memory]} MiB")
    if memory[1] > memory[0] + GROWTH_BYTES:
        report.faults.append("memory grows")


def main(arguments: Sequence[str]) -> int:
    """Runs the campaign and returns 1 if it found anything."""
    parser = argparse.ArgumentParser(prog="fuzz", description=__doc__)
    parser.add_argument("--store", choices=("sqlite", "postgres"), default="sqlite")
    parser.add_argument("--cases", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--silent", type=int, default=10_000, help="connections that say nothing")
    parser.add_argument("--only", choices=sorted(PARTS), action="append")
    add_save_option(parser)
    given = parser.parse_args(arguments)
    parts = given.only or list(PARTS)
    print(
        f"{given.cases} cases of {', '.join(parts)} with seed {given.seed}, {len(METHODS)} methods"
    )
    summary = Summary("fuzz", given.store)
    with running_cluster() as cluster, tempfile.TemporaryDirectory(prefix="cronoq-fuzz-") as folder:
        url = cluster.tcp_url
        store = url if given.store == "postgres" else f"sqlite:{folder}/store.sqlite3"
        report = asyncio.run(run(parts, given.cases, given.seed, given.silent, store, url))
    for end, count in report.ends.most_common():
        print(f"{count:8} {end}")
    for fault in report.faults[:20]:
        print(f"FAULT {fault}")
    summary.failures = len(report.faults)
    summary.counts.update(report.used, cases=report.ends.total(), silent=given.silent)
    return summary.finish(saves=given.save)
