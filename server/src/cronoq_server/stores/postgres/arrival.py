"""Asks a primary how it came by its data, for when no server remembers the one before.

| the primary | shows it by | can lack commits |
| --- | --- | --- |
| was shut down and started | statistics, which any recovery resets | no |
| was a standby until lately | streamed commits from after its start | if asynchronous |
| crashed, or is a snapshot or point-in-time recovery | neither | yes |

A snapshot of a running database is exactly what a crash at that moment would have left.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from cronoq_server.stores.postgres.hosts import WITHHELD
from cronoq_server.stores.postgres.session import Connection

FAILOVER_MAX_S: Final = 300
"""Servers commit a report every few seconds, so a standby with none this recent may have been
away while another one confirmed commits."""

_STATISTICS_SINCE: Final = "SELECT extract(epoch FROM stats_reset)::text FROM pg_stat_archiver"
_REPLAYED_UNTIL: Final = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1e9)::int8"
_STREAMED_AGO: Final = """
SELECT extract(epoch FROM now() - pg_last_xact_replay_timestamp())::float8
WHERE pg_last_wal_receive_lsn() IS NOT NULL
  AND pg_last_xact_replay_timestamp() > pg_postmaster_start_time()
"""


class Arrival(NamedTuple):
    """What a primary says of its past.

    Attributes:
        statistics_since: When its statistics were reset; empty if withheld.
        streamed_ago_s: The age of the last commit that it followed as a running standby, if any.
        replayed_until: When the last commit that it replayed was made, in Unix nanoseconds; or 0.
    """

    statistics_since: str
    streamed_ago_s: float | None
    replayed_until: int = 0


async def read_arrival(db: Connection) -> Arrival:
    """Asks within a transaction."""
    return Arrival(
        await read_statistics_since(db),
        await _value(db, _STREAMED_AGO),
        await _value(db, _REPLAYED_UNTIL) or 0,
    )


async def read_statistics_since(db: Connection) -> str:
    """Asks within a transaction; empty if withheld."""
    return await _value(db, _STATISTICS_SINCE) or ""


async def _value(db: Connection, query: str) -> Any:
    """None if a hosted database withholds it."""
    value = None
    await db.execute("SAVEPOINT arrival")
    try:
        value = await db.fetchval(query)
    except WITHHELD:
        await db.execute("ROLLBACK TO arrival")
    await db.execute("RELEASE arrival")
    return value
