"""Server processes that share a store, behind a balancer that is unaware of roles.

A process's state is read from its log, so tests need not poll.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from asyncio.subprocess import DEVNULL, Process
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from tests.ports import free_port
from tests.processes import spawn_server
from tests.relay import Relay

CONFIG = """
[server]
grpc_addr = "{host}:{port}"
http_addr = "{host}:{http_port}"
shutdown_grace_s = 5

[store]
{store}

[[pools]]
name = "default"
retry = {{ max_attempts = 6, initial_backoff_s = 0.05, max_backoff_s = 0.5 }}
"""


NO_LEADER = frozenset({"leadership_lost", "store_rejected", "server_stopping", ""})
"""The log actions that end a leadership; the empty one is the process's exit."""


LOG_TAIL_LINES = 30
"""How many lines `log_tail` returns."""


class ReplicaProcess:
    """A server on fixed ports that can be killed and restarted.

    `leads` and `terms` follow its log. `wrapper` is a command prefix.
    """

    def __init__(
        self, directory: Path, name: str, store: str, further: str = "", host: str = "127.0.0.1"
    ) -> None:
        """Writes the configuration: `store` is the lines of `[store]`, `further` more tables.

        A server beyond loopback runs without authentication.
        """
        self.port = free_port()
        self.http_port = free_port()
        self._config = directory / f"{name}.toml"
        text = CONFIG.format(host=host, port=self.port, http_port=self.http_port, store=store)
        self._config.write_text(text + further, encoding="utf-8")
        self._open = () if host == "127.0.0.1" else ("--insecure-no-auth",)
        self.leads = False
        self.terms = 0
        self.wrapper: tuple[str, ...] = ()
        self._process: Process | None = None
        self._reader: asyncio.Task[None] | None = None
        self._logged: Counter[str] = Counter()
        self._last_logged: dict[str, dict[str, Any]] = {}
        self._more = asyncio.Condition()
        self._lines: list[str] = []

    async def start(self) -> None:
        """Starts it and returns when it leads or stands by."""
        self._logged.clear()
        self._process = await spawn_server(
            *("--config", self._config, *self._open),
            wrapper=self.wrapper,
            stdout=DEVNULL,
            start_new_session=bool(self.wrapper),  # else it ends with whoever started it
        )
        self._reader = asyncio.create_task(self._read(self._process))
        await self.wait_for_log("server_ready", "stands_by")

    async def _read(self, process: Process) -> None:
        assert process.stderr is not None
        async for line in process.stderr:
            self._lines.append(line.decode())
            with contextlib.suppress(ValueError):  # a traceback, or what a library says
                said = json.loads(line)
                is_standby = said["message"].endswith("as standby")
                action = "stands_by" if is_standby else said.get("action", "other")
                self._last_logged[action] = said
                await self._note(action)
        await self._note("")

    async def _note(self, action: str) -> None:
        async with self._more:
            if action == "server_ready":
                self.leads = True
                self.terms += 1
            elif action in NO_LEADER:
                self.leads = False
            self._logged[action] += 1
            self._more.notify_all()

    def times(self, action: str) -> int:
        """How often the process has logged an action since its start."""
        return self._logged[action]

    def logged_at(self, action: str) -> float:
        """When it last logged an action, as Unix time in seconds."""
        return datetime.fromisoformat(self.last_logged(action)["at"]).timestamp()

    def last_logged(self, action: str) -> dict[str, Any]:
        """The last log record with an action."""
        return self._last_logged[action]

    async def wait_for_log(self, *actions: str) -> None:
        """Waits until it has logged one of these actions, or raises RuntimeError if it exits."""
        async with self._more:
            await self._more.wait_for(lambda: any(self._logged[a] for a in (*actions, "")))
        if not any(self._logged[action] for action in actions):
            raise RuntimeError("".join(self._lines))

    async def until(self, holds: Callable[[ReplicaProcess], bool]) -> None:
        """Waits for a condition, which is evaluated after each log line."""
        async with self._more:
            await self._more.wait_for(lambda: holds(self))

    def log_tail(self) -> str:
        """The end of its log."""
        return f"port {self.port}:\n{''.join(self._lines[-LOG_TAIL_LINES:])}"

    @property
    def metrics_url(self) -> str:
        """Where it serves its metrics, if that is on loopback and without TLS."""
        return f"http://127.0.0.1:{self.http_port}/metrics"

    @property
    def is_up(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        """Its process id."""
        assert self._process is not None
        return self._process.pid

    def send(self, number: signal.Signals) -> None:
        """Sends it a signal."""
        assert self._process is not None
        self._process.send_signal(number)

    async def end(self, number: signal.Signals) -> int:
        """Ends it with a signal, reads its log to the end, and returns the exit code."""
        assert self._process is not None
        assert self._reader is not None
        self.send(number)
        await self.wait()
        assert self._process.returncode is not None
        return self._process.returncode

    def end_group(self) -> None:
        """Ends it together with the command that runs it, if one does."""
        assert self._process is not None
        if self.wrapper:
            os.killpg(self._process.pid, signal.SIGKILL)
        else:
            self.send(signal.SIGKILL)

    async def wait(self) -> None:
        """Returns when it has ended."""
        assert self._process is not None
        assert self._reader is not None
        await self._reader
        await self._process.wait()

    async def kill(self) -> None:
        """Kills it if it is running."""
        if self._process is not None and self._process.returncode is None:
            await self.end(signal.SIGKILL)


class Group:
    """The replicas of one store."""

    def __init__(self, servers: list[ReplicaProcess]) -> None:
        self.servers = servers

    async def leader(self) -> ReplicaProcess:
        """The one that leads; waits for it."""
        return await first_that(self.servers, lambda server: server.leads)

    async def another(self, old: ReplicaProcess) -> ReplicaProcess:
        """One that leads and is not the old one; waits for it."""
        others = [server for server in self.servers if server is not old]
        return await first_that(others, lambda server: server.leads)


async def first_that(
    servers: Sequence[ReplicaProcess], holds: Callable[[ReplicaProcess], bool]
) -> ReplicaProcess:
    """Waits for the first server that satisfies a condition."""
    waits = {asyncio.create_task(server.until(holds)): server for server in servers}
    try:
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        return waits[done.pop()]
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


@asynccontextmanager
async def replicas(
    directory: Path, store: str, count: int = 2, further: str = ""
) -> AsyncIterator[tuple[Relay, Group]]:
    """Replicas over one store, the first of which leads, behind a balancer."""
    async with AsyncExitStack() as stack:
        servers = [ReplicaProcess(directory, f"server-{n}", store, further) for n in range(count)]
        for server in servers:
            stack.push_async_callback(server.kill)
            await server.start()
        assert [server.times("server_ready") for server in servers] == [1] + [0] * (count - 1)
        balancer = await stack.enter_async_context(Relay([s.port for s in servers]))
        yield balancer, Group(servers)
