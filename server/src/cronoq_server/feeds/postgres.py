"""Volumes as tables in the store's PostgreSQL schema, over a connection of their own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from cronoq_server.engine import SECOND
from cronoq_server.feeds.archive import COLUMNS, Row
from cronoq_server.stores.postgres.pool import shortage_of
from cronoq_server.stores.postgres.reads import PLANNING
from cronoq_server.stores.postgres.session import (
    Connection,
    ManagedConnection,
    PostgresSettings,
    commit,
    connect,
    prepared,
)
from cronoq_server.stores.postgres.stalled import end_stalled

TABLE: Final = "cronoq_logs_"
_APPLICATION: Final = "cronoq logs"
_RECLAIM_TIMEOUT: Final = "3s"
"""For each statement that reclaims space, while all reads and writes of logs wait."""
_SET_TIMEOUT: Final = "SELECT set_config('statement_timeout', $1, false)"

_SIZES: Final = f"""
SELECT c.relname, pg_total_relation_size(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = $1 AND c.relkind = 'r' AND c.relname ~ '^{TABLE}[0-9]+$'
"""
# A row's header, other columns and index entry take about 130 bytes.
_IS_MOSTLY_DEAD: Final = """
SELECT coalesce(sum(pg_column_size(entries) + 130), 0) < pg_total_relation_size('{table}') / 2
FROM {table}
"""
_INSERT: Final = """
INSERT INTO {table}
SELECT * FROM unnest($1::int8[], $2::text[], $3::int8[], $4::int8[], $5::int8[], $6::bytea[])
ON CONFLICT DO NOTHING
"""


async def _connect(settings: PostgresSettings) -> Connection:
    url = settings.lock_url or settings.url  # `url` may lead through a pooler
    connection = await connect(settings, url, _APPLICATION)
    async with prepared(connection):
        await connection.execute(PLANNING, timeout=settings.session_timeout / SECOND)
    return connection


class PostgresVolumes:
    """See `Volumes`."""

    preferred_bytes = 1 << 63

    def __init__(self, settings: PostgresSettings) -> None:
        self._schema = settings.schema
        self._stalled_after = settings.commit_timeout
        shortage = shortage_of(settings)
        self._connection = ManagedConnection(
            lambda: shortage.open_optional(lambda: _connect(settings))
        )
        shortage.optional.add(self._connection)
        self._newest = 0

    async def prepare(self) -> None:
        """Has nothing to do: the tables are dropped and restored together with the store's."""

    async def sizes(self) -> dict[int, int]:
        """See `Volumes.sizes`."""
        rows = await self._connection.run(lambda connection: connection.fetch(_SIZES, self._schema))
        sizes = {int(name.removeprefix(TABLE)): size for name, size in rows if size is not None}
        self._newest = max(sizes, default=0)
        return sizes

    async def insert(self, volume: int, rows: Sequence[Row]) -> int:
        """See `Volumes.insert`."""
        table = f"{TABLE}{volume}"

        async def work(connection: Connection) -> int:
            if volume != self._newest:
                columns = COLUMNS.format(bytes="bytea")
                await connection.execute(f"CREATE TABLE IF NOT EXISTS {table} {columns}")
                self._newest = volume
            if rows:
                insert = _INSERT.format(table=table)
                if await commit(connection, insert, *zip(*rows, strict=True)) == "INSERT 0 0":
                    # They may be on the primary alone. A row lock is a write, and awaits a standby.
                    await commit(connection, f"SELECT FROM {table} LIMIT 1 FOR KEY SHARE")
            return int(await connection.fetchval(f"SELECT pg_total_relation_size('{table}')"))

        return await self._connection.run(work)

    async def query(self, volumes: Sequence[int], sql: str, *arguments: object) -> list[Any]:
        """See `Volumes.query`."""
        statements = [sql.format(table=f"{TABLE}{volume}") for volume in volumes]
        if sql.startswith("SELECT"):
            statements = [" UNION ALL ".join(f"({one})" for one in statements)]

        async def work(connection: Connection) -> list[Any]:
            return [row for one in statements for row in await connection.fetch(one, *arguments)]

        return await self._connection.run(work)

    async def erase(self, volumes: Sequence[int], tasks: Sequence[int]) -> None:
        """See `Volumes.erase`."""
        await self.query(volumes, "DELETE FROM {table} WHERE task = ANY($1::int8[])", tasks)

    async def scrub(self, volume: int) -> None:
        """Leaves dead tuples to autovacuum."""

    async def await_scrub(self) -> None:
        """Has nothing to wait for."""

    async def reclaim(self, volume: int) -> bool:
        """See `Volumes.reclaim`; autovacuum comes too late.

        Takes no exclusive lock, which would end a `pg_dump` on a replica.
        """
        table = f"{TABLE}{volume}"

        async def work(connection: Connection) -> bool:
            usual = await connection.fetchval("SHOW statement_timeout")
            await connection.execute(_SET_TIMEOUT, _RECLAIM_TIMEOUT)  # an error ends the session
            if is_mostly_dead := await connection.fetchval(_IS_MOSTLY_DEAD.format(table=table)):
                await connection.execute(f"VACUUM (SKIP_LOCKED, TRUNCATE false) {table}")
            await connection.execute(_SET_TIMEOUT, usual)
            return bool(is_mostly_dead)

        return await self._connection.run(work)

    async def rename(self, volume: int, to: int) -> None:
        """See `Volumes.rename`; does not wait for a running `pg_dump`."""
        self._newest = 0
        await self._alter(volume, f"ALTER TABLE {TABLE}{volume} RENAME TO {TABLE}{to}")

    async def drop(self, volume: int) -> None:
        """See `Volumes.drop`; does not wait for a running `pg_dump`."""
        await self._alter(volume, f"DROP TABLE IF EXISTS {TABLE}{volume}")

    async def _alter(self, volume: int, statement: str) -> None:
        async def work(connection: Connection) -> None:
            # A former leader that froze in a statement would keep its table's lock forever.
            await end_stalled(connection, _APPLICATION, self._stalled_after)
            table, begin = f"{TABLE}{volume}", "BEGIN; SET LOCAL lock_timeout = 100"
            if await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", table):
                begin += f"; LOCK {table} NOWAIT"  # Even a short wait can abort a parallel dump.
            await connection.execute(f"{begin}; {statement}; COMMIT")

        await self._connection.run(work)

    async def close(self) -> None:
        """See `Volumes.close`."""
        self._connection.close()
