"""The checks and marks of the PostgreSQL schema."""

from __future__ import annotations

import re
from typing import Final

import asyncpg
from msgspec.structs import replace

from cronoq_server.feeds.postgres import TABLE as LOG_TABLE
from cronoq_server.stores import leader_row
from cronoq_server.stores.base import (
    HISTORY_BITS,
    Fenced,
    Leadership,
    Unavailable,
    Unusable,
    history_of,
)
from cronoq_server.stores.codec import signed
from cronoq_server.stores.forks import lineage_of
from cronoq_server.stores.migrations import UNFINISHED, steps
from cronoq_server.stores.postgres.forks import insert_fork
from cronoq_server.stores.postgres.leader import LockSession
from cronoq_server.stores.postgres.session import (
    Connection,
    ManagedConnection,
    PostgresSettings,
    connect,
    quoted,
    transaction,
)
from cronoq_server.stores.sqlite.store import SqliteLeadership

# Outboxes are pinned to this time; see outbox/pins.py.
_KEEP_CREATED: Final = """
UPDATE cronoq_schema_version SET applied_at = $1::text::timestamp AT TIME ZONE 'UTC'
WHERE version = (SELECT min(version) FROM cronoq_schema_version)
"""
_MARK: Final = f"cronoq_schema_version WHERE version = {UNFINISHED}"
_STAMP: Final = "extract(epoch FROM applied_at)::text"
_IS_USED: Final = (
    "SELECT EXISTS (SELECT FROM cronoq_leader WHERE high_water IS NOT NULL) "
    "OR EXISTS (SELECT FROM cronoq_schedules) OR EXISTS (SELECT FROM cronoq_paused_pools) "
    "OR EXISTS (SELECT FROM cronoq_resized)"
)


class Target:
    """The schema that receives the copy. Methods raise `StoreError`."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings
        url = settings.lock_url or settings.url
        self._connection = ManagedConnection(lambda: connect(settings, url, "cronoq copy-store"))

    async def prepare(self) -> None:
        """Checks that it is empty and has no leader; removes an unfinished copy."""

        async def prepare(db: Connection) -> None:
            tables = await self._tables(db)
            if "cronoq_schema_version" not in tables:
                return
            if await db.fetchval(f"SELECT true FROM {_MARK}"):
                await self._drop(db, tables)
                return
            await self._check_empty(db)
            identity = await db.fetchrow("SELECT shard FROM cronoq_identity")
            leader_row.check_shard(identity, self._settings.shard)

        session = LockSession(self._settings)
        try:
            if not await session.take():
                raise Unavailable("a leader or another copy holds the target: stop it")
            await session.run(prepare)
        finally:
            await session.end()

    async def _tables(self, db: Connection) -> list[str]:
        """Only tables that a server creates: the schema may be shared with an application."""
        scripts = "".join(step.statements for step in steps("postgres"))
        names = ["cronoq_schema_version", *re.findall(r"CREATE TABLE (\w+)", scripts)]
        rows = await db.fetch(
            "SELECT relname FROM pg_class WHERE relnamespace = to_regnamespace($1) "
            "AND relkind IN ('r', 'p') AND (relname = ANY($2) OR relname ~ $3)",
            quoted(self._settings.schema),
            names,
            f"^{LOG_TABLE}[0-9]+$",
        )
        return [name for (name,) in rows]

    async def _drop(self, db: Connection, tables: list[str]) -> None:
        """Without CASCADE, which would take along the views and keys of others."""
        view = f"{quoted(self._settings.schema)}.cronoq_all_tasks"
        try:
            await db.execute(f"DROP VIEW IF EXISTS {view}; DROP TABLE {', '.join(tables)}")
        except asyncpg.DependentObjectsStillExistError as error:
            text = "the target holds an unfinished copy; drop what depends on it, and copy again"
            raise Unusable(f"{text}: {error.detail}") from error

    async def _check_empty(self, db: Connection) -> None:
        query = _IS_USED
        if "cronoq_declarations" in await self._tables(db):  # Older formats lack it.
            query += " OR EXISTS (SELECT FROM cronoq_declarations)"
        if await db.fetchval(query):
            schema = self._settings.schema
            raise Unusable(f"the target is not empty: schema {schema} holds a store that was used")

    async def mark_unfinished(self) -> None:
        """Keeps servers out from now on. The caller leads, so it stays empty meanwhile."""

        async def mark(db: Connection) -> None:
            async with transaction(db):
                await self._check_empty(db)
                await db.execute("INSERT INTO cronoq_schema_version VALUES ($1)", UNFINISHED)

        await self._connection.run(mark)

    async def mark_verified(self, own: Leadership, source: Leadership) -> str:
        """Takes over the source's counters and creation time, and returns the mark's new timestamp.

        Positions differ from the source's, so a new history begins and old cursors are refused.
        """
        assert isinstance(source, SqliteLeadership)
        position = history_of(max(own.position, source.position)) + 1 << HISTORY_BITS

        async def mark(db: Connection) -> str:
            async with transaction(db):
                is_leader = await db.fetchval(
                    "UPDATE cronoq_leader SET epoch = greatest(epoch, $2), high_water = $3, "
                    "position = $4, holder = NULL, first_id = $5 WHERE epoch = $1 RETURNING true",
                    own.epoch,
                    source.epoch,
                    signed(source.high_water) if source.high_water else None,
                    position,
                    signed(max(source.high_water, lineage_of(own).first_id)),
                )
                if not is_leader:
                    raise Fenced("another process took over the target during the copy")
                await db.execute("DELETE FROM cronoq_forks")
                for fork in lineage_of(source).forks:  # so that the ids of lost tasks stay unknown
                    await insert_fork(db, replace(fork, kept_position=-1, keeps_cursors=False))
                await db.execute(_KEEP_CREATED, source.store_created)
                stamp: str = await db.fetchval(
                    "UPDATE cronoq_schema_version SET applied_at = clock_timestamp() "
                    f"WHERE version = {UNFINISHED} RETURNING {_STAMP}"
                )
            return stamp

        return await self._connection.run(mark)

    async def publish(self, stamp: str) -> None:
        """Lets servers in, if this is the copy that was verified at `stamp`."""

        async def publish(db: Connection) -> bool:
            if "cronoq_schema_version" not in await self._tables(db):
                return False
            async with transaction(db):
                return bool(
                    await db.fetchval(
                        f"DELETE FROM {_MARK} AND {_STAMP} = $1 RETURNING true", stamp
                    )
                )

        if not await self._connection.run(publish):
            raise Unusable("the source was already moved: serve the database that it was moved to")

    def close(self) -> None:
        """Closes its connection."""
        self._connection.close()
