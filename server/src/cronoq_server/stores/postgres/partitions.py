"""The tables and indexes of a segment."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

import asyncpg

from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.codec import signed
from cronoq_server.stores.pages import FAILURE
from cronoq_server.stores.postgres.ledger import STRAGGLERS
from cronoq_server.stores.postgres.session import Connection, lock_key, transaction

log = SafeLogger(__name__)

_PRIMARY_KEYS = {
    "cronoq_tasks": "id",
    "cronoq_changes": "id, position",
    "cronoq_starts": "block, position",
    "cronoq_ends": "id",
}


async def is_attaching_blocked(db: Connection) -> bool:
    """Whether `begin_segment` would wait for a session, such as an `ANALYZE`, and inserts not."""
    parents = ", ".join(f"'{parent}'::regclass" for parent in (*_PRIMARY_KEYS, "cronoq_keys"))
    with suppress(asyncpg.InsufficientPrivilegeError):
        return bool(
            await db.fetchval(
                "SELECT 1 FROM pg_locks l JOIN pg_database d ON d.oid = l.database "
                "WHERE datname = current_database() AND mode = 'ShareUpdateExclusiveLock' "
                f"AND relation IN ({parents})"
            )
        )
    return False


async def begin_segment(db: Connection, segment: int, first_id: int) -> None:
    """Creates a segment's tables, then attaches them, so that no reader waits."""
    statements = ["SET LOCAL client_min_messages = warning"]
    for parent, primary in _PRIMARY_KEYS.items():
        statements += [
            f"CREATE TABLE {parent}_{segment} (LIKE {parent} INCLUDING ALL, "
            f"CHECK (segment = {segment}), PRIMARY KEY ({primary}))",
            f"ALTER TABLE {parent} ATTACH PARTITION {parent}_{segment} FOR VALUES IN ({segment})",
        ]
    keys = f"cronoq_keys_{segment}"
    statements += [
        f"CREATE TABLE {keys} (LIKE cronoq_keys, CHECK (segment = {segment}))",
        f"ALTER TABLE cronoq_keys ATTACH PARTITION {keys} FOR VALUES IN ({segment})",
        # No primary key: the longest key fills an index entry. A publication needs an identity.
        f"CREATE INDEX ON {keys} (key)",
        f"ALTER TABLE {keys} REPLICA IDENTITY FULL",
        f"CREATE INDEX ON cronoq_tasks_{segment} (key) WHERE key IS NOT NULL",
        f"CREATE INDEX ON cronoq_ends_{segment} (position, id)",
        _failure_indexes(segment),
        f"INSERT INTO cronoq_segments (segment, first_id) VALUES ({segment}, {signed(first_id)})",
    ]
    await db.execute("; ".join(statements))


async def drop_segment(db: Connection, segment: int) -> bool:
    """Drops a segment; False if it is being read or the database refuses, so that it is retried."""
    tables = ", ".join(f"{parent}_{segment}" for parent in (*_PRIMARY_KEYS, "cronoq_keys"))
    await db.execute("SAVEPOINT dropping; SET LOCAL lock_timeout = '100ms'")
    try:
        await db.execute(
            f"DROP TABLE IF EXISTS {tables}; "
            f"DELETE FROM cronoq_segments WHERE segment = {segment}; "
            "SET LOCAL lock_timeout = DEFAULT; RELEASE SAVEPOINT dropping"
        )
    except asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError:
        await db.execute("ROLLBACK TO SAVEPOINT dropping")
        return False
    except asyncpg.OperatorInterventionError, asyncpg.PostgresConnectionError:
        raise
    except asyncpg.PostgresError as error:  # A view depends on it, or an event trigger objects.
        await db.execute("ROLLBACK TO SAVEPOINT dropping")
        _warn_once(segment, str(error))
        return False
    return True


@lru_cache(maxsize=16)
def _warn_once(segment: int, cause: str) -> None:
    log.warning(
        "the partitions numbered %d cannot be dropped, so expired tasks are deleted row by row: %s",
        segment,
        cause,
        extra={"action": "partition_kept"},
    )


async def unindexed(db: Connection) -> list[int]:
    """Segments without the indexes of failures, newest first: an older format made them."""
    rows = await db.fetch(
        f"SELECT segment FROM (SELECT segment FROM cronoq_segments UNION SELECT {STRAGGLERS}) s "
        "WHERE to_regclass('cronoq_failures_by_id_' || segment) IS NULL ORDER BY segment DESC"
    )
    return [segment for (segment,) in rows]


async def index_failures(db: Connection, schema: str, segment: int) -> None:
    """Adds those indexes; commits that end tasks of this segment wait meanwhile."""
    try:
        async with transaction(db):
            await db.execute("SELECT pg_advisory_xact_lock($1)", lock_key(schema, "migrations"))
            await db.execute(_failure_indexes(segment))
    except asyncpg.UndefinedTableError:  # the leader has just pruned it
        await db.execute("ROLLBACK")


def _failure_indexes(segment: int) -> str:
    return "; ".join(
        f"CREATE INDEX IF NOT EXISTS cronoq_failures_by_{name}_{segment} "
        f"ON cronoq_ends_{segment} ({columns}) WHERE {FAILURE}"
        for name, columns in (("id", "id"), ("position", "position, id"))
    )
