"""Three shards of two server processes each, with TLS and tokens.

All servers have the same configuration, and reach each other through one relay per shard.
"""

from __future__ import annotations

import asyncio
import glob
import os
import re
import threading
import time
import tomllib
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cronoq_conformance.certificates import Certificates, make_certificates

import cronoq
from tests.e2e.replicas import Group, ReplicaProcess
from tests.relay import Relay

SHARDS: Mapping[str, tuple[int, tuple[str, ...]]] = {
    "cpu": (1, ("default", "mail")),
    "gpu": (2, ("llm",)),
    "web": (200, ("site",)),
}
"""Numbers and pools by name."""

POOLS = {pool: name for name, (_, pools) in SHARDS.items() for pool in pools}
"""The shard of each pool."""

REPLICAS = 2
TOKENS = {role: f"{role}-of-the-sharded-cluster" for role in ("client", "worker", "admin")}

SQLITE = 'kind = "sqlite"\npath = "{directory}/{{shard}}.db"\n'
POSTGRES = 'kind = "postgres"\nurl = "{url}"\n'

SHARD = (
    '[[shards]]\nname = "{name}"\nnumber = {number}\npools = {pools}\nendpoint = "https://{at}"\n'
)
POOL = '[[pools]]\nname = "{name}"\nretry = {{ max_attempts = 6, initial_backoff_s = 0.05 }}\n'
TLS = """
[server.tls]
cert = "{server.cert}"
key = "{server.key}"
[server.peer_tls]
ca = "{ca}"
"""


@dataclass(frozen=True, slots=True)
class Cluster:
    """The servers by shard, a relay for each shard, and `front`, a relay for all of them."""

    groups: Mapping[str, Group]
    gateways: Mapping[str, Relay]
    front: Relay
    certificates: Certificates

    @property
    def ca(self) -> Path:
        """Who signs the servers' certificates."""
        return self.certificates.trusted.ca

    def client(self, address: str, role: str = "client", deadline: float = 20.0) -> cronoq.Client:
        """A client of an address."""
        tls = cronoq.TlsOptions(ca=self.ca)
        return cronoq.Client(address, token=TOKENS[role], tls=tls, deadline=deadline)

    def log_tail(self) -> str:
        """The end of what each server has logged."""
        servers = ((name, one) for name, group in self.groups.items() for one in group.servers)
        return "\n".join(f"{name}, {one.log_tail()}" for name, one in servers)


def store_lines(directory: Path, database: str | None, further: str = "") -> str:
    """The lines of `[store]`: SQLite files in a directory, or schemas of a database."""
    text = SQLITE.format(directory=directory) if database is None else POSTGRES.format(url=database)
    return text + further


@asynccontextmanager
async def sharded(
    directory: Path, store: str, *, peer_timeout: float = 2.0, further: str = ""
) -> AsyncIterator[Cluster]:
    """Starts all servers; the first replica of each shard leads.

    `peer_timeout` is in seconds, and `further` has more tables of the configuration. The pools
    among them join the shard of `default`.
    """
    certificates = make_certificates(directory)
    groups: dict[str, Group] = {name: Group([]) for name in SHARDS}
    ports: dict[str, list[int]] = {name: [] for name in SHARDS}
    everywhere: list[int] = []
    async with AsyncExitStack() as stack:
        gateways = {
            name: await stack.enter_async_context(
                Relay(ports[name], affects=partial(is_from_other_shard, groups, name))
            )
            for name in SHARDS
        }
        front = await stack.enter_async_context(Relay(everywhere))
        more_pools = [pool["name"] for pool in tomllib.loads(further).get("pools", ())]
        further = settings(gateways, certificates, more_pools) + further
        further += f"[sharding]\npeer_timeout_s = {peer_timeout}\n"

        async def start(name: str) -> None:
            for number in range(REPLICAS):
                server = ReplicaProcess(directory, f"{name}-{number}", store, further)
                server.wrapper = ("env", f"CRONOQ_SERVER__SHARD={name}")
                stack.push_async_callback(server.kill)
                groups[name].servers.append(server)  # gateways know it before it calls any
                await server.start()
                ports[name].append(server.port)
                everywhere.append(server.port)

        async with asyncio.TaskGroup() as starting:
            for name in SHARDS:
                starting.create_task(start(name))
        yield Cluster(groups, gateways, front, certificates)


class _SocketTable:
    """The machine's TCP sockets.

    A read can take a tenth of a second. With one per connection, a busy machine falls behind the
    servers' reconnects for good, so one read serves all connections that were made before it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._text, self._read_at = "", 0.0

    def inode(self, own_port: int, other_port: int) -> str | None:
        """The socket of an open connection."""
        # psutil parses the whole table per process, which stalls the event loop.
        row = re.compile(rf":{own_port:04X} \w+:{other_port:04X}(?: +\S+){{6}} +([1-9]\d*) ")
        asked_at = time.monotonic()
        with self._lock:
            found = row.search(self._text) if asked_at - self._read_at < TABLE_AGE_MAX_S else None
            if found is None and self._read_at < asked_at:
                began = time.monotonic()
                self._text = "".join(Path("/proc/net", n).read_text() for n in ("tcp6", "tcp"))
                self._read_at, found = began, row.search(self._text)
        return found[1] if found else None


TABLE_AGE_MAX_S = 2.0
"""Later, another connection may have the same ports."""

_SOCKETS = _SocketTable()


def is_from_other_shard(groups: Mapping[str, Group], own: str, *ports: int) -> bool:
    """Whether another shard's server made the connection between these two ports.

    Clients, workers and servers share one address per shard, and only servers suffer its faults.
    """
    if (inode := _SOCKETS.inode(*ports)) is None:
        return False
    others = (s for name, group in groups.items() if name != own for s in group.servers if s.is_up)
    for server in others:
        for descriptor in glob.glob(f"/proc/{server.pid}/fd/*"):
            with suppress(OSError):  # closed meanwhile
                if os.readlink(descriptor) == f"socket:[{inode}]":
                    return True
    return False


def settings(
    gateways: Mapping[str, Relay], certificates: Certificates, more_pools: Sequence[str]
) -> str:
    """The configuration that all servers share."""
    text = "".join(POOL.format(name=pool) for pool in POOLS if pool != "default")
    for name, (number, pools) in SHARDS.items():
        at = gateways[name].address
        own = [*pools, *(more_pools if "default" in pools else ())]
        text += SHARD.format(name=name, number=number, pools=own, at=at)
    text += TLS.format(server=certificates.server, ca=certificates.trusted.ca)
    for role, token in TOKENS.items():
        text += f'[[auth.tokens]]\ntoken = "{token}"\nrole = "{role}"\n'
    return text
