"""The server's queries on one outbox.

No query depends on session state, so a pooler in transaction mode may stand in between. That is
why statements are unnamed and all arrays are sent as `text[]`: for other array types asyncpg
changes session settings while it looks them up.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import asyncpg

from cronoq_server.engine import Duration, Refusal
from cronoq_server.outbox.connecting import (
    CONNECT_TIMEOUT_S,
    check_refused,
    may_hide_rows,
    open_checked,
)
from cronoq_server.outbox.erasure import (
    BEGIN,
    LOCK,
    MAY_KEEP_ROWS,
    Customer,
    Dependent,
    erase_rows,
    read_dependents,
    read_own_keys,
)
from cronoq_server.outbox.errors import OutboxError, Undeletable
from cronoq_server.outbox.wal import Flusher
from cronoq_server.stores.postgres.hosts import (
    Instance,
    Location,
    NotPrimary,
    Route,
    route_to,
    store_locations,
)
from cronoq_server.stores.postgres.session import (
    ENCODINGS,
    FAULTS,
    Connection,
    reporting_loss,
    stop_statement,
)
from cronoq_server.stores.postgres.url import parse_url

T = TypeVar("T")

Position: TypeAlias = tuple[int, int]
"""A row's place within its pool: transaction and id."""

RENEW_AFTER_S: Final = 10.0
"""A connection is replaced at this age, so that it does not stay on a former primary."""
STORE_FOLLOWS_S: Final = 30.0
"""Rows are kept this long for a store that may follow to a new primary. Their keys last longer."""
CONFIRM_WITHIN_S: Final = 2.0
"""How long the relay's count of its rows waits for a synchronous standby."""
BATCH_BYTES: Final = 4 << 20
"""A batch ends with the row that exceeds this."""
NAMES_AT_ONCE: Final = 1000
GENERATED_KEY: Final = re.compile(r"ob-[0-9a-f]+-[0-9a-f]{13,14}-[0-9a-f]+")

_WRITTEN_AT: Final = "(extract(epoch FROM at) * 1e6)::bigint * 1000"
_AGE: Final = "greatest(0, extract(epoch FROM clock_timestamp() - at) * 1e9)::bigint"
_IN_POOLS: Final = "($1::text[] IS NULL OR pool = ANY($1::text[]))"

_MAY_READ_IDS: Final = "SELECT has_sequence_privilege('cronoq_outbox.ids', 'SELECT')"
_ARE_IDS_BEHIND: Final = """
SELECT last_value + is_called::integer <= (SELECT max(id) FROM (
  (SELECT id FROM cronoq_outbox.tasks LIMIT $1) UNION ALL SELECT max(id) FROM cronoq_outbox.refused
) sample) FROM cronoq_outbox.ids
"""
_SKIPS_STANDBY: Final = """
SELECT current_setting('synchronous_standby_names') <> ''
AND current_setting('synchronous_commit') IN ('off', 'local')
"""
# A table that is mostly empty has statistics that mislead the planner when a backlog comes.
_BEGIN_INDEXED: Final = """
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
SET LOCAL jit = off
"""
_SESSION: Final = """
SELECT current_database(), current_setting('transaction_isolation') = 'read committed'
"""
# The timeout frees the rows that a frozen leader has locked.
_BEGIN_READ_COMMITTED: Final = """
BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'
"""
_HEADS: Final = f"""
WITH RECURSIVE heads AS (
  (SELECT pool, tx, id, at FROM cronoq_outbox.tasks ORDER BY pool, tx, id LIMIT 1)
  UNION ALL
  SELECT next.* FROM heads, LATERAL (
    SELECT pool, tx, id, at FROM cronoq_outbox.tasks
    WHERE pool > heads.pool ORDER BY pool, tx, id LIMIT 1
  ) next
)
SELECT pool, tx, id, {_AGE} FROM heads
UNION ALL SELECT NULL, 0, 0, {_AGE} FROM statement_timestamp() at
"""
_FETCH: Final = f"""
SELECT tx, id, key, task, {_AGE}, ctid::text, {_WRITTEN_AT} FROM (
  SELECT *, sum(octet_length(task)) OVER (ORDER BY tx, id) - octet_length(task) AS bytes_before
  FROM unnest($1::text[]) name, LATERAL (
    SELECT ctid, tx, id, key, task, at FROM cronoq_outbox.tasks
    WHERE pool = name AND (tx, id) >= ($2, $3) ORDER BY tx, id LIMIT $4
  ) waiting ORDER BY tx, id LIMIT $4
) batch WHERE bytes_before < {BATCH_BYTES} ORDER BY tx, id
"""
_ID_SUM_BEFORE: Final = """
SELECT coalesce(sum(id), 0)::text FROM cronoq_outbox.tasks
WHERE pool = ANY($1::text[]) AND (tx, id) < ($2, $3)
"""
# Reads all rows of the pools, unless the user has added an index on (pool, id).
_LIST: Final = f"""
SELECT * FROM (
  SELECT tx, id FROM unnest($1::text[]) name, LATERAL (
    SELECT tx, id FROM cronoq_outbox.tasks WHERE pool = name ORDER BY id LIMIT $2
  ) waiting ORDER BY id LIMIT $2
) listed
UNION ALL SELECT NULL, {_AGE} FROM statement_timestamp() at
"""
# The order rules out the index on (key, id), which would be read whole for each row. With `id =`,
# the planner would ignore the order.
_FETCH_LISTED: Final = f"""
SELECT tx, id, key, task, {_AGE}, ctid::text, {_WRITTEN_AT} FROM (
  SELECT found.*, sum(octet_length(task)) OVER (ORDER BY id) - octet_length(task) AS bytes_before
  FROM unnest($2::text[]::bigint[], $3::text[]::bigint[]) listed (in_tx, with_id),
  unnest($1::text[]) name, LATERAL (
    SELECT ctid, tx, id, key, task, at FROM cronoq_outbox.tasks
    WHERE pool = name AND tx = in_tx AND id BETWEEN with_id AND with_id ORDER BY id LIMIT 1
  ) found
) batch WHERE bytes_before < {BATCH_BYTES} ORDER BY id
"""
# The key as the server has read it: EUC_JP has several codes for some characters.
_NAME: Final = "concat(id, ' ', convert_from(convert_to(key, 'UTF8'), 'UTF8'))"
# The address finds a row at once. Id and key make sure that it is still the same row: addresses
# are reused, and so are ids after a replica's promotion.
_DELETE: Final = f"""
DELETE FROM cronoq_outbox.tasks
WHERE ctid = ANY($1::text[]::tid[]) AND {_NAME} = ANY($2::text[])
"""
# A pooler in transaction mode can move an open connection to another instance.
_IS_INSTANCE: Final = "extract(epoch FROM pg_postmaster_start_time())::text = $3"
_DELETE_ON_INSTANCE: Final = f"""
WITH gone AS ({_DELETE} AND {_IS_INSTANCE} RETURNING 1)
SELECT CASE WHEN {_IS_INSTANCE} THEN (SELECT count(*) FROM gone) END
"""
# `VACUUM FULL`, `CLUSTER` and an update give a row another address.
_ADDRESSES: Final = """
SELECT tasks.ctid::text FROM unnest($1::text[], $2::text[]::bigint[]) wanted (key, id)
JOIN cronoq_outbox.tasks USING (key, id)
"""
_REFUSE: Final = f"""
WITH moved AS ({_DELETE} RETURNING *)
INSERT INTO cronoq_outbox.refused
SELECT moved.*, ($3::text[])[n], ($4::text[])[n]
FROM moved, array_position($2::text[], {_NAME}) n
"""
_FIND: Final = """
SELECT found.* FROM unnest($1::text[]) wanted, LATERAL (
  (SELECT DISTINCT ON (tenant, pool) key, tx, id, pool, tenant, '', ''
   FROM cronoq_outbox.tasks WHERE key = wanted ORDER BY tenant, pool, id)
  UNION ALL
  (SELECT DISTINCT ON (tenant, pool) key, tx, id, pool, tenant, reason, message
   FROM cronoq_outbox.refused WHERE key = wanted ORDER BY tenant, pool, id DESC)
) found ORDER BY id
"""
_WITHDRAW: Final = """
DELETE FROM cronoq_outbox.tasks
WHERE key = $1 AND (pool, tenant) IN (SELECT * FROM unnest($2::text[], $3::text[]))
"""
_ARE_UNWITHDRAWN: Final = f"SELECT EXISTS ({_WITHDRAW.replace('DELETE', 'SELECT')})"
_ANY_WAITING: Final = f"""
SELECT 1 FROM cronoq_outbox.tasks WHERE {_IN_POOLS}
AND ($2::text[] IS NULL OR tenant = ANY($2)) AND ($3::text[] IS NULL OR key = ANY($3)) LIMIT 1
"""
_REFUSED_TOTALS: Final = """
SELECT count(*), coalesce(sum(id), 0)::text FROM cronoq_outbox.refused WHERE pool = ANY($1::text[])
"""
_REFUSED_IDS: Final = """
SELECT string_agg(id::text, ',') FROM cronoq_outbox.refused WHERE pool = ANY($1::text[])
"""
_REFUSED_NAMES: Final = """
SELECT tx, id, '', (
  SELECT coalesce(json_object_agg(field.key, field.value)::text, '{}')
  FROM json_each(task::json) field
  WHERE field.key IN ('sequence', 'tenant', 'kind', 'kind_defaults')
), 0, '' FROM cronoq_outbox.refused WHERE id = ANY($1::text[]::bigint[])
"""
SEARCH_BYTES_MAX: Final = 100_000_000
_REFUSED_CONTAIN: Final = """
WITH chosen AS NOT MATERIALIZED (
  SELECT task FROM cronoq_outbox.refused WHERE $1::text[] IS NULL OR key = ANY($1)
)
SELECT CASE WHEN (SELECT sum(octet_length(task)) FROM chosen) * cardinality($2::text[]) > $3
THEN true ELSE EXISTS (SELECT FROM chosen, unnest($2::text[]) part WHERE strpos(task, part) > 0) END
"""
_DROP: Final = "DELETE FROM cronoq_outbox.refused WHERE $1::text[] IS NULL OR key = ANY($1)"
_NOTE_KEYS: Final = "SELECT set_config('cronoq.keys', coalesce($1::text[]::text, ''), true)"
_RETRY: Final = """
WITH wanted AS (SELECT nullif(current_setting('cronoq.keys'), '')::text[] AS keys), moved AS (
  DELETE FROM cronoq_outbox.refused
  WHERE (SELECT keys IS NULL FROM wanted) OR key IN (SELECT unnest(keys) FROM wanted)
  RETURNING tx, id, at, pool, key, tenant, task
)
INSERT INTO cronoq_outbox.tasks SELECT * FROM moved
"""
# SQL_ASCII and several Windows encodings accept bytes that have no UTF-8 form, and every query that
# returns them fails. Such rows are refused, with those bytes escaped in the columns that are shown.
# That can make a key too long for its index.
_REFUSE_UNREADABLE: Final = """
DO $$
DECLARE
  r record;
  parts text[];
  is_readable boolean;
BEGIN
  FOR r IN SELECT ctid, * FROM cronoq_outbox.tasks WHERE task ~ E'[^\\x01-\\x7f]' LOOP
    parts := ARRAY[r.pool, r.key, r.tenant, r.task];
    is_readable := true;
    FOR i IN 1..4 LOOP
      BEGIN
        PERFORM convert_to(parts[i], 'UTF8');
      EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
        parts[i] := encode(convert_to(parts[i], 'SQL_ASCII'), 'escape');
        is_readable := false;
      END;
    END LOOP;
    CONTINUE WHEN is_readable;
    WITH moved AS (DELETE FROM cronoq_outbox.tasks WHERE ctid = r.ctid RETURNING *)
    INSERT INTO cronoq_outbox.refused
    SELECT tx, id, at, parts[1], left(parts[2], 2048), parts[3], task, 'invalid_field',
      'body: holds bytes that cannot be converted from ' || getdatabaseencoding() || ' to UTF-8'
    FROM moved;
  END LOOP;
END $$
"""
_UNCONVERTIBLE: Final = (
    asyncpg.CharacterNotInRepertoireError,
    asyncpg.UntranslatableCharacterError,
)
_UNPARSABLE: Final = (
    asyncpg.DataError,
    asyncpg.StatementTooComplexError,  # nested too deeply
    asyncpg.FeatureNotSupportedError,  # an escape beyond ASCII, in SQL_ASCII
)


class Row(NamedTuple):
    """A waiting row; its times are by the database's clock.

    It had its `age` at `read_at`, a monotonic instant of this process.
    """

    tx: int
    id: int
    key: str
    text: str
    age: Duration
    address: str
    written_at: int = 0
    read_at: int = 0


class Head(NamedTuple):
    """The first waiting row of a pool."""

    pool: str
    tx: int
    id: int
    age: Duration


class Entry(NamedTuple):
    """A row found by its key; reason and message are empty while it waits."""

    key: str
    tx: int
    id: int
    pool: str
    tenant: str
    reason: str
    message: str


class Database:
    """One connection, opened on demand. Every query raises `OutboxError` if it fails.

    `claim` runs before each query; see `claims`.
    """

    def __init__(
        self,
        url: str,
        timeout_s: float,
        claim: Callable[[Connection], Awaitable[None]] | None = None,
    ) -> None:
        self._url = url
        self._hosts = frozenset[tuple[str, str]]()
        self._name = ""
        self._claim = claim
        self._timeout_s = timeout_s
        self._connection: Connection | None = None
        self._instance = Instance("", 0, "")
        self._read_from: Instance | None = None
        self._ids_checked_on: Instance | None = None
        self._policies_checked_on: Instance | None = None
        self._commits_checked_on: Instance | None = None
        self._history_checked_on: Instance | None = None
        self._left: set[str] = set()  # the start times of earlier instances
        self._arrived_at = 0.0
        self.is_store_behind = False  # so the last delete kept its rows
        self._renew_at = 0.0
        self._is_read_committed = True
        self._wal = Flusher()
        self._unconfirmed: set[str] = set()  # keys that may be withdrawn on the primary alone
        self.has_confirmed = False  # that a standby has the commits of former leaders
        self._route = Route()
        self._survey: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._can_hold = {"\0": False}

    def close(self) -> None:
        """Drops the connection."""
        if self._survey is not None:
            self._survey.cancel()
        if self._connection is not None:
            self._connection.terminate()
            self._connection = None

    async def ping(self) -> None:
        """Keeps the connection and its claim."""
        await self._run(lambda connection: connection.execute("SELECT"))

    async def heads(self) -> tuple[list[Head], Duration]:
        """The first row of each pool, and how long the database searched."""
        *heads, last = [Head(*record) for record in await self._fetch(_HEADS)]
        return heads, last.age

    async def finds_ids_behind(self, limit: int) -> bool:
        """Whether new rows would sort before old ones, of which it reads up to `limit`.

        It checks once per instance, and only if the role may read the counter.
        """
        if (instance := self._instance) == self._ids_checked_on:
            return False
        [(may_read,)] = await self._fetch(_MAY_READ_IDS)
        is_behind = may_read and (await self._fetch(_ARE_IDS_BEHIND, limit))[0][0]
        self._ids_checked_on = instance
        return bool(is_behind)

    def finds_failover(self) -> bool:
        """Whether the database has changed its history since the last call."""
        before, self._history_checked_on = self._history_checked_on, self._instance
        return before is not None and not self._instance.shares_history(before)

    async def may_hide_rows(self) -> bool:
        """Whether row-level security may hide rows."""
        return await self._run(may_hide_rows)

    async def finds_filtering_policy(self) -> bool:
        """Like `may_hide_rows`, but it checks once per instance."""
        if (instance := self._instance) == self._policies_checked_on:
            return False
        may_hide = await self.may_hide_rows()
        self._policies_checked_on = instance
        return may_hide

    async def finds_standby_skipped(self) -> bool:
        """Whether this session's commits ignore a synchronous standby; once per instance."""
        if (instance := self._instance) == self._commits_checked_on:
            return False
        [(skips,)] = await self._fetch(_SKIPS_STANDBY)
        self._commits_checked_on = instance
        return bool(skips)

    async def rows(self, pools: Sequence[str], start: Position, limit: int) -> list[Row]:
        """The rows of some pools from a position on, in order."""
        return await self._read_rows(_FETCH, pools, *start, limit)

    async def id_sum_before(self, pools: Sequence[str], position: Position) -> int:
        """The sum of the ids before a position, which tells whether those rows have changed."""
        return int((await self._fetch(_ID_SUM_BEFORE, pools, *position))[0][0])

    async def positions_by_id(
        self, pools: Sequence[str], limit: int
    ) -> tuple[list[Position], Duration]:
        """The rows with the lowest ids in one snapshot, and how long the database searched."""
        records = await self._fetch(_LIST, pools, limit)
        [took] = [age for tx, age in records if tx is None]
        positions = [(tx, id_) for tx, id_ in records if tx is not None]
        return sorted(positions, key=itemgetter(1, 0)), took

    async def rows_at(self, pools: Sequence[str], positions: Sequence[Position]) -> list[Row]:
        """The rows that are still at these positions, by id."""
        txs, ids = ([str(number) for number in column] for column in zip(*positions, strict=True))
        return await self._read_rows(_FETCH_LISTED, pools, txs, ids)

    async def _read_rows(self, query: str, *arguments: object) -> list[Row]:
        async def read(connection: Connection) -> list[Row]:
            await connection.execute(_BEGIN_INDEXED)
            records = await connection.fetch(query, *arguments)
            read_at = time.monotonic_ns()
            await (self._wal.flush(connection) if records else connection.execute("COMMIT"))
            self._read_from = self._instance
            return [Row._make((*record, read_at)) for record in records]

        return await self._run(read)

    async def delete(self, rows: Sequence[Row]) -> None:
        """Deletes rows whose tasks are durable, unless the database has failed over since.

        A store in the same database may have lost those tasks. The rows are then read again.
        A failover that the timeline does not show looks like a restart. It counts as one unless
        the store is still on the instance that was left: after a long outage, a row that is read
        again may have outlived its key.
        """
        read_from = self._read_from

        async def delete(connection: Connection) -> None:
            self.is_store_behind = any(map(self._awaits, chain(*store_locations.values())))
            is_same_history = read_from is None or self._instance.shares_history(read_from)
            if is_same_history and not self.is_store_behind:
                async with self._read_committed(connection):
                    is_done = await self._delete_rows(connection, rows)
                if not is_done:  # they would run again whenever their keys expire
                    raise Undeletable

        await self._run(delete)

    async def _delete_rows(self, connection: Connection, rows: Sequence[Row]) -> bool:
        """Returns whether all are gone; those that have moved get a second try."""
        addresses, names = _identities(rows)
        for _ in range(2):
            started = self._instance.started
            count = await connection.fetchval(_DELETE_ON_INSTANCE, addresses, names, started)
            if count is None:
                raise NotPrimary("a pooler has moved the connection to another database")
            if count >= len(addresses):
                return True
            keys, ids = [row.key for row in rows], [str(row.id) for row in rows]
            addresses = [found for (found,) in await connection.fetch(_ADDRESSES, keys, ids)]
            if not addresses:
                return True
        return False

    def _awaits(self, store: Location) -> bool:
        """Whether a store is on a former primary of this database.

        That is certain if this connection has left its instance and has its hosts. With only one
        of the two signs, the outbox may be in a copy to which the store never follows.
        """
        here, there = self._instance, store.instance
        if store.database != self._name or there.started == here.started:
            return False
        has_left, has_same_hosts = there.started in self._left, store.hosts == self._hosts
        if has_left and has_same_hosts:
            return True
        may_be_same_cluster = len({here.system, there.system} - {""}) < 2
        is_likely = has_left or (has_same_hosts and may_be_same_cluster)
        return is_likely and time.monotonic() < self._arrived_at + STORE_FOLLOWS_S

    async def refuse(self, refusals: Sequence[tuple[Row, Refusal]]) -> None:
        """Moves rows to `refused`."""
        rows = [row for row, _ in refusals]
        addresses, names = _identities(rows)
        reasons = [refusal.reason.name.lower() for _, refusal in refusals]
        messages = [_escaped(why.message) for _, why in refusals]
        for _ in range(2):  # those that have moved get a second try
            if await self._change(_REFUSE, addresses, names, reasons, messages) >= len(addresses):
                return
            keys, ids = [row.key for row in rows], [str(row.id) for row in rows]
            addresses = [found for (found,) in await self._fetch(_ADDRESSES, keys, ids)]
            if not addresses:
                return
        raise Undeletable

    async def find(self, keys: Collection[str]) -> list[Entry]:
        """The first waiting and the newest refused row of each key, tenant and pool, by id."""
        storable = await self._storable(keys)

        async def read(connection: Connection) -> list[Entry]:
            await connection.execute(_BEGIN_INDEXED)
            records = await connection.fetch(_FIND, storable)
            await connection.execute("COMMIT")
            return [Entry(*record) for record in records]

        return await self._run(read)

    async def write_times(
        self, keys: Collection[str], *, awaits_standby: bool = False
    ) -> list[tuple[str, int]]:
        """Key and `written_at` of all waiting rows with these keys; no crash brings others back.

        With `awaits_standby`, neither does the promotion of a synchronous standby.
        """
        query = f"SELECT key, {_WRITTEN_AT} FROM cronoq_outbox.tasks WHERE key = ANY($1::text[])"
        storable = await self._storable(keys)

        async def read(connection: Connection) -> list[tuple[str, int]]:
            await connection.execute(_BEGIN_INDEXED)
            records = await connection.fetch(query, storable)
            await (self._confirm if awaits_standby else self._wal.flush)(connection)
            return [(key, at) for key, at in records]

        return await self._run(read)

    async def waiting_keys(self, limit: int, before: set[str] | None) -> set[str] | None:
        """The keys of all waiting rows, or None above the limit; no crash brings others back.

        It keeps those of `before` (None = unknown) until a synchronous standby confirms their end.
        """
        query = "SELECT key FROM cronoq_outbox.tasks ORDER BY key LIMIT $1"

        async def read(connection: Connection) -> set[str] | None:
            await connection.execute(_BEGIN_INDEXED)
            records = await connection.fetch(query, limit + 1)
            keys = None if len(records) > limit else {key for (key,) in records}
            await self._wal.flush(connection)
            if keys is None or (before is not None and before <= keys):
                return keys
            if await self._confirms_soon(connection):
                return keys
            return None if before is None else before | keys

        return await self._run(read)

    async def withdraw(self, entry: Entry, *duplicates: Entry) -> bool:
        """Deletes the waiting rows with this key, and the pool and tenant of one of the entries."""
        rows = entry, *duplicates
        arguments = entry.key, [row.pool for row in rows], [row.tenant for row in rows]
        try:
            count = await self._change(_WITHDRAW, *arguments)
        except BaseException:
            self._unconfirmed.add(entry.key)
            raise
        if not count and (await self._fetch(_ARE_UNWITHDRAWN, *arguments))[0][0]:
            raise Undeletable
        return count > 0

    async def confirm_withdrawal(self, key: str, *, doubts_all: bool) -> None:
        """Waits until whatever a failed `withdraw` of this key has done is replicated.

        With `doubts_all`, that may have been a former leader's, so the first call waits too.
        """
        if key in self._unconfirmed or (doubts_all and not self.has_confirmed):
            await self._run(self._confirm)

    async def waiting(self, pools: Sequence[str] | None = None) -> tuple[int, Duration]:
        """How many rows wait, in some pools or in all, and the age of the oldest."""
        totals = f"SELECT count(*), min(at) AS at FROM cronoq_outbox.tasks WHERE {_IN_POOLS}"
        [(count, age)] = await self._fetch(f"SELECT count, {_AGE} FROM ({totals}) totals", pools)
        return count, age

    async def has_waiting(
        self, pools: Sequence[str], tenants: Sequence[str], keys: Sequence[str]
    ) -> bool:
        """Whether a row waits with one of these pools, tenants and keys; empty = any."""
        values = [await self._storable(some) if some else None for some in (pools, tenants, keys)]
        return bool(await self._fetch(_ANY_WAITING, *values))

    async def count_refused(
        self, limit: int | None = None, pools: Sequence[str] | None = None
    ) -> int:
        """How many rows were refused, counted up to a limit."""
        rows = f"SELECT FROM cronoq_outbox.refused WHERE {_IN_POOLS} LIMIT $2"
        return int(
            (await self._fetch(f"SELECT count(*) FROM ({rows}) counted", pools, limit))[0][0]
        )

    async def newest_refused(self, limit: int, pools: Sequence[str] | None = None) -> list[Entry]:
        """Refused rows, newest first."""
        await self._run(check_refused)
        columns = ", ".join(Entry._fields)
        query = f"SELECT {columns} FROM cronoq_outbox.refused WHERE {_IN_POOLS}"
        records = await self._fetch(
            f"{query} ORDER BY refused_at DESC, id DESC LIMIT $2", pools, limit
        )
        return [Entry(*record) for record in records]

    async def refused_totals(self, pools: Sequence[str]) -> tuple[int, int]:
        """The number of the refused rows of some pools, and the sum of their ids."""
        [(count, total)] = await self._fetch(_REFUSED_TOTALS, pools)
        return count, int(total)

    async def refused_ids(self, pools: Sequence[str]) -> set[int]:
        """The ids of the refused rows of some pools."""
        await self._run(check_refused)
        [(ids,)] = await self._fetch(_REFUSED_IDS, pools)
        return set(map(int, ids.split(","))) if ids else set()

    async def refused_names(self, ids: Collection[int]) -> list[Row]:
        """Refused rows whose text has only the fields that name their sequence.

        A row is left out if those cannot be read, since no readable row can share them.
        """

        async def read(connection: Connection, some: list[str]) -> list[Row]:
            try:
                return [Row(*record) for record in await connection.fetch(_REFUSED_NAMES, some)]
            except _UNPARSABLE:
                if not (half := len(some) // 2):
                    return []
            return await read(connection, some[:half]) + await read(connection, some[half:])

        rows, wanted = [], list(map(str, ids))
        for start in range(0, len(wanted), NAMES_AT_ONCE):
            rows += await self._run(partial(read, some=wanted[start : start + NAMES_AT_ONCE]))
        return rows

    async def refused_may_contain(self, keys: Sequence[str] | None, parts: Collection[str]) -> bool:
        """Whether these refused rows (None = all) have a part, or are too large to tell."""
        await self._run(check_refused)
        storable = keys and await self._storable(keys)
        parts = await self._storable(parts)
        return bool((await self._fetch(_REFUSED_CONTAIN, storable, parts, SEARCH_BYTES_MAX))[0][0])

    async def retry_refused(self, keys: Sequence[str] | None) -> int:
        """Puts refused rows (None = all) back in their places; returns how many."""
        await self._run(check_refused)
        storable = keys and await self._storable(keys)

        async def retry(connection: Connection) -> int:
            await connection.execute(BEGIN)
            await connection.execute(_NOTE_KEYS, storable)
            await connection.execute(LOCK)
            status = await connection.execute(_RETRY)
            await connection.execute("COMMIT")
            await self._confirm(connection)
            return int(status.split()[-1])

        return await self._run(retry)

    async def drop_refused(self, keys: Sequence[str] | None) -> int:
        """Deletes refused rows (None = all); returns how many."""
        await self._run(check_refused)
        return await self._change(_DROP, keys and await self._storable(keys))

    async def dependents(self, customer: Customer) -> list[Dependent]:
        """The waiting and refused rows that have dependencies, and which are the customer's."""
        if not await self._can_have_rows(customer):
            rows = await self.dependents(Customer("", "", {}))
            return [row._replace(is_customers=False) for row in rows]
        return await self._run(partial(read_dependents, customer=customer))

    async def own_keys(self, customer: Customer) -> set[tuple[str, str]]:
        """The pools and keys of the customer's waiting and refused rows."""
        if not await self._can_have_rows(customer):
            return set()
        return await self._run(partial(read_own_keys, customer=customer))

    async def _can_have_rows(self, customer: Customer) -> bool:
        texts = [customer.tenant, *customer.tags, *customer.tags.values()]
        return await self._storable(texts) == texts

    async def erase(
        self,
        tenant: str,
        default_tenant: str,
        tags: Mapping[str, str],
        *,
        dry_run: bool,
        kept: Collection[tuple[str, str]] = (),
    ) -> int:
        """Deletes or counts the rows with these tags and this tenant, unless they are kept."""
        customer = Customer(tenant, default_tenant, tags)
        if not await self._can_have_rows(customer):
            return 0

        async def erase(connection: Connection) -> int:
            await check_refused(connection)
            count = await erase_rows(connection, customer, kept, dry_run=dry_run)
            await (self._wal.flush if dry_run else self._confirm)(connection)
            return count

        return await self._run(erase)

    async def keeps_erased_rows(
        self, customer: Customer, kept: Collection[tuple[str, str]]
    ) -> bool:
        """Whether a trigger or rule has kept rows that `erase` should have deleted."""
        [(may_keep,)] = await self._fetch(MAY_KEEP_ROWS)
        return may_keep and await self.erase(*customer, dry_run=True, kept=kept) > 0

    async def _storable(self, keys: Collection[str]) -> list[str]:
        """The keys that the database's encoding can hold; any other would fail the whole query."""
        can_hold = self._can_hold

        async def learn(connection: Connection) -> None:
            if connection.get_settings().server_encoding in ENCODINGS:
                return
            for character in set().union(*keys) - can_hold.keys():
                try:
                    if not character.isascii():
                        await connection.execute(f"SELECT '{character}'")
                    can_hold[character] = True
                except _UNCONVERTIBLE:
                    can_hold[character] = False

        keys = [key for key in keys if "\0" not in key]
        if all(map(str.isascii, keys)):
            return keys
        await self._run(learn)
        return [key for key in keys if all(can_hold.get(character, True) for character in key)]

    async def _fetch(self, query: str, *arguments: object) -> list[Any]:
        async def fetch(connection: Connection) -> list[Any]:
            async with self._read_committed(connection):
                return list(await connection.fetch(query, *arguments))

        return await self._run(fetch)

    async def _change(self, query: str, *arguments: object) -> int:
        async def change(connection: Connection) -> int:
            async with self._read_committed(connection):
                status = await connection.execute(query, *arguments)
            await self._confirm(connection)
            return int(status.split()[-1])

        return await self._run(change)

    async def _confirm(self, connection: Connection) -> None:
        """Flushes the WAL, and waits until a synchronous standby has all earlier commits.

        A commit whose wait for the standby was interrupted is visible. A repeated call then
        changes nothing, and so would not wait.
        """
        await self._wal.flush(connection, awaits_standby=True)
        self._unconfirmed.clear()
        self.has_confirmed = True

    async def _confirms_soon(self, connection: Connection) -> bool:
        """Like `_confirm`, but an absent standby is no error, and the connection stays usable."""
        try:
            async with _time_limit(connection, CONFIRM_WITHIN_S):
                await self._confirm(connection)
        except TimeoutError, OutboxError:
            if connection.is_in_transaction():
                await connection.execute("ROLLBACK")
            return False
        return True

    @asynccontextmanager
    async def _read_committed(self, connection: Connection) -> AsyncIterator[None]:
        """A serializable read would abort transactions that submit. `_run` cleans up on errors."""
        if self._is_read_committed:
            yield
            return
        await connection.execute(_BEGIN_READ_COMMITTED)
        yield
        await connection.execute("COMMIT")

    async def _run(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        async with self._lock:
            with ExitStack() as afterwards:
                if time.monotonic() >= self._renew_at or self._instance in self._route.superseded:
                    if self._claim and self._connection:  # a claim must have no gap
                        afterwards.callback(self._connection.terminate)
                        self._connection = None
                    self.close()
                return await self._run_connected(work)

    async def _run_connected(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Tries again on a new connection if an old one fails: it may have died while idle."""
        while True:
            is_new = self._connection is None
            try:
                connection = self._connection or await self._connect()
                async with _time_limit(connection, self._timeout_s):
                    with reporting_loss(connection):
                        if is_new:
                            session = await connection.fetchrow(_SESSION)
                            self._name, self._is_read_committed = session
                        if self._claim:
                            await self._claim(connection)
                    return await _past_unreadable_rows(connection, work)
            except (*FAULTS, ValueError, NotPrimary) as error:
                self.close()
                if is_new or isinstance(error, TimeoutError):
                    raise OutboxError(_explained(error)) from error
            except BaseException:
                self.close()
                raise

    async def _connect(self) -> Connection:
        """Connects to the primary among the URL's hosts."""
        target = parse_url(self._url)
        self._route, attempt = route_to(target), partial(open_checked, target)
        self._hosts = target.hosts
        before = self._instance.started
        self._connection, self._instance = await self._route.connect(target, attempt)
        if self._instance.started != before:
            self._left.add(before)
            self._arrived_at = time.monotonic()
        self._renew_at = time.monotonic() + RENEW_AFTER_S
        self._survey = asyncio.create_task(self._route.survey(target, attempt, CONNECT_TIMEOUT_S))
        return self._connection


@asynccontextmanager
async def _time_limit(connection: Connection, timeout_s: float) -> AsyncIterator[None]:
    """A timeout that also stops the statement, which has no `statement_timeout`."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError, asyncio.CancelledError:
        await stop_statement(connection)
        raise


async def _past_unreadable_rows[T](
    connection: Connection, work: Callable[[Connection], Awaitable[T]]
) -> T:
    """Runs an operation; if it meets a row that has no UTF-8 form, refuses all such rows first."""
    with reporting_loss(connection):
        try:
            return await work(connection)
        except _UNCONVERTIBLE:
            if connection.is_in_transaction():
                await connection.execute("ROLLBACK")
            await connection.execute(_REFUSE_UNREADABLE)
            return await work(connection)


def _explained(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the database did not answer in time"
    if isinstance(error, asyncpg.InvalidSchemaNameError | asyncpg.InsufficientPrivilegeError):
        return f"{error}: see `cronoq-server outbox-sql --relay ROLE`"
    return str(error) or type(error).__name__


def _escaped(message: str) -> str:
    """A message that may quote its row, in what every database encoding holds: ASCII but NUL."""
    return message.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")


def _identities(rows: Sequence[Row]) -> tuple[list[str], list[str]]:
    return [row.address for row in rows], [f"{row.id} {row.key}" for row in rows]
