"""The peers' brokers: Redis and PostgreSQL, both syncing every write, and cronoq servers.

All listen on loopback. Each turn gets a new Redis process, or a new PostgreSQL database.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.peers.adapter_client import PeerFailed, last_lines, start
from tests.bench.peers.installing import CRATE_SERVER, TEMPORAL
from tests.bench.workloads import PRODUCTION_CONFIG
from tests.ports import free_port
from tests.processes import running_server, stop_tree
from tests.stores.pg import Cluster

READY_TIMEOUT_S = 180.0
OURS = """
[server]
grpc_addr = "127.0.0.1:0"
http_addr = "127.0.0.1:0"
log_level = "error"
"""
CRATE = """
[server]
grpc_addr = "127.0.0.1:{grpc}"
http_addr = "127.0.0.1:{http}"

[store]
{store}
"""
POOLS = """
[[pools]]
name = "default"
max_pending = 10_000_000
"""
_databases = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Place:
    """A broker for one turn: where it is, and the roots of its processes."""

    url: str
    roots: tuple[int, ...]


def _wait_for_port(process: subprocess.Popen[str], port: int, log: Path) -> None:
    deadline = time.monotonic() + READY_TIMEOUT_S
    while True:
        with (
            contextlib.suppress(ConnectionRefusedError),
            socket.create_connection(("127.0.0.1", port), READY_TIMEOUT_S),
        ):
            return
        if process.poll() is not None or time.monotonic() > deadline:
            raise PeerFailed(f"nothing listens on port {port}: {last_lines(log)}")
        time.sleep(0.01)


def redis_program() -> str:
    """The program of a Redis server, or of one that took its place.

    Raises:
        PeerFailed: There is none.
    """
    found = shutil.which("redis-server") or shutil.which("valkey-server")
    if found is None:
        raise PeerFailed("no redis-server: run ./justw setup")
    return found


@contextlib.contextmanager
def redis(folder: Path) -> Iterator[Place]:
    """A Redis that syncs its log before it answers, as strict as it can be."""
    port, log = free_port(), folder / "redis.log"
    options = {
        "port": port,
        "bind": "127.0.0.1",
        "dir": folder,
        "save": "",
        "appendonly": "yes",
        "appendfsync": "always",
    }
    arguments = [str(part) for name, value in options.items() for part in (f"--{name}", value)]
    process = start([redis_program(), *arguments], folder, {}, log)
    try:
        _wait_for_port(process, port, log)
        yield Place(f"redis://127.0.0.1:{port}/0", (process.pid,))
    finally:
        stop_tree(process)


@contextlib.contextmanager
def postgres(cluster: Cluster) -> Iterator[Place]:
    """A database of its own in a cluster that syncs every commit."""
    name = f"turn_{next(_databases)}"
    assert cluster.process is not None
    _psql(cluster, f"CREATE DATABASE {name}")
    _psql(cluster, "CHECKPOINT")
    try:
        yield Place(cluster.tcp_url.replace("/postgres", f"/{name}"), (cluster.process.pid,))
    finally:
        _psql(cluster, f"DROP DATABASE {name} WITH (FORCE)")


def _psql(cluster: Cluster, statement: str) -> None:
    command = ["psql", "-X", "-q", "-d", cluster.tcp_url, "-c", statement]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    if run.returncode:
        raise PeerFailed(f"{statement}: {run.stderr.strip()}")


@contextlib.contextmanager
def our_server(folder: Path, store: str) -> Iterator[Place]:
    """Our server with a store: `memory`, a file that is synced, or the URL of a database."""
    with running_server(OURS + POOLS + PRODUCTION_CONFIG, store=store, folder=folder) as server:
        yield Place(server.address, (server.pid,))


@contextlib.contextmanager
def crate_server(folder: Path, store: str) -> Iterator[Place]:
    """The server of the published crate, with a file or the URL of a database."""
    config, log = folder / "crate.toml", folder / "server.log"
    kept = {"kind": "sqlite", "path": str(folder / "store.sqlite3")}
    if store != "sqlite":
        kept = {"kind": "postgres", "url": store}
    lines = "\n".join(f"{name} = {json.dumps(value)}" for name, value in kept.items())
    grpc, http = free_port(), free_port()
    config.write_text(CRATE.format(grpc=grpc, http=http, store=lines) + POOLS)
    process = start([str(CRATE_SERVER), "--config", str(config)], folder, {}, log)
    try:
        _wait_for_port(process, grpc, log)
        yield Place(f"127.0.0.1:{grpc}", (process.pid,))
    finally:
        stop_tree(process)


@contextlib.contextmanager
def temporal(folder: Path) -> Iterator[Place]:
    """Temporal's development server on a SQLite file, without its check for new versions."""
    port, log = free_port(), folder / "temporal.log"
    command = [str(TEMPORAL), "server", "start-dev", "--headless", "--log-level=error"]
    command += ["--ip=127.0.0.1", f"--port={port}", f"--db-filename={folder / 'temporal.db'}"]
    command += ["--dynamic-config-value=frontend.enableServerVersionCheck=false"]
    # By default a timer fires up to a second late, which would hide the cost of a wake-up.
    command += ['--dynamic-config-value=history.timerProcessorMaxTimeShift="1ms"']
    process = start(command, folder, {}, log)
    try:
        _wait_for_port(process, port, log)
        yield Place(f"127.0.0.1:{port}", (process.pid,))
    finally:
        stop_tree(process)


SERVERS = {"ours": our_server, "crate": crate_server}


def versions() -> dict[str, str]:
    """The brokers' versions."""
    redis_server = shutil.which("redis-server") or shutil.which("valkey-server")
    found = {}
    for name, program in (("redis", redis_server), ("postgresql", shutil.which("psql"))):
        if program is not None:
            run = subprocess.run(
                [program, "--version"], capture_output=True, text=True, check=False
            )
            found[name] = run.stdout.strip()
    return found
