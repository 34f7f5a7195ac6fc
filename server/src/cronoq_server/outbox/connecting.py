"""Opens a connection to an outbox, and checks that the role can relay its rows."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import asyncpg

from cronoq_server.engine.model import SECOND
from cronoq_server.outbox.errors import OutboxError
from cronoq_server.outbox.schema import VERSION
from cronoq_server.stores.postgres.hosts import (
    WITHHELD,
    Reached,
    route_to,
)
from cronoq_server.stores.postgres.login import log_in
from cronoq_server.stores.postgres.policies import secured_tables
from cronoq_server.stores.postgres.proxies import is_proxied
from cronoq_server.stores.postgres.session import (
    Connection,
    reporting_loss,
)
from cronoq_server.stores.postgres.stalled import end_stalled
from cronoq_server.stores.postgres.url import Target

CONNECT_TIMEOUT_S: Final = 5
STALLED_AFTER: Final = 30 * SECOND
"""A new connection ends those that a frozen relay has left unfinished for this long."""
_APPLICATION: Final = "cronoq outbox"
_UNPOOLED: Final = f"{_APPLICATION} direct"
"""The name of a session that no other client can inherit, so that it is safe to end."""

_CHECK: Final = """
SELECT cronoq_outbox.version(), current_setting('transaction_read_only')::boolean,
  (SELECT bool_and(has_table_privilege('cronoq_outbox.' || name, privilege))
   FROM unnest('{tasks,refused}'::text[]) name, unnest('{SELECT,INSERT,DELETE}'::text[]) privilege)
"""
# With row-level security, a SELECT (r) or DELETE (d) without a policy skips all rows and succeeds.
# `refused` needs no policy as long as it has no rows to hide.
_MISSING_POLICY: Final = """
SELECT format('CREATE POLICY %I ON %s TO %I USING (true)', 'cronoq_' || role, name, role)
FROM concat('cronoq_outbox.', $1::text) name, unnest('{r,d}'::text[]) command, current_user role
WHERE CASE WHEN row_security_active(name) THEN NOT EXISTS (
  SELECT FROM pg_policy, unnest(polroles) grantee
  WHERE polrelid = name::regclass AND polcmd::text IN ('*', command)
    AND polpermissive AND polqual IS NOT NULL AND (grantee = 0 OR pg_has_role(grantee, 'USAGE'))
) AND (name = 'cronoq_outbox.tasks' OR pg_relation_size(name::regclass) > 0) END
"""
# Before PostgreSQL 14, ordinary roles may not read the `oid` of a subscription.
_IS_SUBSCRIBED: Final = """
SELECT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'cronoq_outbox.tasks'::regclass
  AND srsubid IN (SELECT oid FROM pg_subscription WHERE subenabled))
"""


async def open_checked(target: Target, dsn: str) -> Reached:
    """Connects to one host, and fails unless its outbox can be relayed."""
    async with asyncio.timeout(target.connect_timeout_s or CONNECT_TIMEOUT_S):
        connection = await log_in(
            target,
            dsn,
            statement_cache_size=0,
            server_settings={"application_name": _APPLICATION},
        )
        try:
            with reporting_loss(connection):
                instance = await route_to(target).identify(connection, target)
                if not await is_proxied(connection):
                    await connection.execute(f"SET application_name = '{_UNPOOLED}'")
                await end_stalled(connection, _UNPOOLED, STALLED_AFTER)
                await _check(connection)
        except BaseException:
            connection.terminate()
            raise
    return Reached(connection, instance)


async def _check(connection: Connection) -> None:
    """Rows that cannot be deleted must not be admitted."""
    version, is_read_only, has_rights = await connection.fetchrow(_CHECK)
    if version != VERSION:
        raise OutboxError(f"its schema has version {version}, this server needs {VERSION}")
    if is_read_only:
        # The session may stay so for its life. A pooler discards one that is left in a transaction.
        await connection.execute("BEGIN")
        raise OutboxError("the database is read-only or a replica")
    if not has_rights:
        raise OutboxError("the role lacks grants: see `cronoq-server outbox-sql --relay ROLE`")
    await _check_policies(connection, "tasks")
    with suppress(*WITHHELD):
        if await connection.fetchval(_IS_SUBSCRIBED):
            raise OutboxError("a subscription copies its rows: relay the publisher, or disable it")


async def check_refused(connection: Connection) -> None:
    """Not part of `_check`, since most rows can be relayed without reading the refused ones."""
    await _check_policies(connection, "refused")


async def may_hide_rows(connection: Connection) -> bool:
    """Whether the role's policies may hide rows. Only the operator knows whether they do."""
    commands = dict.fromkeys(("tasks", "refused"), ("SELECT", "DELETE"))
    try:
        tables = await secured_tables(connection, "cronoq_outbox", commands, is_trusted=False)
    except asyncpg.PostgresError, UnicodeDecodeError:  # a condition must not stop the relay
        if connection.is_closed():
            raise
        return True
    return not all(tables.values())


async def _check_policies(connection: Connection, table: str) -> None:
    with suppress(*WITHHELD):
        if statement := await connection.fetchval(_MISSING_POLICY, table):
            raise OutboxError(f"row-level security withholds its rows: run `{statement}`")
