"""Reads the format of a store without creating or migrating its tables."""

from __future__ import annotations

import asyncio
from contextlib import closing

from cronoq_server.stores import StoreSettings
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.postgres.leader import LockSession
from cronoq_server.stores.postgres.session import Connection, PostgresSettings, quoted
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import SqliteSettings, schema_version
from cronoq_server.stores.sqlite.offline import open_existing


async def stored_format(settings: StoreSettings) -> int:
    """The version of a SQLite or PostgreSQL store's tables; 0 if there are none.

    Raises:
        StoreError: The store cannot be read.
    """
    if settings.sqlite is not None:
        return await asyncio.to_thread(_of_file, settings.sqlite)
    assert settings.postgres is not None
    return await _of_schema(settings.postgres)


def _of_file(settings: SqliteSettings) -> int:
    table = "SELECT 1 FROM sqlite_master WHERE name = 'cronoq_schema_version'"
    try:
        with closing(open_existing(settings.path)) as db:
            return schema_version(db) if db.execute(table).fetchone() else 0
    except SQLITE_ERRORS as error:
        raise Unavailable(f"{settings.path}: {error}") from error


async def _of_schema(settings: PostgresSettings) -> int:
    table, version = f"{quoted(settings.schema)}.cronoq_schema_version", 0

    async def read(db: Connection) -> None:
        nonlocal version
        if await db.fetchval("SELECT to_regclass($1)", table) is not None:
            version = await db.fetchval(f"SELECT max(version) FROM {table}") or 0

    session = LockSession(settings)
    try:
        await session.run(read)
    finally:
        await session.end()
    return version
