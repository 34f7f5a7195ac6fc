"""Warns of logical replication that includes the store's tables."""

from __future__ import annotations

from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.postgres.session import Connection

log = SafeLogger(__name__)

_PUBLICATIONS = """
SELECT DISTINCT pubname FROM pg_publication_tables
WHERE schemaname = $1 AND starts_with(tablename, 'cronoq_tasks') ORDER BY pubname
"""


class Publications:
    """A subscriber stops at the first change of a table that it lacks, and a store adds tables."""

    def __init__(self, schema: str) -> None:
        self._schema = schema
        self._known: set[str] = set()

    async def warn_of_new(self, db: Connection) -> None:
        """Logs the publications that the last call did not find."""
        names = [name for (name,) in await db.fetch(_PUBLICATIONS, self._schema)]
        if new := [name for name in names if name not in self._known]:
            log.warning(
                "publication %s includes the store's tables, and its subscribers stop at each new "
                "one: publish only your own tables, or give the store a database of its own",
                ", ".join(new),
                extra={"action": "store_published"},
            )
        self._known = set(names)
