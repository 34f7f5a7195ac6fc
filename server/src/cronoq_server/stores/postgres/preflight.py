"""Checks, before a replica leads, that the database will allow everything a leader does.

Some privileges are first used days after the start, when a partition is added or dropped.
"""

from __future__ import annotations

import secrets

from cronoq_server.stores.base import Misconfigured, Unavailable
from cronoq_server.stores.postgres.leader import LockSession
from cronoq_server.stores.postgres.policies import secured_tables
from cronoq_server.stores.postgres.privileges import PRIVILEGES, READ_WRITE
from cronoq_server.stores.postgres.session import Connection, quoted

_TABLES = """
SELECT c.relname, pg_get_userbyid(c.relowner), pg_has_role(c.relowner, 'USAGE'),
    c.relname ~ '^cronoq_(tasks|keys|changes|starts|ends)(_[0-9]+)?$'
        AND (c.relispartition OR c.relname !~ '[0-9]$'),  -- not a dated copy
    ARRAY(SELECT p FROM unnest($2::text[]) p WHERE NOT has_table_privilege(c.oid, p))
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.oid = to_regnamespace($1) AND c.relkind IN ('r', 'p') AND c.relname LIKE 'cronoq%'
ORDER BY c.relname
"""


async def check_writable(db: Connection) -> None:
    """Raises `Unavailable` on a read-only server, which may yet be promoted."""
    if await db.fetchval("SHOW transaction_read_only") == "on":
        raise Unavailable("PostgreSQL is read-only: store.url must lead to the primary")


async def check_same_database(db: Connection, session: LockSession) -> None:
    """Raises `Misconfigured` unless both connections compete for the same advisory locks.

    Names prove nothing: a clone has the same ones, and a pooler may use aliases.
    """
    key = secrets.randbits(63)

    async def compete(other: Connection) -> None:
        if await other.fetchval("SELECT pg_try_advisory_xact_lock($1)", key):
            raise Misconfigured("store.lock_url and store.url lead to different databases")

    await db.execute("SELECT pg_advisory_lock($1)", key)
    await session.run(compete)
    await db.execute("SELECT pg_advisory_unlock($1)", key)


async def check_privileges(db: Connection, schema: str, *, is_migrated: bool = True) -> None:
    """Raises `Misconfigured`, with the statement that helps, if the role lacks a privilege."""
    role, name = quoted(await db.fetchval("SELECT current_user")), quoted(schema)
    tables = await db.fetch(_TABLES, name, READ_WRITE)
    if is_migrated and (absent := sorted(PRIVILEGES.keys() - {row[0] for row in tables})):
        raise Misconfigured(
            f"schema {name} lacks {', '.join(absent)}: restore it from a backup, or, "
            "if an older release's was restored, stop all servers and run raise-epoch"
        )
    for privilege in ("USAGE", "CREATE"):
        ask = "SELECT has_schema_privilege(to_regnamespace($1)::oid, $2)"
        if not await db.fetchval(ask, name, privilege):
            raise Misconfigured(
                f"role {role} cannot add partitions: GRANT USAGE, CREATE ON SCHEMA {name} TO {role}"
            )
    for table, owner, is_owner, is_partitioned, denied in tables:
        if is_partitioned and not is_owner:
            raise Misconfigured(
                f"{table} is owned by {quoted(owner)}, and only its owner can add and drop "
                f"partitions: run ALTER TABLE {name}.{table} OWNER TO {role}, and the same for "
                "the other cronoq_ tables"
            )
        needed = READ_WRITE if is_partitioned else PRIVILEGES.get(table, ())
        if missing := ", ".join(p for p in needed if p in denied):
            raise Misconfigured(
                f"a privilege is missing: GRANT {missing} ON {name}.{table} TO {role}"
            )


async def check_policies(db: Connection, schema: str, *, is_trusted: bool) -> None:
    """Raises `Misconfigured` if row-level security may hide rows from the role."""
    for table, allows_all in (await secured_tables(db, schema, is_trusted=is_trusted)).items():
        if not allows_all:
            role, name = quoted(await db.fetchval("SELECT current_user")), quoted(schema)
            message = (
                f"row-level security may hide rows from role {role}: let it own the table and run "
                f"`ALTER TABLE {name}.{table} NO FORCE ROW LEVEL SECURITY`, and the same for the "
                "other cronoq_ tables"
            )
            if not is_trusted:
                message += "; or set store.trust_row_policies if the policies allow every row"
            raise Misconfigured(message)
