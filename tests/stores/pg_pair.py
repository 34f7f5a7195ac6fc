"""A PostgreSQL primary, copies of it that can take over, and an address that can move."""

from __future__ import annotations

import asyncio
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import asyncpg

from tests.processes import signal_tree
from tests.relay import Relay
from tests.stores.pg import Cluster, find_programs

POLL_S = 0.02


async def ask(cluster: Cluster, statement: str) -> Any:
    """Runs a statement as administrator, and returns its first value."""
    db = await asyncpg.connect(cluster.tcp_url)
    try:
        return await db.fetchval(statement)
    finally:
        await db.close()


async def until(cluster: Cluster, condition: str) -> None:
    """Waits for an SQL condition."""
    while not await ask(cluster, f"SELECT {condition}"):  # noqa: ASYNC110  # nothing notifies
        await asyncio.sleep(POLL_S)


async def promote(replica: Cluster) -> None:
    """A statement that waited would hold a snapshot, which the replay may cancel it for."""
    assert await ask(replica, "SELECT pg_promote(wait => false)")
    await until(replica, "NOT pg_is_in_recovery()")


def url_of(*ports: int) -> str:
    """A URL that lists these loopback ports."""
    return f"postgresql://cronoq@{','.join(f'127.0.0.1:{port}' for port in ports)}/postgres"


class Databases:
    """The servers of one cluster.

    Attributes:
        primary: The one that was started or promoted last.
        address: Leads new connections to `primary`, as a managed database's name does.
    """

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._routed: list[int] = []
        self._streams: dict[Cluster, Relay] = {}
        self.primary = self._new()
        self.address = Relay(self._routed)

    def _new(self) -> Cluster:
        name = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="cronoq-pg-"))
        cluster = Cluster(Path(name))
        self._stack.callback(_end, cluster)
        return cluster

    async def start(self) -> None:
        """Starts the first primary."""
        await asyncio.to_thread(self.primary.make)
        _configure(self.primary, "wal_keep_size = '1GB'")
        await asyncio.to_thread(self.primary.start)
        self.route_to(self.primary)
        await self._stack.enter_async_context(self.address)

    def route_to(self, cluster: Cluster) -> None:
        """Moves the address; open connections stay where they are."""
        self._routed[:] = [cluster.port]

    async def base_backup(self) -> Cluster:
        """A copy of the primary that is not started."""
        copy = self._new()
        options = ("--checkpoint=fast", "--no-sync", "--no-manifest", "-D", copy.data)
        program = find_programs() / "pg_basebackup"
        process = await asyncio.create_subprocess_exec(program, *options, "-d", self.primary.url)
        assert await process.wait() == 0
        if copy.user is not None:
            for path in (copy.data.parent, *copy.data.parent.rglob("*")):
                shutil.chown(path, copy.user)
        return copy

    async def replica(self, *, is_synchronous: bool = False) -> Cluster:
        """A streaming replica of the primary."""
        replica = await self.base_backup()
        stream = await self._stack.enter_async_context(Relay([self.primary.port]))
        self._streams[replica] = stream
        _configure(replica, f"primary_conninfo = 'host=127.0.0.1 port={stream.port} user=cronoq'")
        (replica.data / "standby.signal").touch()
        await asyncio.to_thread(replica.start)
        if is_synchronous:
            await ask(self.primary, "ALTER SYSTEM SET synchronous_standby_names = '*'")
            await ask(self.primary, "SELECT pg_reload_conf()")
            await until(self.primary, "bool_or(sync_state = 'sync') FROM pg_stat_replication")
        return replica

    async def fall_behind(self, replica: Cluster) -> None:
        """Lets a replica catch up, and sends it nothing more."""
        written = await ask(self.primary, "SELECT pg_current_wal_lsn()::text")
        await until(replica, f"pg_last_wal_replay_lsn() >= '{written}'")
        self._streams[replica].responses.pause()

    async def crash(self) -> None:
        """Ends the primary at once."""
        await asyncio.to_thread(self.primary.stop, signal.SIGQUIT)

    def freeze(self) -> None:
        """Leaves the primary's port open, and nothing behind it that answers."""
        assert self.primary.process is not None
        signal_tree(signal.SIGSTOP, self.primary.process.pid)

    async def promote(self, replica: Cluster) -> None:
        """Makes a replica the primary, and moves the address to it."""
        await promote(replica)
        self.primary = replica
        self.route_to(replica)

    async def replace_by(self, snapshot: Cluster) -> None:
        """Replaces the primary by a base backup as it is, which keeps the timeline."""
        await self.crash()
        await asyncio.to_thread(snapshot.start)
        self.primary = snapshot
        self.route_to(snapshot)

    async def recover(self, backup: Cluster, restore_point: str) -> None:
        """Replaces the primary by a point-in-time recovery of a base backup."""
        await ask(self.primary, "SELECT pg_switch_wal()")
        await self.crash()
        _configure(
            backup,
            f"restore_command = 'cp {self.primary.data}/pg_wal/%f %p'",
            f"recovery_target_name = '{restore_point}'",
            "recovery_target_action = promote",
        )
        (backup.data / "recovery.signal").touch()
        await asyncio.to_thread(backup.start)
        await until(backup, "NOT pg_is_in_recovery()")
        self.primary = backup
        self.route_to(backup)


def _configure(cluster: Cluster, *lines: str) -> None:
    with (cluster.data / "postgresql.auto.conf").open("a", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in lines)


def _end(cluster: Cluster) -> None:
    if cluster.process is not None:
        signal_tree(signal.SIGCONT, cluster.process.pid)
        cluster.stop(signal.SIGQUIT)


@asynccontextmanager
async def databases() -> AsyncIterator[Databases]:
    """A primary, and the means to replace it."""
    async with AsyncExitStack() as stack:
        made = Databases(stack)
        await made.start()
        yield made
