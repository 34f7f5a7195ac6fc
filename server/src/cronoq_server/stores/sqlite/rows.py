"""How a batch becomes rows of a SQLite file.

A task has a spec row, often its group's, and a row when it ends. `live` keeps it in between.

Rows go in many at a time: every statement releases the GIL once, and gets it back from a busy event
loop only after a while. `sqlite3` binds int, str and bytearray directly and searches for an adapter
for anything else, so frequent rows avoid bytes, enums and None.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Any, assert_never

import msgspec

from cronoq_server.engine.model import FIRST_TERMINAL, Instant
from cronoq_server.engine.mutations import (
    RESIZE_ENDED,
    BucketsSaved,
    ChildLinked,
    DeclarationsChanged,
    Hold,
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    KeysReplaced,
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
    Tombstone,
    TreesChanged,
)
from cronoq_server.stores.base import Batch, Rejected
from cronoq_server.stores.blocks import Blocks
from cronoq_server.stores.codec import (
    encode_change,
    encode_schedule,
    like_changes,
    signed,
    signed_list,
    task_row,
    unsigned,
)
from cronoq_server.stores.declaration_rows import encode_declarations
from cronoq_server.stores.groups import GROUP_COLUMNS, SPEC_COLUMNS, NewRows, duplicate, new_ids
from cronoq_server.stores.journals import begun, journal_rows
from cronoq_server.stores.sqlite import children, live, tombstones
from cronoq_server.stores.sqlite.new_keys import write_keys
from cronoq_server.stores.sqlite.sql import IDS, by_ids, id_list, insert, insert_values, task_of
from cronoq_server.stores.tree_rows import encode_tree_rows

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


def write_batch(
    db: sqlite3.Connection, batch: Batch, top: int, blocks: Blocks
) -> tuple[dict[int, int], int]:
    """Writes a batch, except for deletions, in the open transaction; no stored id is above `top`.

    Returns:
        The blocks of live tasks that changed, and how many keys were left for a merge.

    Raises:
        Rejected: It inserts an existing task, or changes a missing one.
        sqlite3.IntegrityError: One of its rows already exists.
    """
    inserted, changed = batch.inserted, batch.changed
    new = new_ids(inserted)
    if new and min(new) <= top and (known := _stored(db, map(signed, new))):
        raise duplicate(unsigned(min(known)))
    deferred = _write_specs(db, inserted, top) if inserted else 0
    outputs = dict(batch.outputs)
    if returned := blocks.not_alive(sorted(changed.keys() - new)):
        _take_back(db, signed_list(returned))
    ends = [change for change in changed.values() if change.status >= FIRST_TERMINAL]
    if len(ends) < len(changed):
        living = [change for change in changed.values() if change.status < FIRST_TERMINAL]
        live.write_changes(db, living, batch.position)
    altered = live.write_blocks(db, blocks, [*new, *returned], [end.task_id for end in ends])
    if ends:
        _write_ends(db, ends, outputs, batch.position)
    for task_id, output in outputs.items():
        db.execute(
            "UPDATE cronoq_ends SET content_type = ?, output = ? WHERE id = ?",
            (output.content_type or None, output.output, signed(task_id)),
        )
    if batch.journal:
        if first := begun(batch.journal):
            db.execute(_DROP_JOURNALS, (id_list(first),))
        insert(db, _INTO_JOURNALS, journal_rows(batch.journal))
    if batch.others:
        tombstones.write(db, batch)
        children.write(db, batch.others)
    for mutation in batch.others:
        _write_other(db, mutation)
    return altered, deferred


def _write_specs(db: sqlite3.Connection, inserted: Sequence[TaskInserted], top: int) -> int:
    new = NewRows(inserted)
    rows = []
    for number, at, key, pool, kind, tenant, schedule, spec, payload in map(task_row, new.singles):
        blob, content = bytearray(spec), bytearray(payload) if payload else 0
        rows.append((number, at, key or 0, pool, kind, tenant or 0, schedule or 0, blob, content))
    insert(db, _INTO_TASKS, rows)
    insert(db, _INTO_GROUPS, new.groups)
    return write_keys(db, new.keys, top) if new.keys else 0


def _write_ends(
    db: sqlite3.Connection,
    ends: list[StatusChanged],
    outputs: dict[int, OutputStored],
    position: int,
) -> None:
    rows: list[tuple[int, int, Instant, int, bytearray, str, bytearray | int]] = []
    for end, ids in like_changes(ends):
        at, status, blob = end.at, int(end.status), bytearray(encode_change(end))
        ids.sort()  # neighbours share a page, and an index is cheapest to append to
        found = [outputs.pop(task_id, None) for task_id in ids]
        if len(ids) >= _RUN_MIN:
            stored = [output for output in found if output is not None]
            types = {output.content_type for output in stored}
            if len(stored) == len(ids) and len(types) == 1:
                shared = (position, at, status, blob, types.pop() or None)
                values: list[Any] = [None] * (2 * len(ids))
                values[::2] = signed_list(ids)
                values[1::2] = [bytearray(each.output) for each in stored]
                insert_values(db, _INTO_LIKE_ENDS, values, 2, shared)
                continue
        for task_id, output in zip(ids, found, strict=True):
            if output is None:
                rows.append((signed(task_id), position, at, status, blob, "", 0))
            else:
                media, content = output.content_type, bytearray(output.output)
                rows.append((signed(task_id), position, at, status, blob, media, content))
    rows.sort(key=itemgetter(0))
    insert(db, _INTO_ENDS, rows)


def _take_back(db: sqlite3.Connection, returned: list[int]) -> None:
    """Removes the ends of tasks that live again, or have ended again since."""
    if by_ids(db, "DELETE FROM cronoq_ends WHERE id {}", returned).rowcount != len(returned):
        raise _unknown(db, returned)


def _stored(db: sqlite3.Connection, numbers: Iterable[int]) -> set[int]:
    """Those of these (signed) ids that have a spec."""
    select = f"SELECT j.value FROM json_each(?) j {task_of('j.value')}"
    return {number for (number,) in db.execute(select, (id_list(numbers),))}


def _unknown(db: sqlite3.Connection, ids: list[int]) -> Rejected:
    known = _stored(db, ids)
    task_id = unsigned(next((i for i in ids if i not in known), ids[0]))
    return Rejected(f"task {task_id} does not exist", "StatusChanged", task_id, "task_id")


# What happens seldom.


def _write_other(db: sqlite3.Connection, mutation: Mutation) -> None:
    """Writes a mutation that is not a task change."""
    match mutation:
        case TasksPruned() | TaskDeleted() | KeysReplaced():
            pass  # see `pruning`
        case Tombstone() | ChildLinked():
            pass  # written many at a time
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
        case ResourceResized() if mutation.configured == RESIZE_ENDED:
            db.execute("DELETE FROM cronoq_resized WHERE name = ?", (mutation.name,))
        case ResourceResized():
            db.execute(
                "INSERT OR REPLACE INTO cronoq_resized (name, resized) VALUES (?, ?)",
                (mutation.name, msgspec.msgpack.encode(mutation)),
            )
        case BucketsSaved(levels, full):
            db.executemany(
                "INSERT OR REPLACE INTO cronoq_buckets (name, tokens, at) VALUES (?, ?, ?)",
                [(level.name, level.tokens, level.at) for level in levels],
            )
            db.executemany("DELETE FROM cronoq_buckets WHERE name = ?", [(name,) for name in full])
        case TreesChanged(saved, removed):
            into = "INSERT OR REPLACE INTO cronoq_trees (id, state) VALUES (?, ?)"
            db.executemany(into, encode_tree_rows(saved))
            db.executemany("DELETE FROM cronoq_trees WHERE id = ?", [(signed(i),) for i in removed])
        case DeclarationsChanged(declared, keys):
            into = "INSERT OR REPLACE INTO cronoq_declarations (name, content) VALUES (?, ?)"
            db.executemany(into, encode_declarations(declared))
            db.executemany("DELETE FROM cronoq_declarations WHERE name = ?", zip(keys))
        case HoldSaved(Hold(task_id, pool, tenant, sequence, at, position)):
            db.execute(
                "INSERT OR REPLACE INTO cronoq_holds (id, pool, tenant, sequence, at, position) "
                "VALUES (?, ?, ?, ?, ?, ?)",
                (signed(task_id), pool, tenant, sequence, at, signed(position)),
            )
        case HoldRemoved(task_id):
            db.execute("DELETE FROM cronoq_holds WHERE id = ?", (signed(task_id),))
        case TaskInserted() | StatusChanged() | OutputStored() | JournalAppended():
            raise AssertionError(f"{mutation!r} is written elsewhere")
        case _:
            assert_never(mutation)
