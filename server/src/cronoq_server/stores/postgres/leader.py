"""Leader election on PostgreSQL: an advisory lock, and an epoch in the leader row.

Rules a change must keep:

1. The lock is taken once per connection, over one that keeps its session. When it is unknown
   whether it was taken, that connection is closed.
2. A new leader first ends the sessions of older epochs, then raises the epoch; the row makes it
   wait for a commit in flight.
3. A term ends with its lock session: a leader that lost it stops, and does not take the lock again
   under the same epoch.
4. Behind a proxy, PostgreSQL's TCP keepalives watch only the proxy. There the session that holds
   the lock has an idle timeout, and the leader keeps it busy. NAT looks like a TCP proxy, so an
   embedded scheduler, whose handlers may block the event loop, does not look for one.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import cache
from typing import TypeVar

from cronoq_server.engine.model import MILLISECOND, SECOND, Instant
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import leader_row
from cronoq_server.stores.base import Fenced, Misconfigured, StoreError
from cronoq_server.stores.migrations import INDEXES, MIGRATING, pending
from cronoq_server.stores.postgres import proxies
from cronoq_server.stores.postgres.forks import note_migration
from cronoq_server.stores.postgres.hosts import Instance
from cronoq_server.stores.postgres.session import (
    FAULTS,
    Connection,
    PostgresSettings,
    as_store_error,
    lock_key,
    open_session,
    quoted,
    reporting_loss,
    session_name,
    transaction,
)
from cronoq_server.stores.postgres.stalled import end_session

log = SafeLogger(__name__)

T = TypeVar("T")

_ENDING_TIMEOUT_MS = 2000
"""How long each session of an older epoch is given to end."""

# PostgreSQL refuses a partitioned table if the setting names the database's own tablespace.
_UNNAME_DEFAULT_TABLESPACE = """
SELECT set_config('default_tablespace', '', true)
FROM pg_database d JOIN pg_tablespace t ON t.oid = d.dattablespace
WHERE datname = current_database() AND spcname = current_setting('default_tablespace')
"""
# A partition counts by its parent's name.
_WITHOUT_PRIMARY_KEY = """
SELECT min(c.relname::text) FROM pg_class c
LEFT JOIN pg_inherits h ON h.inhrelid = c.oid
JOIN pg_class parent ON parent.oid = coalesce(h.inhparent, c.oid)
WHERE c.relnamespace = to_regnamespace($1) AND c.relkind = 'r' AND parent.relname = ANY($2)
    AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisunique)
"""


class LockSession:
    """The connection that holds the leader lock.

    Attributes:
        instance: The primary that it last connected to.
    """

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings
        self._url = settings.lock_url or settings.url
        self.instance = Instance("", 0, "")
        self._connection: Connection | None = None
        self._mark: str | None = None
        self._expires: bool | None = None
        self._pinging: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._checked_at: Instant = 0

    @property
    def is_held(self) -> bool:
        """Whether the connection is still open, as far as this process knows."""
        return self._connection is not None and not self._connection.is_closed()

    async def take(self) -> bool:
        """Tries to get the lock; waits for nothing.

        Raises:
            Unavailable: The server can't be reached.
            Unusable: It must not be used over this route.
        """
        await self._connect()
        try:
            taken = await self._ask(self._try_lock)
        except FAULTS as error:
            raise as_store_error(error) from error
        self._checked_at = time.monotonic_ns()
        if taken and self._expires and self._pinging is None:
            self._pinging = asyncio.create_task(self._ping(), name="lock session")
        return taken

    async def _connect(self) -> Connection:
        if not self.is_held:
            self.close()
            name = session_name(self._settings.schema, None)
            session = await open_session(self._settings, self._url, name)
            self._connection, self._mark, self.instance, _ = session
            self._expires = None
        return self._connection

    async def _try_lock(self, connection: Connection) -> bool:
        settings = self._settings
        query = "SELECT pg_try_advisory_lock($1)"
        if self._mark is not None:
            await self._confirm(connection)
            self._expires = True
        elif self._expires is None:
            self._expires = not settings.is_embedded and await proxies.is_forwarded(connection)
        if self._expires:
            # One statement, so that the lock is never held without the timeout.
            timeout_ms = settings.session_timeout // MILLISECOND
            query = (
                f"SELECT set_config('idle_session_timeout', '{timeout_ms}', false) "
                "WHERE pg_try_advisory_lock($1)"
            )
        return bool(await connection.fetchval(query, lock_key(settings.schema, "leader")))

    async def _confirm(self, connection: Connection) -> None:
        """Fails unless the connection still has its session; a pooler's mode can be changed."""
        if not await proxies.holds(connection, self._mark or "true"):
            proxies.verified.discard(self._url)
            raise ConnectionResetError("a proxy has moved the connection to another session")

    async def _ping(self) -> None:
        """Keeps the session busy, also while the leader's checks wait for another connection."""
        with suppress(*FAULTS):
            while True:
                await asyncio.sleep(self._settings.session_timeout / SECOND / 4)
                await self._ask(self._confirm)

    async def check(self) -> None:
        """Checks every `keepalive` that the session is alive.

        Raises:
            Fenced: It does not.
        """
        if not self.is_held:
            raise Fenced("the session that held the leader's lock was lost")
        if time.monotonic_ns() - self._checked_at < self._settings.keepalive:
            return
        try:
            await self._ask(self._confirm)
        except FAULTS as error:
            raise Fenced("the session that held the leader's lock is gone") from error
        self._checked_at = time.monotonic_ns()

    async def run(self, work: Callable[[Connection], Awaitable[None]]) -> None:
        """Runs an operation on this session, once it is connected."""
        connection = await self._connect()
        try:
            async with self._lock:
                with reporting_loss(connection):
                    await work(connection)
        except FAULTS as error:
            self.close()
            raise as_store_error(error) from error
        except StoreError, asyncio.CancelledError:
            self.close()  # a transaction that was not ended holds its locks
            raise

    async def _ask(self, question: Callable[[Connection], Awaitable[T]]) -> T:
        """Queries the current connection, which an earlier caller may have found dead."""
        connection = self._connection
        async with self._lock:
            if connection is None or connection.is_closed():
                raise ConnectionResetError("the connection was closed during another query")
            try:
                async with asyncio.timeout(self._settings.session_timeout / SECOND):
                    with reporting_loss(connection):
                        return await question(connection)
            except BaseException:
                self._give_up(connection)
                raise

    def close(self) -> None:
        """Ends the session, and with it the lock."""
        if self._connection is not None:
            self._give_up(self._connection)

    def _give_up(self, connection: Connection) -> None:
        """Closes a connection, and ends the session if it still uses that connection."""
        connection.terminate()
        if self._connection is connection:
            self._connection = None
            if self._pinging is not None:
                self._pinging.cancel()
                self._pinging = None

    async def end(self) -> None:
        """Ends the session gracefully; the lock is then free, if the server answers."""

        async def leave(connection: Connection) -> None:
            if self._mark is not None:
                await connection.execute(proxies.RESET)
            await connection.close()

        try:
            with suppress(*FAULTS):
                await self._ask(leave)
        finally:
            self.close()


async def migrate(connection: Connection, schema: str, instance: Instance) -> None:
    """Migrates the tables to the current schema version, one process at a time.

    Raises:
        Unusable: They are newer than this build, or partly restored.
    """
    async with transaction(connection):
        await connection.execute("SELECT pg_advisory_xact_lock($1)", lock_key(schema, "migrations"))
        await _check_restored(connection, schema)
        await _make_schema(connection, schema)
        version = await _version(connection)
        steps = pending("postgres", version)
        # While a step waits for a table that a backup reads, the leader waits behind it.
        await connection.execute("SET LOCAL lock_timeout = '2s'")
        await connection.execute(_UNNAME_DEFAULT_TABLESPACE)
        for step in steps:
            if version:
                log.info("migrating the store to format %d", step.version, extra=MIGRATING)
            await connection.execute(step.statements)
            await connection.execute(
                "INSERT INTO cronoq_schema_version (version) VALUES ($1)", step.version
            )
        for name, columns in INDEXES.items():
            # IF NOT EXISTS would lock the table first.
            if await connection.fetchval("SELECT to_regclass($1)", name) is None:
                await connection.execute(f"CREATE INDEX {name} ON {columns}")
        if version and steps:
            await note_migration(connection, instance)
    if version and steps:
        log.info("the store has format %d", steps[-1].version, extra=MIGRATING)


async def _check_restored(connection: Connection, schema: str) -> None:
    """Raises `Misconfigured` if rows may be missing: a restore adds primary keys after them."""
    if table := await connection.fetchval(_WITHOUT_PRIMARY_KEY, quoted(schema), _keyed_tables()):
        raise Misconfigured(
            f"{schema}.{table} has no primary key, so a restore is running or has failed: "
            "let it finish, or restore again into an empty database"
        )


@cache
def _keyed_tables() -> list[str]:
    """The tables that have a primary key, or whose partitions do."""
    scripts = "".join(step.statements for step in pending("postgres", 0))
    return [name for name in re.findall(r"CREATE TABLE (\w+)", scripts) if name != "cronoq_keys"]


async def is_outdated(connection: Connection) -> bool:
    """Whether there is a store, and it lacks a migration."""
    if await connection.fetchval("SELECT to_regclass('cronoq_schema_version')") is None:
        return False
    return 0 < await _version(connection) < pending("postgres", 0)[-1].version


async def _make_schema(connection: Connection, schema: str) -> None:
    """Creates what is missing. Checks first, since a role may have USAGE without CREATE."""
    there = await connection.fetchval("SELECT to_regnamespace($1)", quoted(schema))
    if there is None:
        await connection.execute(f"CREATE SCHEMA {quoted(schema)}")
    table = f"{quoted(schema)}.cronoq_schema_version"
    if await connection.fetchval("SELECT to_regclass($1)", table) is None:
        await connection.execute(
            f"CREATE TABLE {table} (version integer PRIMARY KEY, "
            "applied_at timestamptz NOT NULL DEFAULT now())"
        )


async def _version(connection: Connection) -> int:
    version = await connection.fetchval("SELECT max(version) FROM cronoq_schema_version")
    return version or 0


@asynccontextmanager
async def beginning_term(connection: Connection, settings: PostgresSettings) -> AsyncIterator[None]:
    """Ends what is left of older terms, and opens the transaction that raises the epoch.

    The lock is held.

    Raises:
        Unusable: The tables are newer than this build, partly restored, or another shard's.
    """
    await _check_restored(connection, settings.schema)
    await check_compatible(connection, settings.shard)
    await _end_sessions(connection, settings.schema, await read_epoch(connection))
    # Once this commit is replicated, so is everything that the new leader recovers.
    async with transaction(connection):
        await connection.execute(
            "INSERT INTO cronoq_identity (shard) VALUES ($1) ON CONFLICT DO NOTHING", settings.shard
        )
        yield


async def read_epoch(connection: Connection) -> int:
    """The last epoch; raises `Misconfigured` if the leader row is missing."""
    epoch: int | None = await connection.fetchval("SELECT epoch FROM cronoq_leader WHERE one = 1")
    return leader_row.required(epoch)


async def has_leader(connection: Connection, schema: str) -> bool:
    """Whether a session is named after the last epoch, which takes a confirmed commit."""
    found = await connection.fetchval(
        "SELECT 1 FROM pg_stat_activity "
        "WHERE datname = current_database() AND application_name = $1",
        session_name(schema, await read_epoch(connection)),
    )
    return found is not None


async def _end_sessions(connection: Connection, schema: str, epoch: int) -> None:
    """Ends the sessions of epochs up to this one."""
    prefix = session_name(schema, None) + " epoch "
    rows = await connection.fetch(
        "SELECT pid, application_name FROM pg_stat_activity "
        "WHERE datname = current_database() AND starts_with(application_name, $1)",
        prefix,
    )
    for pid, name in rows:
        number = name[len(prefix) :]
        if not number.isdecimal() or int(number) > epoch:
            continue
        try:
            await end_session(connection, pid, _ENDING_TIMEOUT_MS)
        except FAULTS as error:
            # It belongs to another role. It may stay connected, but it can no longer write.
            log.warning(
                "a session of epoch %s could not be ended: %s",
                number,
                str(error),
                extra={"action": "old_session_remains"},
            )
            if connection.is_closed():
                raise


async def check_compatible(connection: Connection, shard: int | None) -> None:
    """Raises `Unusable` if the tables are newer than this build, or another shard's."""
    pending("postgres", await _version(connection))
    leader_row.check_shard(await connection.fetchrow("SELECT shard FROM cronoq_identity"), shard)
