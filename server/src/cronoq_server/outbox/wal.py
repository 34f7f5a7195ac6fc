"""Makes the commits that an outbox shows durable before the server acts on them."""

from __future__ import annotations

from typing import Final

from cronoq_server.outbox.errors import OutboxError
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.postgres.hosts import (
    WITHHELD,
)
from cronoq_server.stores.postgres.session import (
    Connection,
    commit,
)

# Ways to write WAL, best first: the functions may be withheld. A row can meet locks and triggers.
_EMIT: Final = "SELECT pg_logical_emit_message(true, 'cronoq', '')"
_EMIT_IF_UNFLUSHED: Final = (
    f"{_EMIT} WHERE pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn()"
)
_WAL_WRITES: Final = (
    _EMIT_IF_UNFLUSHED,
    _EMIT,
    "INSERT INTO cronoq_outbox.refused VALUES (txid_current(), 0, now(), '', '', '', '{}', '', '')",
)
# Undoing the write hides it from logical decoding. A standby has nothing to confirm.
_COMMIT_FLUSHED: Final = """
SAVEPOINT flush; {write}; ROLLBACK TO flush; SET LOCAL synchronous_commit = local; COMMIT
"""
# Waits for a standby if the session's other commits do. `commit` depends on a warning.
_COMMIT_REPLICATED: Final = """
SAVEPOINT flush; {write}; ROLLBACK TO flush; SET LOCAL client_min_messages = warning; COMMIT
"""


class Flusher:
    """Flushes one database's WAL, and remembers which ways to write it the role may use."""

    def __init__(self) -> None:
        self._wal_writes = list(_WAL_WRITES)

    async def flush(self, connection: Connection, *, awaits_standby: bool = False) -> None:
        """Makes all earlier commits durable, and ends an open transaction that has only read.

        With `synchronous_commit = off`, a commit is visible before it is durable. Only a
        transaction that has written flushes the WAL.
        """
        begin = "" if connection.is_in_transaction() else "BEGIN;"
        if awaits_standby:
            if begin:  # A pooler keeps a session only within a transaction.
                await connection.execute(begin)
                begin = ""
            awaits_standby = await connection.fetchval("SHOW synchronous_commit") != "off"
        ending = _COMMIT_REPLICATED if awaits_standby else _COMMIT_FLUSHED
        while True:
            write = self._wal_writes[0]
            if awaits_standby and write == _EMIT_IF_UNFLUSHED:
                write = _EMIT
            try:
                await commit(connection, begin + ending.format(write=write))
            except Unavailable as error:
                raise OutboxError(str(error)) from error
            except WITHHELD:
                if len(self._wal_writes) == 1:
                    raise
                del self._wal_writes[0]
                begin = "ROLLBACK TO flush;"
            else:
                return
