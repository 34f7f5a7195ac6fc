"""The store under test: its configuration, and the means to disturb it."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

import asyncpg
import msgspec

from cronoq_server.stores.postgres.session import quoted, session_name
from tests.e2e.audit import Audit, PostgresAudit, SqliteAudit
from tests.e2e.disk import NoSmallDisk, SmallDisk, small_disk
from tests.processes import signal_tree
from tests.relay import Relay
from tests.stores.pg import Cluster


class Waits(msgspec.Struct, frozen=True):
    """Server timeouts, named as in the configuration, and fault durations; all in seconds.

    A `short` pause is below every timeout, and a `long` one above. A store stays unusable for
    `hold`.
    """

    lock_poll: float = 0.5
    keepalive: float = 1.0
    session_timeout: float = 10.0
    commit_timeout: float = 30.0
    lease_ttl: float = 10.0
    lease_renew: float = 2.0
    short: float = 3.0
    long: float = 40.0
    hold: float = 10.0


SHORT = Waits(
    lock_poll=0.1,
    keepalive=0.2,
    session_timeout=1.0,
    commit_timeout=2.0,
    lease_ttl=1.0,
    lease_renew=0.3,
    short=0.5,
    long=4.0,
    hold=1.0,
)


class SqliteBackend:
    """A SQLite file, optionally on a small disk, that `replicas` servers share."""

    kind = "sqlite"
    replicas = 2

    def __init__(self, directory: Path, waits: Waits, disk: SmallDisk | None) -> None:
        self.disk = disk
        self._waits = waits
        self._path = (directory if disk is None else disk.path) / "q.db"

    @property
    def store(self) -> str:
        """The lines of `[store]`."""
        waits = self._waits
        return (
            f'kind = "sqlite"\npath = "{self._path}"\nlock_poll_s = {waits.lock_poll}\n'
            f"lease_ttl_s = {waits.lease_ttl}\nlease_renew_s = {waits.lease_renew}\n"
            f"commit_timeout_s = {waits.commit_timeout}\n"
        )

    @property
    def audit(self) -> Audit:
        """Its audit log."""
        return SqliteAudit(self._path)


@contextmanager
def sqlite_backend(directory: Path, waits: Waits, small: int = 0) -> Iterator[SqliteBackend]:
    """Yields a SQLite backend, on a disk of `small` MiB if one can be mounted."""
    with ExitStack() as stack:
        disk = None
        if small:
            with contextlib.suppress(NoSmallDisk):
                disk = stack.enter_context(small_disk(small))
        yield SqliteBackend(directory, waits, disk)


class PostgresBackend:
    """A schema that `replicas` servers share, optionally on a small disk or behind a relay."""

    kind = "postgres"
    replicas = 3

    def __init__(
        self,
        cluster: Cluster,
        schema: str,
        waits: Waits,
        disk: SmallDisk | None,
        relay: Relay | None,
    ) -> None:
        self.cluster = cluster
        self.disk = disk
        self.relay = relay
        self._schema = schema
        self._waits = waits

    @property
    def store(self) -> str:
        """The lines of `[store]`."""
        waits, direct = self._waits, self.cluster.tcp_url
        url = direct
        if self.relay is not None:
            url = direct.replace(f":{self.cluster.port}/", f":{self.relay.port}/")
        return (
            f'kind = "postgres"\nurl = "{url}"\nlock_url = "{direct}"\nschema = "{self._schema}"\n'
            f"lock_poll_s = {waits.lock_poll}\nkeepalive_s = {waits.keepalive}\n"
            f"session_timeout_s = {waits.session_timeout}\n"
            f"commit_timeout_s = {waits.commit_timeout}\n"
        )

    @property
    def audit(self) -> Audit:
        """Its audit log."""
        return PostgresAudit(self.cluster.tcp_url, self._schema)

    async def execute(self, statement: str) -> int:
        """Runs a statement as administrator, and returns the number of rows."""
        options = {"default_transaction_read_only": "off"}
        db = await asyncpg.connect(self.cluster.tcp_url, server_settings=options)
        try:
            return len(await db.fetch(statement))
        finally:
            await db.close()

    async def end_sessions(self, suffix: str) -> int:
        """Terminates the sessions whose names have this suffix, and returns their number."""
        name = session_name(self._schema, None) + suffix
        return await self.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            f"WHERE application_name LIKE '{name}'"
        )

    async def end_lock_session(self) -> int:
        """Ends the session that holds the leader's lock, and no other."""
        name = session_name(self._schema, None)
        return await self.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid) "
            f"WHERE locktype = 'advisory' AND granted AND application_name = '{name}'"
        )

    def send(self, number: signal.Signals) -> None:
        """Sends a signal to every process of the database server."""
        signal_tree(number, self.cluster.process.pid)

    async def kill(self) -> None:
        """Kills the database server and all its sessions."""
        self.send(signal.SIGKILL)
        await asyncio.to_thread(self.cluster.stop, signal.SIGKILL)


@asynccontextmanager
async def postgres_backend(
    cluster: Cluster, schema: str, waits: Waits, *, small: int = 0, lossy: bool
) -> AsyncIterator[PostgresBackend]:
    """Yields a PostgreSQL backend, optionally on a disk of `small` MiB or behind a relay."""
    with ExitStack() as stack:
        disk = stack.enter_context(small_disk(small)) if small else None
        relay = Relay([cluster.port]) if lossy else None
        backend = PostgresBackend(cluster, schema, waits, disk, relay)
        if disk is not None:
            await _move_tables(backend, disk)
        try:
            async with relay or contextlib.nullcontext():
                yield backend
        finally:
            await backend.execute(f"DROP SCHEMA IF EXISTS {quoted(schema)} CASCADE")
            if disk is not None:
                await backend.execute("ALTER SYSTEM RESET default_tablespace")
                await backend.execute("SELECT pg_reload_conf()")
                await backend.execute("DROP TABLESPACE small")


async def _move_tables(backend: PostgresBackend, disk: SmallDisk) -> None:
    """Puts new tables on the small disk. The WAL stays, since a full WAL stops the database."""
    tables = disk.path / "tables"
    tables.mkdir()
    if backend.cluster.user is not None:
        shutil.chown(tables, backend.cluster.user)
    await backend.execute(f"CREATE TABLESPACE small LOCATION '{tables}'")
    await backend.execute("ALTER SYSTEM SET default_tablespace = 'small'")
    await backend.execute("SELECT pg_reload_conf()")
