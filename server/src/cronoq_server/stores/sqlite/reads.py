"""The read queries of the SQLite store.

Every function works within one transaction of a reading connection. Where many rows are read in
order, callers come back for more, so that no reader holds up the journal for long.

Ended tasks are read as one row that holds them all as JSON: for each row SQLite releases the GIL,
and a thread gets it back from a busy event loop only after five milliseconds. Live tasks are read
row by row, during recovery, when the loop is idle.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.mutations import (
    JournalEntry,
    Output,
    RecoveredChunk,
    StoredTask,
)
from cronoq_server.stores.base import FinishedPage, FinishedQuery, Forgotten
from cronoq_server.stores.codec import (
    SLIM,
    WHOLE,
    EndedColumns,
    read_ended,
    read_live,
    signed,
    signed_list,
    unsigned,
)
from cronoq_server.stores.groups import read_live_members, with_payloads
from cronoq_server.stores.journals import ROWS_AT_ONCE, read_journal
from cronoq_server.stores.pages import FAILURE, Statement, Window
from cronoq_server.stores.recovery import read_settings
from cronoq_server.stores.sqlite.sql import IDS, SALVAGED, groups, id_list, task_of

CHUNK = 1000
"""Tasks per read."""

CHUNK_BYTES = 16 * 1024 * 1024
"""Bytes of payloads after which a chunk of tasks is full."""

_TASK_OF_END = task_of("e.id")
_ENDED = f"SELECT {SLIM} FROM cronoq_ends e {_TASK_OF_END}"
_BY_ID = f"cronoq_ends e {_TASK_OF_END.replace('CROSS', 'LEFT')} WHERE e.id IN {IDS}"
"""An end whose spec row is missing is found too: its children must learn how it ended."""
_AS_JSON = (
    "SELECT json_group_array(json_array(id, created_at, CAST(key AS TEXT), CAST(pool AS TEXT), "
    "CAST(kind AS TEXT), CAST(tenant AS TEXT), hex(spec), position, at, status, hex(change), "
    "CAST(priority AS TEXT)))"
)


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
    change: str
    priority: str | None


_slim = msgspec.json.Decoder(list[_Slim]).decode


def _ended(db: sqlite3.Connection, select: str, values: Sequence[Any]) -> list[StoredTask]:
    """Ended tasks without payloads, in the order of the select if that has a limit."""
    (text,) = db.execute(f"{_AS_JSON} FROM ({select})", values).fetchone()
    try:
        columns = [
            EndedColumns(
                *(row.id, row.created_at, row.key, row.pool, row.kind, row.tenant),
                *(bytes.fromhex(row.spec), None, row.position, row.at, row.status),
                bytes.fromhex(row.change),
                row.priority,
            )
            for row in _slim(text)
        ]
    except msgspec.DecodeError:  # a numeric column holds a string
        columns = [_typed(EndedColumns(*row)) for row in db.execute(select, values)]
    return [read_ended(each) for each in columns]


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
    rows = db.execute(
        f"SELECT id, CAST(output AS BLOB), content_type FROM cronoq_ends WHERE id IN {IDS} "
        f"AND output IS NOT NULL AND NOT ({FAILURE} AND content_type IS ?)",
        (id_list(signed_list(ids)), SALVAGED),
    )
    return {unsigned(number): Output(content, kind or "") for number, content, kind in rows}


def journal(db: sqlite3.Connection, task_id: int) -> list[JournalEntry]:
    """The rows of a task's journal."""
    parts = db.execute(
        "SELECT json_group_array(json_array(CAST(number AS INTEGER), hex(entry))) "
        "FROM cronoq_journals WHERE id = ?1 GROUP BY CAST(number AS INTEGER) / ?2",
        (signed(task_id), ROWS_AT_ONCE),
    )
    rows = [
        (n, bytes.fromhex(entry)) for (text,) in parts for n, entry in msgspec.json.decode(text)
    ]
    return read_journal(task_id, sorted(rows))


def named(db: sqlite3.Connection, query: FinishedQuery) -> FinishedPage:
    """Finished tasks by id and by key, each once."""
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


def by_keys(db: sqlite3.Connection, keys: Sequence[str]) -> list[StoredTask]:
    """Finished tasks with these keys, the last ended ones last."""
    select = (
        f"SELECT {SLIM} FROM cronoq_tasks t CROSS JOIN cronoq_ends e ON e.id = t.id "
        f"WHERE t.key IN {IDS}"
    )
    found = _ended(db, select, (msgspec.json.encode(keys).decode(),))
    return sorted(found, key=lambda task: (task.position, signed(task.task_id)))


def tasks(db: sqlite3.Connection, ids: Sequence[int]) -> list[StoredTask]:
    """Tasks with their payloads, whether they are live or have ended."""
    numbers = id_list(signed_list(ids))
    select = f"SELECT {WHOLE} FROM {_BY_ID}"
    ended = [_typed(EndedColumns(*row)) for row in db.execute(select, (numbers,))]
    found = [read_ended(each) for each in ended]
    if members := [row.id for row in ended if row.priority is not None]:
        found = with_payloads(found, members, groups(db, members))
    if len(found) == len(ids):
        return found
    rows = db.execute(f"{LIVE} WHERE l.id IN {IDS}", (numbers,)).fetchall()
    return found + _live_tasks(db, rows)[0]


# --- recovery ------------------------------------------------------------------------------------

LIVE = (
    "SELECT l.id, t.created_at, t.key, CAST(t.spec AS BLOB), CAST(t.payload AS BLOB), "
    "CAST(l.change AS BLOB) FROM cronoq_live l LEFT JOIN cronoq_tasks t ON t.id = l.id "
    "AND t.first_id IS NULL AND t.priorities IS NULL AND typeof(t.created_at) = 'integer'"
)
"""Reads only live tasks; members of groups come without a spec."""


def _live_tasks(db: sqlite3.Connection, rows: list[Any]) -> tuple[list[StoredTask], list[int]]:
    """Tasks from rows of `LIVE`, and the ids of those that cannot be read."""
    changes = {row[0]: row[5] for row in rows if row[3] is None}
    members = read_live_members(groups(db, changes), changes) if changes else {}
    found: list[StoredTask] = []
    broken: list[int] = []
    for row in rows:
        task = members.get(row[0]) if row[3] is None else read_live(*row)
        if task is None:
            broken.append(unsigned(row[0]))
        else:
            found.append(task)
    return found, broken


def settings(db: sqlite3.Connection) -> RecoveredChunk:
    """Schedules, paused pools, resized resources and holds."""
    return read_settings(
        db.execute("SELECT name, CAST(schedule AS BLOB) FROM cronoq_schedules ORDER BY name"),
        db.execute("SELECT pool FROM cronoq_paused_pools ORDER BY pool"),
        db.execute("SELECT name, CAST(resized AS BLOB) FROM cronoq_resized ORDER BY name"),
        db.execute("SELECT id, pool, tenant, sequence, CAST(at AS INTEGER) FROM cronoq_holds"),
    )


def live(
    db: sqlite3.Connection, low: int, high: int
) -> tuple[list[StoredTask], list[int], int | None]:
    """Live tasks with (signed) ids in a span, in order.

    Returns:
        The tasks; ids of those that cannot be read; where the rest begins, None = nothing is left.
    """
    rows: list[Any] = []
    size = 0
    select = f"{LIVE} WHERE l.id BETWEEN ? AND ? ORDER BY l.id LIMIT {CHUNK}"
    with closing(db.execute(select, (low, high))) as cursor:
        for row in cursor:
            rows.append(row)
            if row[4] and (size := size + len(row[4])) >= CHUNK_BYTES:
                break
    goes_on = (len(rows) == CHUNK or size >= CHUNK_BYTES) and rows[-1][0] < high
    return *_live_tasks(db, rows), rows[-1][0] + 1 if goes_on else None


def ends_before(
    db: sqlite3.Connection, place: tuple[int, int]
) -> tuple[list[StoredTask], tuple[int, int] | None]:
    """Ends before a (position, signed id), newest first; and where the rest begins."""
    position, number = place
    select = (
        f"{_ENDED} WHERE e.position <= ? AND (e.position < ? OR e.id < ?) "
        "ORDER BY e.position DESC, e.id DESC LIMIT ?"
    )
    found = _ended(db, select, (position, position, number, CHUNK))
    if len(found) < CHUNK:
        return found, None
    return found, (found[-1].position, signed(found[-1].task_id))


# --- pages ---------------------------------------------------------------------------------------


class _Statement(Statement):
    task_of_end = _TASK_OF_END

    def bind(self, value: Any) -> str:
        self.values.append(value)
        return f"?{len(self.values)}"

    def among(self, column: str, values: Sequence[Any]) -> str:
        if len(values) == 1:
            return f"{column} = {self.bind(values[0])}"
        listed = self.bind(msgspec.json.encode(values).decode())
        return f"{column} IN (SELECT value FROM json_each({listed}))"

    def contains(self, column: str, part: bytes) -> str:
        return f"instr({column}, {self.bind(part)}) > 0"

    def mentions(self, column: str, part: bytes, *, is_blob: bool = False) -> str:
        if is_blob:
            # In a UTF-16 file `lower` misreads the bytes, so the caller's filter decides alone.
            found = self.contains(f"CAST(lower({column}) AS BLOB)", part)
            return f"(CAST('a' AS BLOB) <> x'61' OR {found})"
        return f"instr(lower({column}), {self.bind(part.decode())}) > 0"

    def ends(self, keys: Sequence[str], failures_by: str) -> str:
        if keys:
            return (
                "cronoq_tasks k INDEXED BY cronoq_tasks_by_key CROSS JOIN cronoq_ends e "
                f"ON e.id = k.id AND {self.among('k.key', keys)}"
            )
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
    steps = Window(query, _Statement).steps()
    step = next(steps)
    while isinstance(step, Statement):
        if step.is_probe:
            step = steps.send(db.execute(step.sql, step.values).fetchone())
        else:
            step = steps.send(_ended(db, step.sql, step.values))
    return step
