"""Deletes one customer's rows from an outbox.

Tags are inside a row's JSON text, and PostgreSQL fails a whole query at the first text that it
cannot parse. A row inserted by hand may hold one: with an escaped NUL or half a surrogate pair, or
no JSON at all. Those rows are found first, and the server reads their tags itself.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import product
from typing import Final, NamedTuple

import msgspec

from cronoq_server.stores.postgres.session import Connection

# The timeout frees the lock and the rows that a frozen leader holds.
BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '30s'"
)
LOCK: Final = f"SELECT pg_advisory_xact_lock({0x6371_0000}, 1)"
"""Taken by an erasure, and by a retry, which could move a row to the table already erased.

Only `execute` without arguments may follow, so values are passed as settings. asyncpg prepares
any other query in a round trip of its own, after which PostgreSQL waits without a timeout.
"""

_TABLES: Final = ("cronoq_outbox.tasks", "cronoq_outbox.refused")
# The bits 2 and 8 of `tgtype` mean BEFORE and DELETE.
MAY_KEEP_ROWS: Final = f"""
SELECT bool_or(
  relhasrules OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 10 = 10)
) FROM pg_class c WHERE oid IN ('{_TABLES[0]}'::regclass, '{_TABLES[1]}'::regclass)
"""
_ALL_ROWS: Final = " UNION ALL ".join(
    f"SELECT tx, id, pool, key, tenant, task FROM {t}" for t in _TABLES
)
_ENCODING: Final = "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END"

# A DO block returns nothing and the role may not create tables, so a setting carries the result.
_NOTE_UNPARSABLE: Final = f"""
DO $$
DECLARE
  r record;
  unparsable text[] := ARRAY[]::text[];
BEGIN
  FOR r IN {_ALL_ROWS} LOOP
    BEGIN
      PERFORM r.task::json -> 'tags' ->> '';
    EXCEPTION WHEN data_exception OR program_limit_exceeded OR feature_not_supported THEN
      unparsable := unparsable || concat(r.tx, ' ', r.id);
    END;
  END LOOP;
  PERFORM set_config('cronoq.unparsable', unparsable::text, true);
END $$
"""
_READ_UNPARSABLE: Final = f"""
DECLARE unparsable CURSOR FOR
SELECT concat(tx, ' ', id), convert_to(task, {_ENCODING}::name)
FROM ({_ALL_ROWS}) r
WHERE concat(tx, ' ', id) IN (SELECT unnest(current_setting('cronoq.unparsable')::text[]))
"""
_NOTE_CUSTOMER: Final = """
SELECT set_config('cronoq.tenant', $1, true), set_config('cronoq.default_tenant', $2, true),
  set_config('cronoq.tag_names', $3::text[]::text, true),
  set_config('cronoq.tag_values', $4::text[]::text, true),
  set_config('cronoq.unparsable', $5::text[]::text, true),
  set_config('cronoq.matching', $6::text[]::text, true)
"""
_OF_CUSTOMER: Final = """
current_setting('cronoq.tenant') IN (
  '', coalesce(nullif(tenant, ''), current_setting('cronoq.default_tenant'))
) AND CASE
  WHEN concat(tx, ' ', id) IN (SELECT unnest(current_setting('cronoq.unparsable')::text[]))
  THEN concat(tx, ' ', id) IN (SELECT unnest(current_setting('cronoq.matching')::text[]))
  ELSE NOT EXISTS (
    SELECT FROM unnest(
      current_setting('cronoq.tag_names')::text[], current_setting('cronoq.tag_values')::text[]
    ) tag (name, value)
    WHERE task::json -> 'tags' ->> name IS DISTINCT FROM value
  )
END
"""
_NOTE_KEPT: Final = "SELECT set_config('cronoq.kept', $1::text[]::text, true)"
# IS TRUE gives a hash lookup; a join could become a nested loop.
_IS_KEPT: Final = """
(concat(pool, ' ', key) IN (SELECT unnest(current_setting('cronoq.kept')::text[]))) IS TRUE
"""
_READ_KEYS: Final = f"SELECT pool, key FROM ({_ALL_ROWS}) r WHERE {_OF_CUSTOMER}"
_REFUSE_KEPT: Final = f"""
WITH moved AS (DELETE FROM cronoq_outbox.tasks WHERE {_IS_KEPT} AND {_OF_CUSTOMER} RETURNING *)
INSERT INTO cronoq_outbox.refused
SELECT *, 'invalid_field', 'its customer was erased; it is kept since another row depends on it'
FROM moved
"""
_WITH_DEPS: Final = f"""FROM ({_ALL_ROWS}) r WHERE strpos(task, '"deps"') > 0"""
_READ_DEPS: Final = f"""
DECLARE deps NO SCROLL CURSOR FOR
SELECT pool, key, {_OF_CUSTOMER}, convert_to(CASE
  WHEN concat(tx, ' ', id) IN (SELECT unnest(current_setting('cronoq.unparsable')::text[]))
  THEN task ELSE json_build_object('deps', task::json -> 'deps')::text END, {_ENCODING}::name)
{_WITH_DEPS}
"""


class Customer(NamedTuple):
    """Rows with all of these tags and, unless it is empty, this tenant.

    A row that names no tenant has `default_tenant`.
    """

    tenant: str
    default_tenant: str
    tags: Mapping[str, str]


class Dependent(NamedTuple):
    """A waiting or refused row, with the keys and ids of its parents."""

    pool: str
    key: str
    is_customers: bool
    parents: list[str | int]


class _Dep(msgspec.Struct):
    key: str | int | None = None
    id: str | int | None = None


class _Deps(msgspec.Struct):
    deps: list[_Dep]


async def read_dependents(connection: Connection, customer: Customer) -> list[Dependent]:
    """Everybody's rows that have dependencies."""
    found: list[Dependent] = []
    await connection.execute(BEGIN)
    if await connection.fetchval(f"SELECT EXISTS (SELECT {_WITH_DEPS})"):
        await _note_customer(connection, customer, parses_rows=True)
        await connection.execute(_READ_DEPS)
        while rows := await connection.fetch("FETCH 500 FROM deps"):
            found += (
                Dependent(pool, key, is_own, _parents(text)) for pool, key, is_own, text in rows
            )
    await connection.execute("COMMIT")
    return found


def _parents(text: bytes) -> list[str | int]:
    try:
        deps = msgspec.json.decode(text, type=_Deps).deps
        return [int(dep.id or 0) if dep.key is None else str(dep.key) for dep in deps]
    except msgspec.DecodeError, ValueError, RecursionError:
        return []  # it can never become a task


class NeededParents:
    """What others' rows depend on, also through the customer's rows.

    A key names a parent only in the shard of the row that depends on it.
    """

    def __init__(self, rows: Iterable[Dependent], shards_of: Callable[[str], list[int]]) -> None:
        self._shards_of = shards_of
        self._children: dict[tuple[int, str | int], str] = {}
        staying: list[Dependent] = []
        own = defaultdict[tuple[int, str | int], list[Dependent]](list)
        for row in rows:
            if row.is_customers:
                for shard in shards_of(row.pool):
                    own[shard, row.key].append(row)
            else:
                staying.append(row)
        while staying:
            row = staying.pop()
            for parent in product(shards_of(row.pool), row.parents):
                self._children.setdefault(parent, row.key)
                staying += own.pop(parent, ())

    def child_of_task(self, shard: int, task_id: int, key: str) -> str:
        """The key of a row that needs this task; empty if none does."""
        return self._child([shard], task_id, key or task_id)

    def child_of_row(self, pool: str, key: str) -> str:
        """The key of a row that needs this row; empty if none does."""
        return self._child(self._shards_of(pool), key)

    def _child(self, shards: list[int], *names: str | int) -> str:
        return next(filter(None, map(self._children.get, product(shards, names))), "")


async def read_own_keys(connection: Connection, customer: Customer) -> set[tuple[str, str]]:
    """The pools and keys of the customer's waiting and refused rows."""
    await connection.execute(BEGIN)
    await _note_customer(connection, customer)
    rows = await connection.fetch(_READ_KEYS)
    await connection.execute("COMMIT")
    return {(pool, key) for pool, key in rows}


async def _note_customer(
    connection: Connection, customer: Customer, *, parses_rows: bool = False
) -> None:
    tenant, default_tenant, tags = customer
    matches = await _match_unparsable(connection, tags) if tags or parses_rows else {}
    matching = [row for row, is_match in matches.items() if is_match or not tags]
    values = tenant, default_tenant, [*tags], [*tags.values()], [*matches], matching
    await connection.execute(_NOTE_CUSTOMER, *values)


async def erase_rows(
    connection: Connection, customer: Customer, kept: Collection[tuple[str, str]], *, dry_run: bool
) -> int:
    """Deletes or counts the customer's rows. One with a kept pool and key is only refused."""
    await connection.execute(BEGIN)
    await _note_customer(connection, customer)
    await connection.execute(_NOTE_KEPT, [f"{pool} {key}" for pool, key in kept])
    await connection.execute(LOCK)
    if kept and not dry_run:
        await connection.execute(_REFUSE_KEPT)
    count = 0
    # One statement has one snapshot, and would miss a row that the relay refuses meanwhile.
    for number, table in enumerate(_TABLES):
        rows = f"FROM {table} WHERE {_OF_CUSTOMER} AND NOT {_IS_KEPT}"
        counting = f"DECLARE c{number} NO SCROLL CURSOR FOR SELECT {rows}; MOVE ALL c{number}"
        status = await connection.execute(counting if dry_run else f"DELETE {rows}")
        count += int(status.split()[-1])
    await connection.execute("COMMIT")
    return count


async def _match_unparsable(connection: Connection, tags: Mapping[str, str]) -> dict[str, bool]:
    """For each row that PostgreSQL cannot parse, whether it has the tags."""
    await connection.execute(_NOTE_UNPARSABLE)
    await connection.execute(_READ_UNPARSABLE)
    matches: dict[str, bool] = {}
    while rows := await connection.fetch("FETCH 8 FROM unparsable"):  # each may have 64 MiB
        matches |= {row: _has_tags(text.decode(errors="replace"), tags) for row, text in rows}
    return matches


def _has_tags(text: str, tags: Mapping[str, str]) -> bool:
    try:
        task = json.loads(text)
    except ValueError, RecursionError:
        # It can never become a task, so it goes if it mentions the tags anywhere.
        return all(re.search(rf"{_quoted(n)}\s*:\s*{_quoted(v)}", text) for n, v in tags.items())
    found = task.get("tags") if isinstance(task, dict) else None
    return isinstance(found, dict) and all(found.get(name) == tags[name] for name in tags)


def _quoted(text: str) -> str:
    """A pattern for a JSON string, with or without escapes for characters beyond ASCII."""
    forms = (json.dumps(text), json.dumps(text, ensure_ascii=False))
    return f"(?:{'|'.join(map(re.escape, forms))})"
