"""Checks that a command may work on a store, before opening it upgrades its format.

After an upgrade, no older server can become leader. So a command that is refused must not make one.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from contextlib import closing
from typing import Final

from cronoq_server.engine.model import SECOND
from cronoq_server.stores import StoreSettings, leader_row, migrations
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.postgres.leader import LockSession, check_compatible
from cronoq_server.stores.postgres.session import PostgresSettings, survey
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import SqliteSettings
from cronoq_server.stores.sqlite.lease import LeaseObserver, LeaseRow
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.stores.sqlite.store import read_lease
from cronoq_server.stores.stored_format import stored_format

LED: Final = "a leader holds this store, or did moments ago: stop all its servers, then try again"


async def check_upgrade(settings: StoreSettings, patience_s: float = 0) -> None:
    """Raises `StoreError` if a store of an older format has a leader or is another shard's.

    The term of a server that was killed gets `patience_s` to run out.
    """
    version = await stored_format(settings)
    if not version or not migrations.pending(settings.kind, version):
        return
    until = time.monotonic() + patience_s
    if settings.sqlite is not None:
        await _check_file(settings.sqlite, until)
    elif settings.postgres is not None:
        await _check_schema(settings.postgres, until)


async def abandoned_lease(
    db: sqlite3.Connection, settings: SqliteSettings, until: float = 0
) -> LeaseRow:
    """Returns the lease once a standby could take it: one that looks expired is watched first.

    Any other is watched `until` this monotonic time.
    """
    observer, lease = LeaseObserver(settings.lease_ttl, settings.lock_poll), read_lease(db)
    while not observer.may_take(lease, time.time_ns(), time.monotonic_ns()):
        before, lease = lease, read_lease(db)
        if (lease.expires_at > time.time_ns() or lease != before) and time.monotonic() >= until:
            raise Unavailable(LED)
        await asyncio.sleep(settings.lock_poll / SECOND)
    return lease


async def _check_file(settings: SqliteSettings, until: float) -> None:
    try:
        with closing(open_existing(settings.path)) as db:
            identity = db.execute("SELECT shard FROM cronoq_identity").fetchone()
            leader_row.check_shard(identity, settings.shard)
            if db.execute("SELECT 1 FROM cronoq_leader").fetchone():
                await abandoned_lease(db, settings, until)
    except SQLITE_ERRORS as error:
        raise Unavailable(f"{settings.path}: {error}") from error


async def _check_schema(settings: PostgresSettings, until: float) -> None:
    session = LockSession(settings)
    try:
        await survey(settings, settings.lock_url or settings.url, settings.keepalive / SECOND)
        await session.run(lambda db: check_compatible(db, settings.shard))
        while not await session.take():
            if time.monotonic() >= until:
                raise Unavailable(LED)
            await asyncio.sleep(0.1)
    finally:
        await session.end()
