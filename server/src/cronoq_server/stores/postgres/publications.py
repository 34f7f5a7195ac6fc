"""Warns of logical replication that includes the store's tables."""

from __future__ import annotations

import logging

from cronoq_server.stores.postgres.session import Connection

log = logging.getLogger(__name__)

_PUBLICATIONS = """
SELECT DISTINCT pubname FROM pg_publication_tables
WHERE schemaname = $1 AND starts_with(tablename, 'cronoq_tasks') ORDER BY pubname
"""


async def warn_if_published(db: Connection, schema: str) -> None:
    """A subscriber stops at the first change of a table that it lacks, and a store adds tables."""
    if names := [name for (name,) in await db.fetch(_PUBLICATIONS, schema)]:
        log.warning(
            "publication %s includes the store's tables, and its subscribers stop at each new one: "
            "publish only your own tables, or give the store a database of its own",
            ", ".join(names),
            extra={"action": "store_published"},
        )
