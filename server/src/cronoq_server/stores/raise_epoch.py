"""Prepares a store that was restored from a backup for serving.

Ids, leases and cursors were issued after the backup was taken. Served as it is, the store would
reuse those ids, and a watcher's cursor would point into the future and later skip events.

So three counters of the leader row jump past anything that can have been issued, while leaving room
for many more restores:

- the epoch by `TERMS`, or above what the operator has seen: ids carry it until the first raise;
- the highest id to the end of that epoch's room, and by `IDS` at least, since ids stop carrying the
  epoch at 65 535, and further by the time since the backup's term began; where ids follow the
  clock, as at any fork;
- the position to the next history: cursors of another one are refused permanently.

A leader row that was deleted is rebuilt from the other tables, then raised the same way.

Rules a change must keep:

1. Nothing is raised or migrated while a server may lead, nor in a store that is missing or belongs
   to another shard.
2. All three in one transaction; to raise twice does no harm.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cronoq_server.engine import ids
from cronoq_server.engine.model import SECOND
from cronoq_server.stores import StoreSettings, leader_row
from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.codec import unsigned
from cronoq_server.stores.forks import IDS as IDS
from cronoq_server.stores.forks import TERMS as TERMS
from cronoq_server.stores.forks import Marks as Marks
from cronoq_server.stores.forks import raised as raised
from cronoq_server.stores.postgres import forks as postgres_forks
from cronoq_server.stores.postgres.leader import LockSession, migrate
from cronoq_server.stores.postgres.session import (
    Connection,
    PostgresSettings,
    quoted,
    routes_differ,
    survey,
)
from cronoq_server.stores.postgres.session import transaction as pg_transaction
from cronoq_server.stores.sqlite import forks as sqlite_forks
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import SqliteSettings, connect
from cronoq_server.stores.sqlite.store import read_lease
from cronoq_server.stores.sqlite.thread import transaction
from cronoq_server.stores.stopped import LED, abandoned_lease, check_upgrade
from cronoq_server.stores.stored_format import stored_format

_ABSENT: Final = "no initialized cronoq store was found: restore the backup first"
_READ: Final = "SELECT epoch, position, high_water FROM cronoq_leader"
_HIGHEST_IDS: Final = (  # ids are stored signed
    "SELECT max(id) FROM cronoq_tasks UNION ALL SELECT max(id) FROM cronoq_tasks WHERE id < 0"
)
_INSERT_ROW: Final = "INSERT INTO cronoq_leader (one) VALUES (1)"


async def raise_store(settings: StoreSettings, above: int = 0) -> tuple[Marks, Marks]:
    """Raises the marks of a store without a leader, and returns those before and after.

    Args:
        settings: The store's location.
        above: An epoch that was certainly reached since the backup, or 0.

    Raises:
        Unavailable: A server leads, or the store can't be reached.
        Unusable: The store cannot be raised; the message says why.
    """
    if settings.sqlite is not None:
        return await _raise_file(settings.sqlite, above)
    if settings.postgres is not None:
        return await _raise_schema(settings.postgres, above)
    raise Unusable("the memory store keeps nothing that could be restored")


async def _raise_file(settings: SqliteSettings, above: int) -> tuple[Marks, Marks]:
    store = StoreSettings("sqlite", sqlite=settings)
    # Connecting would create the tables, also in another application's database.
    if not await asyncio.to_thread(Path(settings.path).exists) or not await stored_format(store):
        raise Unusable(f"{settings.path}: {_ABSENT}")
    await check_upgrade(store)
    try:
        db = connect(settings)
        try:
            return await _raise_row(db, settings, above)
        finally:
            db.close()
    except SQLITE_ERRORS as error:
        raise Unavailable(f"SQLite: {error}") from error


async def _raise_row(
    db: sqlite3.Connection, settings: SqliteSettings, above: int
) -> tuple[Marks, Marks]:
    lease = await abandoned_lease(db, settings) if db.execute(_READ).fetchone() else None
    with transaction(db):
        row = db.execute(_READ).fetchone()
        if row is None:
            (position,) = db.execute("SELECT max(position) FROM cronoq_ends").fetchone()
            before = _rebuilt_marks(db.execute(_HIGHEST_IDS), position, settings.shard)
            db.execute(_INSERT_ROW)
        elif read_lease(db) == lease:
            before = _marks(row)
        else:
            raise Unavailable(LED)
        _compare_shard(db.execute("SELECT shard FROM cronoq_identity").fetchone(), settings.shard)
        now = time.time_ns()
        after = sqlite_forks.raised(db, before, settings.shard, now, above)
        sqlite_forks.write_raise(db, before, after, now)
    return before, after


async def _raise_schema(settings: PostgresSettings, above: int) -> tuple[Marks, Marks]:
    session = LockSession(settings)
    found: list[tuple[Marks, Marks]] = []

    async def look(db: Connection) -> None:
        table = f"{quoted(settings.schema)}.cronoq_leader"
        if await db.fetchval("SELECT to_regclass($1)", table) is None:
            raise Unusable(f"schema {settings.schema}: {_ABSENT}")
        _compare_shard(await db.fetchrow("SELECT shard FROM cronoq_identity"), settings.shard)

    async def write(db: Connection) -> None:
        await migrate(db, settings.schema, session.instance)
        async with pg_transaction(db):
            row = await db.fetchrow(f"{_READ} FOR UPDATE")
            before = await _rebuild_postgres_row(db, settings.shard) if row is None else _marks(row)
            after = await postgres_forks.write_raise(
                db, session.instance, before, settings.shard, above, time.time_ns()
            )
        found.append((before, after))

    try:
        await survey(settings, settings.lock_url or settings.url, settings.keepalive / SECOND)
        if settings.lock_url and await routes_differ(settings):
            raise Unusable("store.lock_url and store.url lead to different databases")
        await session.run(look)
        if not await session.take():
            raise Unavailable(LED)
        await session.run(write)
    finally:
        await session.end()
    return found[0]


async def _rebuild_postgres_row(db: Connection, shard: int | None) -> Marks:
    position = await db.fetchval(
        "SELECT greatest((SELECT max(position) FROM cronoq_ends), "
        "(SELECT max(position) FROM cronoq_changes))"
    )
    if await db.fetchval("SELECT to_regclass('cronoq_starts')"):  # the backup may be older
        position = await db.fetchval(
            "SELECT greatest(max(position), $1) FROM cronoq_starts", position
        )
    highest = await db.fetch(f"{_HIGHEST_IDS} UNION ALL SELECT first_id FROM cronoq_segments")
    position = await db.fetchval("SELECT greatest(max(position), $1) FROM cronoq_forks", position)
    await db.execute(_INSERT_ROW)
    return _rebuilt_marks(highest, position, shard)


def _rebuilt_marks(
    task_ids: Iterable[tuple[int | None]], position: int | None, shard: int | None
) -> Marks:
    """The lowest marks that the stored tasks prove."""
    highest = max((unsigned(number) for (number,) in task_ids if number is not None), default=0)
    first = ids.pack(shard, 0, 0)
    epoch = max(0, highest - first) // (ids.pack(shard, 1, 0) - first)
    return Marks(epoch, position or 0, highest)


def _marks(row: tuple[int, int, int | None]) -> Marks:
    epoch, position, highest = row
    return Marks(epoch, position, 0 if highest is None else unsigned(highest))


def _compare_shard(row: tuple[int | None] | None, shard: int | None) -> None:
    if row is None:
        raise Unusable(_ABSENT)
    leader_row.check_shard(row, shard)
