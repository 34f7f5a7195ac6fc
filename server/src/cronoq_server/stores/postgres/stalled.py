"""Ends the sessions that a frozen or vanished server has left within a statement or transaction.

asyncpg prepares a statement in one round trip and executes it in the next. Between the two, the
session keeps its locks and none of PostgreSQL's timeouts ends it, so another server has to.

The name that a server logs in with does not identify its sessions: a pooler passes it on to the
next client that sets none, which may be the application.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from cronoq_server.engine.model import MILLISECOND, Duration
from cronoq_server.stores.postgres.hosts import WITHHELD
from cronoq_server.stores.postgres.session import Connection, literal

# A role that a login has switched to may not see or end that login's other sessions.
_AS_LOGIN = "SET LOCAL ROLE NONE; "


async def end_stalled(
    connection: Connection, name: str, limit: Duration, *, holding: Sequence[int] = ()
) -> None:
    """Ends the busy sessions of this application name that await their client beyond the limit.

    With `holding`, only those that have one of these advisory locks. Sessions that this role may
    not see or end remain.
    """
    has_lock = (
        "pid = ANY(ARRAY(SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 "
        f"AND ((classid::bigint << 32) | objid::bigint) IN ({', '.join(map(str, holding))})))"
    )
    ending = (
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        f"WHERE datname = current_database() AND application_name = {literal(name)} "
        "AND state IN ('active', 'idle in transaction') AND wait_event = 'ClientRead' "
        f"AND extract(epoch FROM now() - state_change) * 1000 > {limit // MILLISECOND} "
        f"AND {has_lock if holding else 'true'}"
    )
    for statement in (ending, _AS_LOGIN + ending):
        with suppress(*WITHHELD):
            await connection.execute(statement)


async def end_session(connection: Connection, pid: int, timeout_ms: int) -> None:
    """Ends one session, and waits for that."""
    ending = f"SELECT pg_terminate_backend({pid:d}, {timeout_ms:d})"
    try:
        await connection.execute(ending)
    except WITHHELD:
        await connection.execute(_AS_LOGIN + ending)
