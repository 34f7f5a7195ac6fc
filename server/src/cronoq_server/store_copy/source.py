"""The checks and the mark of the SQLite file. The checks change nothing, not even its format."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from cronoq_server.engine.model import SECOND
from cronoq_server.stores import leader_row
from cronoq_server.stores.base import Fenced, Unavailable, Unusable
from cronoq_server.stores.migrations import MOVED
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS
from cronoq_server.stores.sqlite.file import SqliteSettings, schema_version
from cronoq_server.stores.sqlite.lease import LeaseObserver
from cronoq_server.stores.sqlite.offline import open_existing
from cronoq_server.stores.sqlite.store import read_lease
from cronoq_server.stores.sqlite.thread import transaction


@contextmanager
def _opened(file: SqliteSettings) -> Iterator[sqlite3.Connection]:
    try:
        with closing(open_existing(file.path)) as db:
            yield db
    except SQLITE_ERRORS as error:
        raise Unusable(f"{file.path} cannot be used as a store: {error}") from error


def moved_at(file: SqliteSettings) -> str | None:
    """The timestamp of the file's mark, if it was moved."""
    with _opened(file) as db:
        sql = "SELECT applied_at FROM cronoq_schema_version WHERE version = ?"
        row = db.execute(sql, (MOVED,)).fetchone()
    return None if row is None else str(row[0])


async def check_stopped(file: SqliteSettings) -> None:
    """Raises `StoreError` unless the file is this shard's and no server leads it."""
    with _opened(file) as db:
        schema_version(db)
        identity = db.execute("SELECT shard FROM cronoq_identity").fetchone()
        leader_row.check_shard(identity, file.shard)
        observer, lease = LeaseObserver(file.lease_ttl, file.lock_poll), read_lease(db)
        while not observer.may_take(lease, time.time_ns(), time.monotonic_ns()):
            if lease.expires_at > time.time_ns() or read_lease(db) != lease:
                raise Unavailable("a leader holds the source, or did moments ago: stop its servers")
            await asyncio.sleep(file.lock_poll / SECOND)


def mark_moved(file: SqliteSettings, epoch: int, stamp: str) -> None:
    """Makes the file unusable for servers, provided that none has led it since `epoch` began."""
    with _opened(file) as db:
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA fullfsync = ON")
        with transaction(db):
            if read_lease(db).epoch != epoch:
                raise Fenced("a server took over the source during the copy: stop it")
            db.execute("INSERT INTO cronoq_schema_version VALUES (?, ?)", (MOVED, stamp))
