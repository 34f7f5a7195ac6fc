"""Keeps row-level security from hiding rows, which would look damaged or deleted.

Sessions have `row_security = off`, so a query fails instead of being filtered. They accept only
policies that allow all rows.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from cronoq_server.stores.postgres.hosts import WITHHELD

_SECURED = """
SELECT c.relname, (
    SELECT bool_or(polpermissive AND polcmd = '*' AND is_open)
        AND bool_and(polpermissive OR is_open)
    FROM pg_policy, unnest(polroles) grantee, LATERAL (
        SELECT (pg_get_expr(polqual, polrelid) = 'true') IS TRUE
            AND (pg_get_expr(polwithcheck, polrelid) = 'true') IS NOT FALSE AS is_open
    ) conditions
    WHERE polrelid = c.oid AND (grantee = 0 OR pg_has_role(grantee, 'USAGE'))
) IS TRUE
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = $1 AND c.relname ~ '^cronoq_' AND c.relrowsecurity AND row_security_active(c.oid)
ORDER BY c.relname
"""

_under_policies: WeakSet[Any] = WeakSet()


async def secured_tables(db: Any, schema: str) -> dict[str, bool]:
    """For each table whose policies apply to this role, whether they allow all rows."""
    try:
        return dict(await db.fetch(_SECURED, schema))
    except WITHHELD:
        return {}


async def accept_if_harmless(db: Any, schema: str) -> None:
    """Lets a new session work under policies, if there are some and they hide nothing."""
    tables = await secured_tables(db, schema)
    if tables and all(tables.values()):
        await db.execute("SET row_security = on")
        _under_policies.add(db)


def may_copy(db: Any) -> bool:
    """Whether a session can use COPY, which PostgreSQL refuses under any policy."""
    return db not in _under_policies
