"""The read queries of the SQLite store.

Every function but `named` works within one transaction of a reading connection. Where many rows are
read in order, callers come back for more, so that no reader holds up the journal for long.

Ended tasks are read as one row that holds them all as JSON: for each row SQLite releases the GIL,
and a thread gets it back from a busy event loop only after five milliseconds. Live tasks are read
row by row, during recovery, when the loop is idle.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.model import TaskRef
from cronoq_server.engine.mutations import (
    JournalEntry,
    Output,
    RecoveredChunk,
    StatusChanged,
    StoredTask,
)
from cronoq_server.stores.base import FinishedPage, FinishedQuery, Forgotten
from cronoq_server.stores.blocks import BLOCK
from cronoq_server.stores.codec import (
    ENDED_SIZE,
    PAYLOAD_BYTES_MAX,
    EndedColumns,
    ended_sql,
    read_change,
    read_ended,
    read_live,
    record_sql,
    signed,
    signed_list,
    unsigned,
)
from cronoq_server.stores.groups import read_live_members, with_payloads
from cronoq_server.stores.journals import ROWS_AT_ONCE, read_journal
from cronoq_server.stores.pages import FAILURE, Statement, Window
from cronoq_server.stores.recovery import (
    LARGE_CHANGE_BYTES,
    ends_at_once,
    in_order,
    others,
    pieces,
    read_settings,
)
from cronoq_server.stores.sqlite.live import among, last_changes
from cronoq_server.stores.sqlite.new_keys import candidates
from cronoq_server.stores.sqlite.sql import IDS, SALVAGED, by_ids, groups, id_list, task_of

CHUNK = 1000
"""Ended tasks per read."""

LIVE_CHUNK = BLOCK
"""Live tasks per read."""

CHUNK_BYTES = 16 * 1024 * 1024
"""Bytes of payloads after which a chunk of tasks is full."""

_BYTES = f"x'{bytes(range(256)).hex()}'"
_RECORD = record_sql(lambda blob, index: f"(instr({_BYTES}, substr({blob}, {index} + 1, 1)) - 1)")
SLIM = ended_sql(_RECORD)
_WHOLE = ended_sql(_RECORD, payload="t.payload")
_WITH_KEY = ended_sql(_RECORD, key="k.key")

_KEYED = (
    "(SELECT n.id, n.key FROM json_each({0}) j CROSS JOIN cronoq_tasks n "
    "INDEXED BY cronoq_tasks_by_key ON n.key = j.value UNION ALL "
    "SELECT n.id, n.key FROM json_each({0}) j CROSS JOIN cronoq_keys n ON n.key = j.value "
    "UNION ALL "
    "SELECT n.id, n.key FROM json_each({1}) j CROSS JOIN cronoq_new_keys n ON n.id = j.value "
    "WHERE n.key IN (SELECT value FROM json_each({0})) "
    "AND NOT EXISTS (SELECT 1 FROM cronoq_keys m WHERE m.key = n.key AND m.id = n.id)) k "
    "CROSS JOIN cronoq_ends e ON e.id = k.id"
)
"""The ends of the tasks whose keys a parameter lists, each once; `{1}` is their `candidates`."""
_TASK_OF_END = task_of("e.id")
_BY_KEY = f"SELECT {_WITH_KEY} FROM {_KEYED.format(':keys', ':new')} {_TASK_OF_END}"
_ENDED = f"SELECT {SLIM} FROM cronoq_ends e {_TASK_OF_END}"
_BY_ID = f"cronoq_ends e {_TASK_OF_END.replace('CROSS', 'LEFT')} WHERE e.id IN {IDS}"
"""An end whose spec row is missing is found too: its children must learn how it ended."""
_OUTPUTS = (
    f"SELECT id, CAST(output AS BLOB), content_type FROM cronoq_ends WHERE id IN {IDS} "
    f"AND output IS NOT NULL AND NOT ({FAILURE} AND content_type IS ?)"
)
_SIZES = f"SELECT json_group_array(json_array({{}}, {ENDED_SIZE})) FROM ({{}})"
_HEX_MAX = 16 * 1024
"""Larger blobs are read row by row: by way of JSON they take several times their size."""
_JOURNAL = (
    "SELECT NULL, json_group_array(json_array(CAST(number AS INTEGER), hex(entry))) "
    f"FROM cronoq_journals WHERE id = :id AND length(entry) <= {_HEX_MAX} "
    f"GROUP BY CAST(number AS INTEGER) / {ROWS_AT_ONCE} UNION ALL "
    "SELECT CAST(number AS INTEGER), CAST(entry AS BLOB) "
    f"FROM cronoq_journals WHERE id = :id AND length(entry) > {_HEX_MAX}"
)
"""One statement, and so one snapshot. As JSON, large entries could exceed SQLite's 10^9 bytes."""
_AS_JSON = (
    "SELECT json_group_array(json_array(id, created_at, CAST(key AS TEXT), CAST(pool AS TEXT), "
    "CAST(kind AS TEXT), CAST(tenant AS TEXT), "
    # Unlike a test of its length, this evaluates the spec's costly expression only once.
    f"hex(substr(CAST(spec AS BLOB), 1, {_HEX_MAX + 1})), position, at, status, "
    f"CASE WHEN length(change) > {_HEX_MAX} THEN NULL ELSE hex(change) END, "
    "CAST(priority AS TEXT), is_record))"
)
_IS_LARGE = f"length(change) > {_HEX_MAX} OR length(CAST(spec AS BLOB)) > {_HEX_MAX}"


class _Slim(msgspec.Struct, array_like=True, gc=False):
    """An ended task's columns as JSON has them: bytes as hexadecimal text."""

    id: int
    created_at: int
    key: str | None
    pool: str
    kind: str
    tenant: str | None
    spec: str
    position: int
    at: int
    status: int
    change: str | None
    priority: str | None
    is_record: int


_slim = msgspec.json.Decoder(list[_Slim]).decode


def _ended(
    db: sqlite3.Connection, select: str, values: Sequence[Any] | dict[str, Any]
) -> list[StoredTask]:
    """Ended tasks without payloads, in the order of the select if that has a limit."""
    (text,) = db.execute(f"{_AS_JSON} FROM ({select})", values).fetchone()
    try:
        rows = _slim(text)
    except msgspec.DecodeError:  # a numeric column holds a string
        return _row_by_row(db, select, values)
    large: dict[int, StoredTask] = {}
    for row in rows:
        if len(row.spec) > 2 * _HEX_MAX:
            row.change = None  # Its spec was cut off.
    if any(row.change is None for row in rows):
        only_large = f"SELECT * FROM ({select}) WHERE {_IS_LARGE}"
        large = {signed(task.task_id): task for task in _row_by_row(db, only_large, values)}
    return [
        large[row.id]
        if row.change is None
        else read_ended(
            EndedColumns(
                *(row.id, row.created_at, row.key, row.pool, row.kind, row.tenant),
                *(bytes.fromhex(row.spec), None, row.position, row.at, row.status),
                bytes.fromhex(row.change),
                row.priority,
                bool(row.is_record),
            )
        )
        for row in rows
        if row.change is not None or row.id in large  # without a transaction, it may be gone
    ]


def _row_by_row(
    db: sqlite3.Connection, select: str, values: Sequence[Any] | dict[str, Any]
) -> list[StoredTask]:
    return [read_ended(_typed(EndedColumns(*row))) for row in db.execute(select, values)]


def _typed(row: EndedColumns) -> EndedColumns:
    """Gives each column its type; SQLite accepts any value in any column."""
    at = row.at if type(row.at) is int else 0
    is_dated = type(row.created_at) is int
    return replace(
        row,
        created_at=row.created_at if is_dated else at,
        spec=_blob(row.spec) if is_dated else b"",
        payload=None if row.payload is None else _blob(row.payload),
        at=at,
        status=row.status if type(row.status) is int else 0,
        change=_blob(row.change),
    )


def _blob(value: object) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


# --- by name -------------------------------------------------------------------------------------


def outputs(db: sqlite3.Connection, ids: Sequence[int]) -> dict[int, Output]:
    """Outputs of these tasks."""
    rows = db.execute(_OUTPUTS, (id_list(signed_list(ids)), SALVAGED))
    return {unsigned(number): Output(content, kind or "") for number, content, kind in rows}


def outputs_within(
    db: sqlite3.Connection, ids: Sequence[int], max_bytes: int
) -> tuple[dict[int, Output], set[int]]:
    """Outputs of these tasks until they have so many bytes, and the ids that are then left."""
    found: dict[int, Output] = {}
    with closing(db.execute(_OUTPUTS, (id_list(signed_list(ids)), SALVAGED))) as rows:
        for number, content, kind in rows:
            found[unsigned(number)] = Output(content, kind or "")
            max_bytes -= len(content)
            if max_bytes <= 0:
                return found, set(ids) - found.keys()
    return found, set()


def journal(db: sqlite3.Connection, task_id: int) -> list[JournalEntry]:
    """The rows of a task's journal."""
    rows: list[tuple[int, bytes]] = []
    for number, content in db.execute(_JOURNAL, {"id": signed(task_id)}):
        if isinstance(content, bytes):
            rows.append((number, content))
        else:
            rows += [(n, bytes.fromhex(entry)) for n, entry in msgspec.json.decode(content)]
    return read_journal(task_id, sorted(rows))


def named(db: sqlite3.Connection, query: FinishedQuery) -> FinishedPage:
    """Finished tasks by id and by key, each once; it needs no transaction."""
    found: dict[int, StoredTask] = {}
    if query.ids:
        wanted = (id_list(signed_list(query.ids)),)
        ended = _ended(db, f"SELECT {SLIM} FROM {_BY_ID}", wanted)
        found = {task.task_id: task for task in ended}
    if query.keys:
        newest: dict[str, StoredTask] = {}
        for task in by_keys(db, query.keys):
            newest[task.spec.key] = task
        found |= {task.task_id: task for task in newest.values()}
    return FinishedPage(list(found.values()))


def sizes(db: sqlite3.Connection, query: FinishedQuery) -> dict[TaskRef, int]:
    """The bytes that `named` reads for each name."""
    found: dict[TaskRef, int] = {}
    if query.ids:
        select = _SIZES.format("id", f"SELECT {SLIM} FROM {_BY_ID}")
        (text,) = db.execute(select, (id_list(signed_list(query.ids)),)).fetchone()
        found = {unsigned(number): size for number, size in msgspec.json.decode(text)}
    if query.keys:
        select = _SIZES.format("CAST(key AS TEXT)", _BY_KEY)
        (text,) = db.execute(select, _key_parameters(db, query.keys)).fetchone()
        for key, size in msgspec.json.decode(text):
            found[key] = found.get(key, 0) + size
    return found


def by_keys(db: sqlite3.Connection, keys: Sequence[str]) -> list[StoredTask]:
    """Finished tasks with these keys, the last ended ones last."""
    found = _ended(db, _BY_KEY, _key_parameters(db, keys))
    return sorted(found, key=lambda task: (task.position, signed(task.task_id)))


def _key_parameters(db: sqlite3.Connection, keys: Sequence[str]) -> dict[str, str]:
    """The parameters of `_KEYED`. In order, keys share the upper pages of the indexes."""
    return {"keys": msgspec.json.encode(sorted(set(keys))).decode(), "new": candidates(db, keys)}


def payloads(db: sqlite3.Connection, ids: Sequence[int]) -> dict[int, bytes]:
    """The payloads of those tasks that have a row of their own, read as one row."""
    places, joined = db.execute(
        "SELECT json_group_array(json_array(id, length(payload))), "
        f"CAST(group_concat(payload, '') AS BLOB) FROM cronoq_tasks WHERE id IN {IDS} "
        "AND typeof(payload) = 'blob' AND CAST('a' AS BLOB) = x'61'",  # UTF-16 would convert them
        (id_list(signed_list(ids)),),
    ).fetchone()
    found, end = {}, 0
    if joined:
        for number, length in msgspec.json.decode(places):
            found[unsigned(number)] = joined[end : end + length]
            end += length
    # Older versions of SQLite end the concatenation at a NUL.
    return found if end == len(joined or b"") else {}


def changes(db: sqlite3.Connection, ids: Sequence[int]) -> dict[int, StatusChanged]:
    """The last changes of these live tasks, as far as they can be read."""
    blobs = last_changes(db, sorted(signed_list(ids)))
    found = [read_change(unsigned(number), blob) for number, blob in blobs.items()]
    return {change.task_id: change for change in found if change is not None}


def tasks(db: sqlite3.Connection, ids: Sequence[int]) -> list[StoredTask]:
    """Tasks with their payloads, whether they are live or have ended."""
    numbers = id_list(signed_list(ids))
    select = f"SELECT {_WHOLE} FROM {_BY_ID}"
    ended = [_typed(EndedColumns(*row)) for row in db.execute(select, (numbers,))]
    found = [read_ended(each) for each in ended]
    if members := [row.id for row in ended if row.priority is not None]:
        found = with_payloads(found, members, groups(db, members))
    if len(found) == len(ids):
        return found
    rest = among(db, signed_list(ids))
    while rest:
        some, _, count = live(db, rest)
        found += some
        rest = rest[count:]
    return found


# --- recovery ------------------------------------------------------------------------------------


_LARGE_CHANGES = (
    "SELECT id, length(change) FROM cronoq_changes WHERE id {} "
    f"AND length(change) > {LARGE_CHANGE_BYTES} ORDER BY id"
)


def _singles(largest: int) -> str:
    """Selects rows with their payload, or with its length if that is above `largest`."""
    is_large = f"length(payload) > {largest} AND typeof(payload) = 'blob'"
    return (
        "SELECT id, created_at, key, CAST(spec AS BLOB), "
        f"CASE WHEN {is_large} THEN NULL ELSE CAST(payload AS BLOB) END, "
        f"CASE WHEN {is_large} THEN length(payload) ELSE 0 END FROM cronoq_tasks "
        "WHERE id {} AND first_id IS NULL AND priorities IS NULL "
        "AND typeof(created_at) = 'integer' ORDER BY id"
    )


def settings(db: sqlite3.Connection) -> RecoveredChunk:
    """Schedules, paused pools, resized resources, holds, buckets, trees and declarations."""
    return read_settings(
        db.execute("SELECT name, CAST(schedule AS BLOB) FROM cronoq_schedules ORDER BY name"),
        db.execute("SELECT pool FROM cronoq_paused_pools ORDER BY pool"),
        db.execute("SELECT name, CAST(resized AS BLOB) FROM cronoq_resized ORDER BY name"),
        db.execute(
            "SELECT id, pool, tenant, sequence, CAST(at AS INTEGER), CAST(position AS INTEGER) "
            "FROM cronoq_holds"
        ),
        db.execute("SELECT name, CAST(tokens AS INTEGER), CAST(at AS INTEGER) FROM cronoq_buckets"),
        db.execute("SELECT id, CAST(state AS BLOB) FROM cronoq_trees"),
        db.execute("SELECT name, CAST(content AS BLOB) FROM cronoq_declarations ORDER BY name"),
    )


def live(
    db: sqlite3.Connection, numbers: list[int], largest: int = PAYLOAD_BYTES_MAX
) -> tuple[list[StoredTask], list[int], int]:
    """The first of these live tasks, whose signed ids ascend, up to `CHUNK_BYTES`.

    Payloads above `largest` are left out, except for those in groups.

    Returns:
        The tasks in order; ids of those that cannot be read; how many ids that covers.
    """
    with closing(by_ids(db, _LARGE_CHANGES, numbers)) as sizes:
        numbers = next(pieces(numbers, sizes), numbers)
    singles: list[Any] = []
    size = 0
    with closing(by_ids(db, _singles(largest), numbers)) as cursor:
        for row in cursor:
            singles.append(row)
            if row[4] and (size := size + len(row[4])) >= CHUNK_BYTES:
                numbers = numbers[: numbers.index(row[0]) + 1]
                break
    last = last_changes(db, numbers)
    found = [
        read_live(number, at, key, spec, payload, last.get(number), omitted)
        for number, at, key, spec, payload, omitted in singles
    ]
    if len(singles) < len(numbers):
        members = others(numbers, singles)
        found += read_live_members(groups(db, members), members, last)
    return *in_order(found, numbers), len(numbers)


def ends_before(
    db: sqlite3.Connection, place: tuple[int, int]
) -> tuple[list[StoredTask], tuple[int, int] | None]:
    """Ends before a (position, signed id), newest first; and where the rest begins."""
    position, number = place
    before = (
        "WHERE e.position <= ? AND (e.position < ? OR e.id < ?) "
        "ORDER BY e.position DESC, e.id DESC LIMIT ?"
    )
    (largest,) = db.execute(
        f"SELECT max(size) FROM (SELECT length(change) AS size FROM cronoq_ends e {before})",
        (position, position, number, CHUNK),
    ).fetchone()
    count = ends_at_once(largest, CHUNK)
    found = _ended(db, f"{_ENDED} {before}", (position, position, number, count))
    if len(found) < count:
        return found, None
    return found, (found[-1].position, signed(found[-1].task_id))


# --- pages ---------------------------------------------------------------------------------------

_RUNS = re.compile(rb"[\x80-\xff]+|[^i\x80-\xff]+")
"""Runs that need no folding, or that every locale folds alike; Turkish has another small I."""


class _Statement(Statement):
    task_of_end = _TASK_OF_END
    record = _RECORD

    def __init__(self, db: sqlite3.Connection) -> None:
        super().__init__()
        self._db = db

    def bind(self, value: Any) -> str:
        self.values.append(value)
        return f":v{len(self.values)}"

    def named(self) -> dict[str, Any]:
        """The bound values by name."""
        return {f"v{number}": value for number, value in enumerate(self.values, 1)}

    def among(self, column: str, values: Sequence[Any]) -> str:
        if len(values) == 1:
            return f"{column} = {self.bind(values[0])}"
        listed = self.bind(msgspec.json.encode(values).decode())
        return f"{column} IN (SELECT value FROM json_each({listed}))"

    def contains(self, column: str, part: bytes) -> str:
        return f"instr({column}, {self.bind(part)}) > 0"

    def mentions(self, column: str, part: bytes, *, is_blob: bool = False) -> str:
        def has(value: str, wanted: bytes) -> str:
            if is_blob:
                return self.contains(f"CAST({value} AS BLOB)", wanted)
            return f"instr({value}, {self.bind(wanted.decode())}) > 0"

        # Built with ICU, `lower` changes more than ASCII. SQL then looks for one run of the text,
        # and the caller's filter checks the rest.
        run, lowered = max(_RUNS.findall(part), key=len, default=b""), f"lower({column})"
        found = (
            f"CASE WHEN lower('É') = 'É' THEN {has(lowered, part)} "
            f"ELSE {has(lowered if run.isascii() else column, run)} END"
        )
        # In a UTF-16 file `lower` misreads a blob, so the caller's filter decides alone.
        return f"(CAST('a' AS BLOB) <> x'61' OR {found})" if is_blob else found

    def ends(self, keys: Sequence[str], failures_by: str) -> str:
        if keys:
            return _KEYED.format(*map(self.bind, _key_parameters(self._db, keys).values()))
        if failures_by:
            return f"cronoq_ends e INDEXED BY cronoq_failures_by_{failures_by}"
        return "cronoq_ends e"

    def ends_of_task(self) -> str:
        return "CROSS JOIN cronoq_ends e ON e.id BETWEEN coalesce(t.first_id, t.id) AND t.id"


def page(db: sqlite3.Connection, query: FinishedQuery) -> FinishedPage:
    """A page from one window.

    Raises:
        Forgotten: An end that would be in it was pruned.
    """
    if query.ended_after is not None:
        (forgotten,) = db.execute("SELECT max(forgotten) FROM cronoq_leader").fetchone()
        if forgotten and forgotten >= query.ended_after:
            raise Forgotten
    steps = Window(query, lambda: _Statement(db)).steps()
    step = next(steps)
    while isinstance(step, Statement):
        assert isinstance(step, _Statement)
        if step.is_probe:
            step = steps.send(db.execute(step.sql, step.named()).fetchone())
        else:
            step = steps.send(_ended(db, step.sql, step.named()))
    return step
