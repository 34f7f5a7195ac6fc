"""How a batch becomes rows of a SQLite file.

A task has a spec row, often its group's, and a row when it ends. While it lives, a narrow row
holds its last change, so that recovery reads what lives and nothing else. Submitted and dispatched
in one batch it is one change fewer, submitted and ended in one batch it never is among the live.

Rows go in many at a time: every statement releases the GIL once, and gets it back from a busy event
loop only after a while. `sqlite3` binds int, str and bytearray directly and searches for an adapter
for anything else, so frequent rows avoid bytes, enums and None.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from operator import itemgetter
from typing import Any, assert_never

import msgspec

from cronoq_server.engine.model import FIRST_TERMINAL, Instant
from cronoq_server.engine.mutations import (
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    Mutation,
    OutputStored,
    PoolPaused,
    ResourceResized,
    ScheduleRemoved,
    ScheduleSaved,
    StatusChanged,
    TaskDeleted,
    TaskInserted,
    TasksPruned,
)
from cronoq_server.stores.base import Batch, Rejected
from cronoq_server.stores.codec import (
    encode_change,
    encode_schedule,
    like_changes,
    signed,
    signed_list,
    task_row,
    unsigned,
)
from cronoq_server.stores.groups import GROUP_COLUMNS, SPEC_COLUMNS, duplicate, new_ids, split
from cronoq_server.stores.journals import begun, journal_rows
from cronoq_server.stores.sqlite.sql import IDS, id_list, task_of

ROWS_MAX = 1024
"""Rows written by one statement."""

_RUN_MIN = 64
"""This many similar ends get their own statement, which binds shared values once."""

# Columns are named: a newer build may add some while this one leads. OR FAIL spares SQLite a
# statement journal; any error rolls the whole transaction back anyway.
_INTO_TASKS = (
    f"INSERT OR FAIL INTO cronoq_tasks ({', '.join(SPEC_COLUMNS)}, payload) "
    "SELECT column1, column2, nullif(column3, 0), column4, column5, nullif(column6, 0), "
    "nullif(column7, 0), column8, nullif(column9, 0)"
)
_INTO_GROUPS = f"INSERT OR FAIL INTO cronoq_tasks ({', '.join(GROUP_COLUMNS)}) SELECT *"
_INTO_LIVE = "INSERT OR REPLACE INTO cronoq_live (id, change) SELECT *"
_INTO_JOURNALS = "INSERT OR REPLACE INTO cronoq_journals (id, number, entry) SELECT *"
_DROP_JOURNALS = f"DELETE FROM cronoq_journals WHERE id IN {IDS}"
_INTO_ENDS = (
    "INSERT OR FAIL INTO cronoq_ends (id, position, at, status, change, content_type, output) "
    "SELECT column1, column2, column3, column4, column5, nullif(column6, ''), nullif(column7, 0)"
)
_INTO_LIKE_ENDS = (
    "INSERT OR FAIL INTO cronoq_ends (id, position, at, status, change, content_type, output) "
    "SELECT column1, ?, ?, ?, ?, ?, column2"
)


def write_batch(db: sqlite3.Connection, batch: Batch, top: int) -> None:
    """Writes a batch, except for deletions, in the open transaction; no stored id is above `top`.

    Raises:
        Rejected: It inserts an existing task, or changes a missing one.
        sqlite3.IntegrityError: One of its rows already exists.
    """
    inserted, changed = batch.inserted, batch.changed
    new = new_ids(inserted)
    if new and min(new) <= top and (known := _stored(db, map(signed, new))):
        raise duplicate(unsigned(min(known)))
    _write_specs(db, inserted)
    outputs = dict(batch.outputs)
    _write_changes(db, new, changed, outputs, batch.position)
    for task_id, output in outputs.items():
        db.execute(
            "UPDATE cronoq_ends SET content_type = ?, output = ? WHERE id = ?",
            (output.content_type or None, output.output, signed(task_id)),
        )
    if batch.journal:
        if first := begun(batch.journal):
            db.execute(_DROP_JOURNALS, (id_list(first),))
        _insert(db, _INTO_JOURNALS, journal_rows(batch.journal))
    for mutation in batch.others:
        _write_other(db, mutation)


def _write_specs(db: sqlite3.Connection, inserted: Sequence[TaskInserted]) -> None:
    singles, grouped = split(inserted)
    rows = []
    for number, at, key, pool, kind, tenant, schedule, spec, payload in map(task_row, singles):
        blob, content = bytearray(spec), bytearray(payload) if payload else 0
        rows.append((number, at, key or 0, pool, kind, tenant or 0, schedule or 0, blob, content))
    _insert(db, _INTO_TASKS, rows)
    _insert(db, _INTO_GROUPS, grouped)


def _write_changes(
    db: sqlite3.Connection,
    new: set[int],
    changed: dict[int, StatusChanged],
    outputs: dict[int, OutputStored],
    position: int,
) -> None:
    """Writes where tasks stand now; takes the outputs that it has written out of `outputs`."""
    living = [i for i, change in changed.items() if change.status < FIRST_TERMINAL]
    ends = [change for change in changed.values() if change.status >= FIRST_TERMINAL]
    if waiting := sorted(new.difference(changed)):
        db.execute(
            "INSERT OR FAIL INTO cronoq_live (id) SELECT value FROM json_each(?)",
            (id_list(signed_list(waiting)),),
        )
    living.sort()
    _reopen(db, signed_list([i for i in living if i not in new]))
    _drop_live(db, signed_list([end.task_id for end in ends if end.task_id not in new]))
    _insert_blobs(db, _INTO_LIVE, living, [encode_change(changed[i]) for i in living])
    _write_ends(db, ends, outputs, position)


def _write_ends(
    db: sqlite3.Connection,
    ends: list[StatusChanged],
    outputs: dict[int, OutputStored],
    position: int,
) -> None:
    rows: list[tuple[int, int, Instant, int, bytearray, str, bytearray | int]] = []
    for end, ids in like_changes(ends):
        at, status, blob = end.at, int(end.status), bytearray(encode_change(end))
        found = [outputs.pop(task_id, None) for task_id in ids]
        if len(ids) >= _RUN_MIN:
            stored = [output for output in found if output is not None]
            types = {output.content_type for output in stored}
            if len(stored) == len(ids) and len(types) == 1:
                shared = (position, at, status, blob, types.pop() or None)
                _insert_blobs(db, _INTO_LIKE_ENDS, ids, [each.output for each in stored], shared)
                continue
        for task_id, output in zip(ids, found, strict=True):
            if output is None:
                rows.append((signed(task_id), position, at, status, blob, "", 0))
            else:
                media, content = output.content_type, bytearray(output.output)
                rows.append((signed(task_id), position, at, status, blob, media, content))
    rows.sort(key=itemgetter(0))
    _insert(db, _INTO_ENDS, rows)


def _reopen(db: sqlite3.Connection, moved: list[int]) -> None:
    """Removes the old end rows of live tasks that were redriven."""
    if not moved:
        return
    missing = len(moved) - _by_ids(db, "SELECT count(*) FROM cronoq_live", moved).fetchone()[0]
    if missing and _drop_ends(db, moved) != missing:
        raise _unknown(db, moved)


def _drop_live(db: sqlite3.Connection, ended: list[int]) -> None:
    """Removes the live rows of ended tasks; one redriven in this batch has an end row instead."""
    if not ended:
        return
    missing = len(ended) - _by_ids(db, "DELETE FROM cronoq_live", ended).rowcount
    if missing and _drop_ends(db, ended) != missing:
        raise _unknown(db, ended)


def _drop_ends(db: sqlite3.Connection, numbers: list[int]) -> int:
    return _by_ids(db, "DELETE FROM cronoq_ends", numbers).rowcount


def _by_ids(db: sqlite3.Connection, statement: str, numbers: list[int]) -> sqlite3.Cursor:
    """Runs a statement on distinct (signed) ids; consecutive ones need no search each."""
    low, high = min(numbers), max(numbers)
    if high - low + 1 == len(numbers):
        return db.execute(f"{statement} WHERE id BETWEEN ? AND ?", (low, high))
    return db.execute(f"{statement} WHERE id IN {IDS}", (id_list(numbers),))


def _stored(db: sqlite3.Connection, numbers: Iterable[int]) -> set[int]:
    """Those of these (signed) ids that have a spec."""
    select = f"SELECT j.value FROM json_each(?) j {task_of('j.value')}"
    return {number for (number,) in db.execute(select, (id_list(numbers),))}


def _unknown(db: sqlite3.Connection, ids: list[int]) -> Rejected:
    known = _stored(db, ids)
    task_id = unsigned(next((i for i in ids if i not in known), ids[0]))
    return Rejected(f"task {task_id} does not exist", "StatusChanged", task_id, "task_id")


def _insert(db: sqlite3.Connection, into: str, rows: Sequence[tuple[Any, ...]]) -> None:
    if rows:
        _insert_values(db, into, list(chain.from_iterable(rows)), len(rows[0]))


def _insert_blobs(
    db: sqlite3.Connection,
    into: str,
    ids: list[int],
    blobs: list[bytes],
    shared: tuple[Any, ...] = (),
) -> None:
    """Inserts rows of an id and a blob."""
    values: list[Any] = [None] * (2 * len(ids))
    values[::2] = signed_list(ids)
    values[1::2] = map(bytearray, blobs)
    _insert_values(db, into, values, 2, shared)


def _insert_values(
    db: sqlite3.Connection, into: str, values: list[Any], width: int, shared: tuple[Any, ...] = ()
) -> None:
    """Inserts rows of `width` values each; `shared` are the parameters of `into` itself.

    Statements come in few sizes, so that they stay prepared. Rows of empty strings pad a statement
    to its size, and are skipped.
    """
    for start in range(0, len(values), ROWS_MAX * width):
        part = values[start : start + ROWS_MAX * width]
        size = _size(len(part) // width)
        part += [""] * (size * width - len(part))
        db.execute(_statement(into, width, size), (*shared, *part))


@lru_cache(maxsize=256)
def _statement(into: str, width: int, size: int) -> str:
    row = f"({','.join('?' * width)})"
    return f"{into} FROM (VALUES {','.join([row] * size)}) WHERE column1 <> ''"


def _size(count: int) -> int:
    """Rounds up to a statement size: four sizes per doubling, so that little padding is needed."""
    step = 1 << max(0, (count - 1).bit_length() - 3)
    return -(-count // step) * step


# What happens seldom.


def _write_other(db: sqlite3.Connection, mutation: Mutation) -> None:
    """Writes a mutation that is not a task change."""
    match mutation:
        case TasksPruned() | TaskDeleted():
            pass  # see `pruning`
        case ScheduleSaved(schedule):
            blob = encode_schedule(schedule)
            db.execute(
                "INSERT OR REPLACE INTO cronoq_schedules (name, schedule) VALUES (?, ?)",
                (schedule.spec.name, blob),
            )
        case ScheduleRemoved(name):
            db.execute("DELETE FROM cronoq_schedules WHERE name = ?", (name,))
        case PoolPaused(pool, True):
            db.execute("INSERT OR IGNORE INTO cronoq_paused_pools (pool) VALUES (?)", (pool,))
        case PoolPaused(pool, _):
            db.execute("DELETE FROM cronoq_paused_pools WHERE pool = ?", (pool,))
        case ResourceResized():
            db.execute(
                "INSERT OR REPLACE INTO cronoq_resized (name, resized) VALUES (?, ?)",
                (mutation.name, msgspec.msgpack.encode(mutation)),
            )
        case HoldSaved(hold):
            db.execute(
                "INSERT OR REPLACE INTO cronoq_holds (id, pool, tenant, sequence, at) "
                "VALUES (?, ?, ?, ?, ?)",
                (signed(hold.task_id), hold.pool, hold.tenant, hold.sequence, hold.at),
            )
        case HoldRemoved(task_id):
            db.execute("DELETE FROM cronoq_holds WHERE id = ?", (signed(task_id),))
        case TaskInserted() | StatusChanged() | OutputStored() | JournalAppended():
            raise AssertionError(f"{mutation!r} is written elsewhere")
        case _:
            assert_never(mutation)
