"""Keeps row-level security from hiding rows, which would look damaged or deleted.

Sessions have `row_security = off`, so a query fails instead of being filtered. They accept only
policies that allow all rows. For one that reads a column, only the operator can know that.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Any
from weakref import WeakSet

import asyncpg

from cronoq_server.stores.postgres.hosts import WITHHELD
from cronoq_server.stores.postgres.privileges import PRIVILEGES, READ_WRITE

_COMMANDS = {**PRIVILEGES, "cronoq_servers": READ_WRITE}
# Only USING hides rows: a write that violates WITH CHECK is an error.
_CONDITIONS = """
SELECT c.relname, command, polpermissive, pg_get_expr(polqual, polrelid)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
CROSS JOIN (VALUES ('r', 'SELECT'), ('w', 'UPDATE'), ('d', 'DELETE')) commands (code, command)
LEFT JOIN pg_policy ON polrelid = c.oid AND polcmd::text IN ('*', code) AND polqual IS NOT NULL
    AND EXISTS (
        SELECT FROM unnest(polroles) grantee WHERE grantee = 0 OR pg_has_role(grantee, 'USAGE')
    )
WHERE n.nspname = $1 AND c.relname ~ $2 AND c.relrowsecurity AND row_security_active(c.oid)
ORDER BY c.relname
"""
_TOKENS = re.compile(r"""'[^']*'|"[^"]*"|[()]| OR """)

_under_policies: WeakSet[Any] = WeakSet()


async def secured_tables(
    db: Any, schema: str, commands: Mapping[str, Collection[str]] = _COMMANDS, *, is_trusted: bool
) -> dict[str, bool]:
    """For each table whose policies apply to this role, whether its `commands` reach all rows."""
    try:
        rows = await db.fetch(_CONDITIONS, schema, f"^({'|'.join(commands)})")
    except WITHHELD:
        return {}
    holds: dict[str | None, bool] = {None: False}
    policies: dict[tuple[str, str], list[tuple[bool, bool]]] = defaultdict(list)
    for table, command, is_permissive, condition in rows:
        parent = re.sub(r"_\d+$", "", table)
        if command in commands.get(parent, ()):
            if condition not in holds:
                holds[condition] = await _holds_for_all_rows(db, condition, is_trusted=is_trusted)
            policies[table, command].append((is_permissive, holds[condition]))
    tables: dict[str, bool] = {}
    for (table, _), found in policies.items():
        is_allowed = any(is_open for is_permissive, is_open in found if is_permissive)
        is_unrestricted = all(is_open for is_permissive, is_open in found if not is_permissive)
        tables[table] = tables.get(table, True) and is_allowed and is_unrestricted
    return tables


async def _holds_for_all_rows(db: Any, condition: str, *, is_trusted: bool) -> bool:
    """Whether an alternative of a condition is true in this session without reading the row.

    With `is_trusted`, one that reads the row counts as true.
    """
    for alternative in _alternatives(condition):
        try:
            async with db.transaction():
                await db.execute("SET LOCAL row_security = on")  # for its subqueries
                if await db.fetchval(f"SELECT ({alternative}) IS TRUE"):
                    return True
        except asyncpg.UndefinedColumnError, asyncpg.UndefinedTableError:  # it reads the row
            if is_trusted:
                return True
        except asyncpg.SyntaxOrAccessError, asyncpg.DataError, asyncpg.RaiseError:
            continue  # it needs a setting that only other sessions have
    return False


def _alternatives(condition: str) -> Iterator[str]:
    """Splits `(a OR b)`, recursively. PostgreSQL prints each OR in parentheses of its own."""
    depth, start, parts = 0, 1, []
    for token in _TOKENS.finditer(condition):
        depth += {"(": 1, ")": -1}.get(token[0], 0)
        if depth == 1 and token[0] == " OR ":
            parts.append(condition[start : token.start()])
            start = token.end()
        elif depth == 0:
            if parts and condition[0] == "(" and token.end() == len(condition):
                for part in *parts, condition[start:-1]:
                    yield from _alternatives(part)
                return
            break
    yield condition


async def accept_if_harmless(db: Any, schema: str, *, is_trusted: bool) -> None:
    """Lets a new session work under policies, if there are some and they hide nothing."""
    tables = await secured_tables(db, schema, is_trusted=is_trusted)
    if tables and all(tables.values()):
        await db.execute("SET row_security = on")
        _under_policies.add(db)


def may_copy(db: Any) -> bool:
    """Whether a session can use COPY, which PostgreSQL refuses under any policy."""
    return db not in _under_policies
