"""Keeps an outbox's rows for one store, also while none of its servers runs.

A claim ends with its server, so this takes a table. The user adds it, because it forbids what an
outbox otherwise allows: going on with a new store. A store is known by its creation time, which
survives a restore, `copy-store` and a change of address.
"""

from __future__ import annotations

from typing import Final

from cronoq_server.outbox.errors import InUse
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.postgres.session import Connection

_MAY_PIN: Final = """
SELECT has_table_privilege(pins, 'SELECT') AND has_table_privilege(pins, 'INSERT')
FROM to_regclass('cronoq_outbox.pins') pins
"""
_STORES: Final = "SELECT store FROM cronoq_outbox.pins WHERE shard IN (0, $1) OR $1 = 0"
_PIN: Final = "INSERT INTO cronoq_outbox.pins VALUES ($1, $2) ON CONFLICT DO NOTHING"

log = SafeLogger(__name__)


class Pin:
    """One store's pin on an outbox; the shard is 0 without shards."""

    def __init__(self, outbox: str, shard: int, store_created: str) -> None:
        self._outbox = outbox
        self._shard = shard
        self._store = store_created
        self._has_warned = False

    async def is_vacant(self, connection: Connection) -> bool:
        """Whether the outbox waits for its pin; raises `InUse` if this store must not relay it."""
        may_pin = await connection.fetchval(_MAY_PIN)
        if may_pin is None:  # no table
            self._warn()
            return False
        if not may_pin:
            raise InUse("the role lacks grants: see `cronoq-server outbox-sql --pin --relay ROLE`")
        if not self._store:
            raise InUse("it is pinned, which needs a store in SQLite or PostgreSQL")
        stores = {store for (store,) in await connection.fetch(_STORES, self._shard)}
        if others := stores - {self._store}:
            raise InUse(
                f"it is pinned to another store, created at {min(others)} UTC; if this one "
                "replaces that, run `DELETE FROM cronoq_outbox.pins` in the outbox's database"
            )
        return not stores

    async def take(self, connection: Connection) -> None:
        """Pins the outbox; raises `InUse` if another store was faster."""
        await connection.execute(_PIN, self._shard, self._store)
        await self.check(connection)

    async def check(self, connection: Connection) -> None:
        """Raises `InUse` if the rows are not this store's to change."""
        await self.is_vacant(connection)

    def _warn(self) -> None:
        if self._store and not self._has_warned:
            self._has_warned = True
            log.warning(
                "outbox %s is not pinned, so a cluster that starts while another is down takes "
                "its rows: see `cronoq-server outbox-sql --pin --relay ROLE`",
                self._outbox,
                extra={"action": "outbox_unpinned", "outbox": self._outbox},
            )
