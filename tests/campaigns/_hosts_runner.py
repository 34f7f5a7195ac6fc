"""Sets up hosts, applies load and faults, and detects when a fault is over.

The load's processes record the history, and `hosts` checks it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path

from tests.campaigns._hosts_caller import POOL
from tests.campaigns._hosts_faults import (
    CLIENTS,
    DATABASE,
    FAULTS,
    READERS,
    WORKERS,
    Fault,
    FaultContext,
)
from tests.campaigns._hosts_network import Network, NotPermitted
from tests.campaigns._hosts_relays import Relays
from tests.e2e.audit import Audit, PostgresAudit, SqliteAudit, check
from tests.e2e.features.load import Settings
from tests.e2e.features.process import Features, features, install_outbox, server_config
from tests.e2e.replicas import Group, ReplicaProcess
from tests.ports import free_port
from tests.processes import ROOT
from tests.stores.pg import Cluster

STORES = ("postgres", "sqlite")
SCHEMA = "hosts"
SQLITE_FILE = "q.db"
SERVERS = {"postgres": 3, "sqlite": 2}
WORKER_COUNT = 2
SLOTS = 16
CALLERS = 8
READER_COUNT = 4
PAUSE_S = 0.03
LEASE_TTL_S = 2
LASTS_S = (1.5, 4.5)
BETWEEN_S = (0.3, 1.2)
ADVANCE = 10
"""Submits that have to be acknowledged after a fault before it counts as over."""
TIMEOUT_S = 90.0
CLOCKS = Path("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")
HAS_CLOCKS = CLOCKS.exists()

STORE = {
    "postgres": (
        'kind = "postgres"\nurl = "{url}"\nschema = "hosts"\n'
        "lock_poll_s = 0.1\nkeepalive_s = 0.3\nsession_timeout_s = 2\ncommit_timeout_s = 3\n"
    ),
    "sqlite": (
        'kind = "sqlite"\npath = "{path}"\nlock_poll_s = 0.1\nlease_ttl_s = 2\n'
        "lease_renew_s = 0.4\ncommit_timeout_s = 3\n"
    ),
}

POOLS = f"""
[[pools]]
name = "{POOL}"
lease_ttl_s = {LEASE_TTL_S}
retry = {{ max_attempts = 60, initial_backoff_s = 0.02, max_backoff_s = 0.2 }}
"""


class HostCluster(Cluster):
    """A database server on its own host; the runner reaches it over its socket."""

    def __init__(self, directory: Path, wrapper: tuple[str, ...]) -> None:
        super().__init__(directory, fsync=True)
        self._wrapper = wrapper

    def _as_user(self) -> tuple[str, ...]:
        return (*self._wrapper, *super()._as_user())

    def make(self) -> None:
        """Creates the data directory, and trusts this network."""
        super().make()
        with (self._directory / "data" / "pg_hba.conf").open("a") as rules:
            rules.write("host all all samenet trust\n")

    def _launch(self, arguments: list[str]) -> None:
        everywhere = ("-c", "listen_addresses=*") if self._wrapper else ()
        super()._launch([*arguments, *everywhere])


class Callers:
    """The clients' process and its progress; it passes keys on to the readers."""

    def __init__(self, process: Process, readers: Process) -> None:
        self._process = process
        self._readers = readers
        self._acknowledged = 0
        self._finished = False
        self._more = asyncio.Condition()
        self._reading = asyncio.create_task(self._read())

    async def close(self) -> None:
        """Waits for the end of the process's output."""
        await self._reading

    async def _read(self) -> None:
        assert self._process.stdout is not None
        assert self._readers.stdin is not None
        async for line in self._process.stdout:
            word, _, key = line.decode().strip().partition(" ")
            if word == "acknowledged":
                self._readers.stdin.write(f"{key}\n".encode())
            async with self._more:
                self._finished = word == "finished"
                self._acknowledged += word == "acknowledged"
                self._more.notify_all()
        async with self._more:
            self._more.notify_all()

    async def advance(self, count: int) -> None:
        """Returns when so many more submits have been acknowledged."""
        wanted = self._acknowledged + count
        async with asyncio.timeout(TIMEOUT_S), self._more:
            await self._more.wait_for(lambda: self._acknowledged >= wanted or self._reading.done())
        assert self._process.returncode is None, "the clients have ended"

    async def finish(self) -> None:
        """Lets the clients wait for all acknowledged tasks."""
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        async with asyncio.timeout(TIMEOUT_S), self._more:
            await self._more.wait_for(lambda: self._finished or self._reading.done())
        assert self._finished, "the clients have ended before they were done"
        assert self._readers.returncode is None, "the readers have ended"
        assert self._readers.stdin is not None
        self._readers.stdin.write(b"\n")
        await self._readers.wait()


class Runner:
    """One part of the campaign: a set of hosts, faults on them, and the checks."""

    def __init__(self, store: str, folder: Path, seed: str, net: Network | Relays) -> None:
        self._store = store
        self._folder = folder
        self._seed = seed
        self._net = net
        self._rng = random.Random(seed)
        self._stack = AsyncExitStack()
        self._workers: list[Process] = []
        self._webhook_port = free_port()
        self.injected: list[str] = []
        self.features: Counter[str] = Counter()

    async def run(self, count: int, names: list[str]) -> int:
        """Injects this many faults, and returns the number of terms in the audit log."""
        async with self._stack:
            cluster = await self._start_database()
            context = await self._serve(cluster)
            audit: Audit = PostgresAudit(cluster.url, SCHEMA)
            if self._store == "sqlite":
                audit = SqliteAudit(self._folder / SQLITE_FILE)
            await audit.begin()
            beside = await self._begin_features(context, cluster)
            callers = await self._begin_load(context)
            kinds = self._kinds(context, names)
            try:
                await callers.advance(ADVANCE)
                for number in range(count):
                    await self._inject(kinds[number % len(kinds)], context, callers)
                await callers.finish()
                self.features = await beside.check()
                for worker in self._workers:
                    assert worker.returncode is None, "a worker has ended"
                terms = check(await audit.rows())
                assert all(server.is_up for server in context.group.servers), "a server has ended"
            except (AssertionError, TimeoutError, RuntimeError) as error:
                for server in context.group.servers:
                    error.add_note(server.log_tail())
                raise
            finally:
                await self._heal(context)
        return terms

    def _kinds(self, context: FaultContext, names: list[str]) -> list[Fault]:
        """The applicable faults, in random order."""
        kinds = [
            fault
            for fault in FAULTS
            if self._store in fault.stores
            and (not names or fault.name in names)
            and (context.clocks or not fault.clocks)
            and (self._net.knows_packets or not fault.packets)
        ]
        self._rng.shuffle(kinds)
        return kinds

    async def _start_database(self) -> Cluster:
        """Starts the database, which has the outbox even if it is not the store."""
        directory = self._folder / "database"
        directory.mkdir()
        cluster = HostCluster(directory, self._net.wrapper(DATABASE))
        await asyncio.to_thread(cluster.make)
        self._stack.callback(cluster.stop)
        await asyncio.to_thread(cluster.start)
        await install_outbox(cluster.url)
        return cluster

    async def _database_url(self, host: str, cluster: Cluster) -> str:
        address = await self._net.endpoint(host, DATABASE, cluster.port)
        return f"postgresql://cronoq@{address}/postgres"

    async def _serve(self, cluster: Cluster) -> FaultContext:
        servers, homes, clocks = [], [], []
        for number in range(SERVERS[self._store]):
            home = f"server{number}" if self._store == "postgres" else "server0"
            url = await self._database_url(home, cluster)
            webhook = await self._net.endpoint(home, WORKERS, self._webhook_port)
            server = ReplicaProcess(
                self._folder,
                f"server-{number}",
                STORE[self._store].format(url=url, path=self._folder / SQLITE_FILE),
                POOLS + server_config(url, webhook),
                host=self._net.addresses[home],
            )
            server.wrapper = self._net.wrapper(home)
            if HAS_CLOCKS and self._store == "postgres":
                clocks.append(clock := self._folder / f"clock-{number}")
                clock.write_text("+0\n", encoding="ascii")
                server.wrapper += with_clock(clock)
            self._stack.push_async_callback(server.kill)
            await server.start()
            servers.append(server)
            homes.append(home)
        group = Group(servers)
        return FaultContext(self._net, group, homes, clocks, self._workers, self._rng, [])

    async def _begin_features(self, context: FaultContext, cluster: Cluster) -> Features:
        servers, metrics = [], []
        for home, server in zip(context.homes, context.group.servers, strict=True):
            servers.append(await self._net.endpoint(WORKERS, home, server.port))
            http = await self._net.endpoint(WORKERS, home, server.http_port)
            metrics.append(f"http://{http}/metrics")
        webhook = f"{self._net.addresses[WORKERS]}:{self._webhook_port}"
        settings = Settings(
            servers, metrics, await self._database_url(WORKERS, cluster), webhook, self._seed
        )
        return await self._stack.enter_async_context(features(settings, self._net.wrapper(WORKERS)))

    async def _begin_load(self, context: FaultContext) -> Callers:
        ends = list(zip(context.homes, context.group.servers, strict=True))
        for number in range(WORKER_COUNT):
            addresses = [
                await self._net.endpoint(WORKERS, home, server.port) for home, server in ends
            ]
            path = self._folder / f"worker-{number}.ndjson"
            self._workers.append(
                await self._start(
                    *(WORKERS, "_hosts_worker", str(path), f"{self._seed} {number}", str(SLOTS)),
                    *addresses,
                )
            )
        addresses = [await self._net.endpoint(CLIENTS, home, server.port) for home, server in ends]
        settings = (str(self._folder), self._seed, str(CALLERS), str(PAUSE_S))
        process = await self._start(CLIENTS, "_hosts_caller", *settings, *addresses)
        addresses = [await self._net.endpoint(READERS, home, server.port) for home, server in ends]
        settings = (str(self._folder), READERS, str(READER_COUNT), str(PAUSE_S))
        readers = await self._start(READERS, "_hosts_caller", *settings, *addresses)
        callers = Callers(process, readers)
        self._stack.push_async_callback(callers.close)
        self._stack.push_async_callback(end, process)
        return callers

    async def _start(self, host: str, module: str, *arguments: str) -> Process:
        process = await asyncio.create_subprocess_exec(
            *(*self._net.wrapper(host), sys.executable, "-m", f"tests.campaigns.{module}"),
            *arguments,
            cwd=ROOT,
            stdin=PIPE,
            stdout=PIPE,
            start_new_session=True,
        )
        self._stack.push_async_callback(end, process)
        return process

    async def _inject(self, fault: Fault, context: FaultContext, callers: Callers) -> None:
        """Injects one fault, and returns after the recovery."""
        await asyncio.sleep(self._rng.uniform(*BETWEEN_S))
        lasts_s = self._rng.uniform(*LASTS_S)
        began = time.monotonic()
        await fault.inject(context, lasts_s)
        await asyncio.sleep(max(0.0, began + lasts_s - time.monotonic()))
        await self._heal(context)
        healed = time.monotonic()
        lasted_s = healed - began
        await callers.advance(ADVANCE)
        recovered_s = time.monotonic() - healed
        self.injected.append(fault.name)
        print(f"  {fault.name}: {lasted_s:.1f} s, goes on after {recovered_s:.1f} s", flush=True)

    async def _heal(self, context: FaultContext) -> None:
        await self._net.heal()
        for undo in context.undo:
            with contextlib.suppress(ProcessLookupError):
                undo()
        context.undo.clear()


def with_clock(path: Path) -> tuple[str, ...]:
    """A command that runs another one by a clock that a file sets; its monotonic one is true."""
    return (
        "env",
        f"LD_PRELOAD={CLOCKS}",
        f"FAKETIME_TIMESTAMP_FILE={path}",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_CACHE_DURATION=1",
    )


async def end(process: Process) -> None:
    """Ends a process, stopped or not."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    if process.stdin is not None:
        process.stdin.close()
    await process.wait()


@asynccontextmanager
async def create_hosts(*, relays: bool) -> AsyncIterator[Network | Relays]:
    """Yields network namespaces, or relays if there are none."""
    names = (DATABASE, "server0", "server1", "server2", CLIENTS, WORKERS, READERS)
    if not relays:
        try:
            async with Network(names).open() as net:
                yield net
                return
        except NotPermitted as reason:
            print(f"no hosts of their own, relays stand in: {reason}", flush=True)
    async with Relays(names) as stand_in:
        yield stand_in


@contextmanager
def public_folder() -> Iterator[Path]:
    """A world-accessible folder, since the database may run as another user."""
    with tempfile.TemporaryDirectory(prefix="cronoq-hosts-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        yield folder
