"""A soak test: sustained load and faults, with checks on what must stay stable.

`./justw campaign soak [--minutes N] [--seed S] [--rate R] [--every S] [--save]` runs three servers
on PostgreSQL, a worker of each SDK, a steady load and the features' load, with random faults.
Memory and open files must stay flat, no task may be stuck, and the p99 must recover soon after each
fault.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import msgspec
from cronoq_conformance.languages import ROOT, build, read_languages
from cronoq_conformance.participant import Participant
from cronoq_conformance.run import environment

import cronoq
from cronoq_server._proto import admin_pb2_grpc, task_pb2
from tests.campaigns._soak_measure import (
    WINDOW_S,
    Growth,
    Sample,
    Took,
    by_minute,
    growth,
    look,
    recovered_s,
)
from tests.campaigns._summary import Summary, add_save_option
from tests.e2e.audit import check
from tests.e2e.backend import SHORT, PostgresBackend, Waits, postgres_backend
from tests.e2e.faults import (
    FaultContext,
    end_commit_sessions,
    end_lock_session,
    kill_database,
    pause_database,
    pause_leader,
    restart_database,
)
from tests.e2e.features.load import Settings
from tests.e2e.features.process import Features, features, install_outbox, server_config
from tests.e2e.features.webhook import webhook_address
from tests.e2e.replicas import Group, ReplicaProcess
from tests.relay import Relay
from tests.stores.pg import running_cluster

SERVERS = 3
KEPT = 0
"""This server is never ended: its memory is that of the whole run."""
CALLERS_PER_S = 0.5
"""A caller for every two tasks a second."""
SLOTS = 16
DEADLINE_S = 120.0
LOOK_S = 5.0
RECOVERED_S = 10.0
REST_S = RECOVERED_S + WINDOW_S
KEEPS = "retention_s = 60\nkeep_finished_s = 120\nprune_interval_s = 10\n"
LIMITS = "key_retention_s = 60\n"
FIXED_NURSERY = ("--min-semi-space-size=4", "--max-semi-space-size=4")
NO_OPTIMIZERS = ("--no-maglev", "--no-turbofan")
UNMAP_WHEN_FREED = "MALLOC_MMAP_THRESHOLD_=8192"


def steady(command: Sequence[str]) -> list[str]:
    """Keeps Node from holding on to unused memory, which can hide a leak or look like one.

    V8 resizes its young generation, and glibc keeps about 9 MiB for each of V8's background
    threads after that thread has freed it. Code that runs only during faults becomes hot slowly,
    so V8 would also go on compiling it, and storing the result, for the whole run.
    """
    program, *arguments = command
    if Path(program).name != "node":
        return list(command)
    return ["env", UNMAP_WHEN_FREED, program, *FIXED_NURSERY, *NO_OPTIMIZERS, *arguments]


class Injected(msgspec.Struct, frozen=True):
    """An injected fault, its start and end in seconds, and the load average at its start."""

    fault: str
    at_s: float
    over_s: float
    load_average: float


class Load:
    """Callers at a steady rate that wait for their tasks; `tasks` has the finished ones."""

    def __init__(self, address: str, rate: float, kinds: Sequence[str], began: float) -> None:
        self.tasks: list[Took] = []
        self._client = cronoq.Client(address, deadline=DEADLINE_S)
        self._kinds = kinds
        self._began = began
        self._count = max(4, int(rate * CALLERS_PER_S))
        self._pause_s = self._count / rate
        self._number = 0
        self._finishing = False
        self._more = asyncio.Condition()
        self._calling: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Load]:
        """Calls while the context is open."""
        self._calling = [
            asyncio.create_task(self._call(self._pause_s * number / self._count))
            for number in range(self._count)
        ]
        try:
            yield self
        finally:
            for calling in self._calling:
                calling.cancel()
            await asyncio.gather(*self._calling, return_exceptions=True)
            await self._client.close()

    async def _call(self, after_s: float) -> None:
        await asyncio.sleep(after_s)
        while not self._finishing:
            began = time.monotonic()
            self._number += 1
            number = self._number
            kind = self._kinds[number % len(self._kinds)]
            handle = await self._client.submit(kind, number, key=f"soak-{number}")
            result = await handle.wait()
            assert result.status is cronoq.TaskStatus.SUCCEEDED, result
            took_s = time.monotonic() - began
            self.tasks.append(Took(round(began - self._began, 2), round(took_s, 4)))
            async with self._more:
                self._more.notify_all()
            await asyncio.sleep(max(0.0, self._pause_s - took_s))

    async def advance(self, count: int) -> None:
        """Returns when so many more tasks have ended."""
        wanted = len(self.tasks) + count
        async with asyncio.timeout(DEADLINE_S), self._more:
            await self._more.wait_for(
                lambda: len(self.tasks) >= wanted or any(c.done() for c in self._calling)
            )
        self.look_for_errors()

    def look_for_errors(self) -> None:
        """Raises what ended a caller, if anything did."""
        for calling in self._calling:
            if calling.done():
                calling.result()

    async def finish(self) -> None:
        """Returns when every task has ended."""
        self._finishing = True
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*self._calling)


async def inject(name: str, context: FaultContext, balancer: Relay) -> str:
    """Injects a fault and returns its name, which changes if it would end the kept server."""
    leader = await context.group.leader()
    if name in ENDINGS and leader is context.group.servers[KEPT]:
        name = "lock-session-ended"
    if name == "connections-cut":
        balancer.cut()
    elif name in ENDINGS:
        # This one, whoever leads by now: two may believe that they do.
        await leader.end(ENDINGS[name])
        await context.group.another(leader)
        await leader.start()
    else:
        await FAULTS[name](context)
    return name


ENDINGS = {"leader-killed": signal.SIGKILL, "leader-stopped": signal.SIGTERM}

FAULTS = {
    "leader-paused": pause_leader,
    "lock-session-ended": end_lock_session,
    "commit-sessions-ended": end_commit_sessions,
    "database-restarted": restart_database,
    "database-killed": kill_database,
    "database-paused": pause_database,
}
NAMES = (*ENDINGS, *FAULTS, "connections-cut")


class Run:
    """One run and its measurements."""

    def __init__(
        self, options: argparse.Namespace, commands: Mapping[str, tuple[str, ...]]
    ) -> None:
        self._options = options
        self._commands = commands
        self._rng = random.Random(options.seed)
        self._began = time.monotonic()
        self._ended_s = options.minutes * 60
        self._stack = AsyncExitStack()
        self._workers: dict[str, Participant] = {}
        self.samples: dict[str, list[Sample]] = {}
        self.injected: list[Injected] = []
        self.features: Counter[str] = Counter()
        self.tasks: list[Took] = []

    def _at(self) -> float:
        return time.monotonic() - self._began

    async def run_scenario(self, backend: PostgresBackend, folder: Path) -> int:
        """Runs the soak test, and returns the number of terms."""
        async with self._stack:
            context, balancer, load, beside = await self._begin(backend, folder)
            looking = asyncio.create_task(self._look(context.group))
            try:
                await load.advance(1)
                await self._inject_repeatedly(context, balancer, load)
                looking.cancel()  # the features' backlog, which now runs, is no steady load
                await load.finish()
                self.features = await beside.check()
                await self._nothing_is_left(context.group)
                terms = check(await backend.audit.rows())
            except (AssertionError, TimeoutError, cronoq.CronoqError) as error:
                for server in context.group.servers:
                    error.add_note(server.log_tail())
                for name, worker in self._workers.items():
                    error.add_note("\n".join([f"{name}:", *worker.log[-20:]]))
                raise
            finally:
                looking.cancel()
                await asyncio.gather(looking, return_exceptions=True)
            self.tasks = sorted(load.tasks, key=lambda task: task.at_s)
        return terms

    async def _begin(
        self, backend: PostgresBackend, folder: Path
    ) -> tuple[FaultContext, Relay, Load, Features]:
        await install_outbox(outbox := backend.cluster.tcp_url)
        further = server_config(outbox, webhook := webhook_address(), LIMITS)
        servers = []
        for number in range(SERVERS):
            server = ReplicaProcess(folder, f"server-{number}", backend.store + KEEPS, further)
            self._stack.push_async_callback(server.kill)
            await server.start()
            servers.append(server)
        balancer = Relay([server.port for server in servers])
        await self._stack.enter_async_context(balancer)
        await backend.audit.begin()
        for name, command in self._commands.items():
            self._workers[name] = worker = Participant(steady(command), ROOT, environment())
            self._stack.push_async_callback(worker.close)
            await worker.start()
            options = {"endpoint": balancer.address, "slots": SLOTS, "name": name}
            handlers = {name: {"act": "complete", "quiet": True}}
            await worker.send("start_worker", {"options": options, "handlers": handlers})
            await worker.fact("connected", {})
        metrics = [server.metrics_url for server in servers]
        settings = Settings([balancer.address], metrics, outbox, webhook, str(self._options.seed))
        beside = await self._stack.enter_async_context(features(settings))
        self._began = time.monotonic()
        load = Load(balancer.address, self._options.rate, list(self._workers), self._began)
        await self._stack.enter_async_context(load.open())
        waits = SHORT if self._options.short else Waits()
        return FaultContext(backend, Group(servers), load, waits), balancer, load, beside

    async def _inject_repeatedly(self, context: FaultContext, balancer: Relay, load: Load) -> None:
        until_s = self._options.minutes * 60
        next_s, rested_s = self._options.every, 0.0
        rest_s = 0 if self._options.short else REST_S
        order: list[str] = []
        while next_s < until_s - rest_s:
            await asyncio.sleep(max(0.0, next_s - self._at()))
            load.look_for_errors()
            order = order or self._rng.sample(NAMES, len(NAMES))
            name = order.pop()
            injected_s, busy = self._at(), round(os.getloadavg()[0], 1)
            async with asyncio.timeout(DEADLINE_S):
                name = await inject(name, context, balancer)
            over_s = self._at()
            self.injected.append(Injected(name, round(injected_s, 1), round(over_s, 1), busy))
            # A machine that is slow to undo a fault needs time before the next one, to recover.
            rested_s = over_s + rest_s
            next_s = max(next_s + self._options.every, rested_s)
        # So it does after the last one.
        await asyncio.sleep(max(0.0, max(until_s, rested_s) - self._at()))
        self._ended_s = self._at()

    async def _look(self, group: Group) -> None:
        """Samples all processes periodically."""
        while True:
            pids = {name: worker.pid for name, worker in self._workers.items()}
            pids |= {f"server{n}": server.pid for n, server in enumerate(group.servers)}
            for name, pid in pids.items():
                if (sample := look(pid, self._at())) is not None:
                    self.samples.setdefault(name, []).append(sample)
            await asyncio.sleep(1.0 if self._options.short else LOOK_S)

    async def _nothing_is_left(self, group: Group) -> None:
        """The server knows of no task that has not ended, and all workers are there."""
        live = None
        async with asyncio.timeout(DEADLINE_S):
            while live is None:
                live = await _live_tasks(await group.leader())
        assert live == 0, f"{live} tasks are stuck"
        for name, worker in self._workers.items():
            assert not worker.unread("gave_up", {}), f"the worker in {name} has given up"

    def growths(self) -> dict[str, Growth]:
        """The memory growth of the processes that ran throughout."""
        kept = (f"server{KEPT}", *self._workers)
        return {name: growth(self.samples[name]) for name in kept}

    def recoveries(self) -> list[dict[str, Any]]:
        """Each fault, and how soon after it tasks took as long as before."""
        ends = [*(each.at_s for each in self.injected[1:]), self._ended_s]
        return [
            msgspec.to_builtins(each)
            | {
                "next_s": round(until_s - each.over_s, 1),
                "recovered_s": recovered_s(self.tasks, each.at_s, each.over_s, until_s),
            }
            for each, until_s in zip(self.injected, ends, strict=True)
        ]


async def _live_tasks(leader: ReplicaProcess) -> int | None:
    """The number of live tasks; None if the server has lost the leadership."""
    async with grpc.aio.insecure_channel(f"127.0.0.1:{leader.port}") as channel:
        stub: Any = admin_pb2_grpc.AdminStub(channel)
        try:
            snapshot = await stub.Snapshot(task_pb2.Empty())
        except grpc.aio.AioRpcError:
            return None
    return int(snapshot.live_tasks)


def problems_of(growths: dict[str, Growth], recoveries: list[dict[str, Any]]) -> list[str]:
    """Describes whatever did not stay stable."""
    problems = []
    for name, seen in growths.items():
        if not seen.is_flat:
            problems.append(f"{name} has grown by {seen.grown_mib} MiB: {seen}")
        if not seen.keeps_files:
            problems.append(f"{name} has {seen.files_after} files, was {seen.files_before}")
    for each in recoveries:
        after = each["recovered_s"]
        if after is None:
            outcome = f"not recovered within {each['next_s']} s"
        elif after > RECOVERED_S:
            outcome = f"recovered after {after} s"
        else:
            continue
        problems.append(
            f"{each['fault']} at {each['at_s']} s: {outcome}, load average {each['load_average']}"
        )
    return problems


def read(arguments: Sequence[str]) -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="./justw campaign soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1, help="decides the faults")
    parser.add_argument("--rate", type=float, default=100.0, help="tasks per second")
    parser.add_argument("--every", type=float, default=20.0, help="seconds between faults")
    parser.add_argument("--lang", action="append", help="only this language; may come twice")
    parser.add_argument(
        "--short", action="store_true", help="short timeouts, and no checks of time or memory"
    )
    add_save_option(parser)
    return parser.parse_args(arguments)


async def run_scenario(options: argparse.Namespace) -> tuple[Run, int]:
    """Runs the soak test on a new database."""
    wanted = options.lang
    languages = [each for each in read_languages() if not wanted or each.name in wanted]
    run = Run(options, await build(languages))
    with tempfile.TemporaryDirectory(prefix="cronoq-soak-") as name:
        folder = Path(name)
        with running_cluster(fsync=True) as cluster:
            waits = SHORT if options.short else Waits()
            async with postgres_backend(cluster, "soak", waits, lossy=False) as backend:
                terms = await run.run_scenario(backend, folder)
    return run, terms


def main(arguments: Sequence[str]) -> int:
    """Returns 1 if something did not stay stable; a violated invariant raises."""
    options = read(arguments)
    summary = Summary("soak", "postgres")
    run, terms = asyncio.run(run_scenario(options))
    recoveries = run.recoveries()
    growths = {} if options.short else run.growths()
    problems = [] if options.short else problems_of(growths, recoveries)
    for line in (*recoveries, *growths.items(), *problems):
        print(line)
    for name, seen in growths.items():
        if not seen.is_flat:  # A leak rises steadily; an allocator's peak is a step.
            print(f"{name}, least and most MiB by minute:", *by_minute(run.samples[name]))
    summary.failures = len(problems)
    summary.faults.update(each.fault for each in run.injected)
    minutes = round(options.minutes)
    summary.counts.update(run.features, tasks=len(run.tasks), terms=terms, minutes=minutes)
    return summary.finish(saves=options.save)
