"""Deletes finished tasks from a SQLite file, and erases them from groups that remain."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from functools import partial
from itertools import chain, takewhile
from operator import itemgetter
from typing import Any

import msgspec

from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import KeysReplaced, Mutation, TaskDeleted, TasksPruned
from cronoq_server.stores.codec import signed_list, unsigned
from cronoq_server.stores.deletion_budget import count_within_budget, parts_to_measure
from cronoq_server.stores.groups import ERASED_COLUMNS, Group, in_parts
from cronoq_server.stores.parent_keys import blob_with_ids
from cronoq_server.stores.sqlite import children, live, tombstones
from cronoq_server.stores.sqlite.sql import IDS, IN_SPANS, groups, id_list, span_list, write_rows

# One row of JSON, because SQLite releases the GIL for each row.
_GROUPS = (
    "SELECT json_group_array(json_array(t.id, t.first_id, hex(t.spec), CAST(t.priorities AS TEXT), "
    "hex(t.payloads), hex(t.specs), hex(t.offsets), CAST(t.names AS TEXT), "
    "json((SELECT json_group_array(e.id) FROM cronoq_ends e "
    f"WHERE e.id BETWEEN t.first_id AND t.id)))) FROM {IN_SPANS}"
)

# `length` reads no overflow pages. A group's row counts for its last member.
_SIZES = """SELECT json_group_object(j.value, coalesce((
    SELECT length(spec) + coalesce(length(payload), length(payloads), 0) FROM cronoq_tasks
    WHERE id = j.value
), 0) + coalesce((
    SELECT length(change) + coalesce(length(output), 0) FROM cronoq_ends WHERE id = j.value
), 0) + coalesce((
    SELECT sum(length(entry)) FROM cronoq_journals WHERE id = j.value
), 0)) FROM json_each(?) j"""

_UPDATES_MAX = 250


class Pruning:
    """The deletions and the pruning of one batch.

    Attributes:
        gone: Ids of the deleted tasks.
        is_behind: Whether another step would find work immediately.
        unchecked: The signed ids of rows from earlier terms that were not checked yet. Servers
            before 0.4 left the payloads of pruned members in their groups.
    """

    def __init__(self, db: sqlite3.Connection, unchecked: range) -> None:
        """Works in the open transaction, after the batch's other rows were written."""
        self.gone: list[int] = []
        self.is_behind = False
        self.unchecked = unchecked
        self._db = db

    def run(self, mutations: list[Mutation]) -> None:
        """Carries out the deletions, prunings and replaced keys among these mutations."""
        if deleted := [m.task_id for m in mutations if isinstance(m, TaskDeleted)]:
            select = f"SELECT json_group_array(id) FROM cronoq_ends WHERE id IN {IDS}"
            (text,) = self._db.execute(select, (id_list(signed_list(deleted)),)).fetchone()
            self._delete(msgspec.json.decode(text))
        for step in mutations:
            if isinstance(step, KeysReplaced):
                _replace_keys(self._db, step)
            elif isinstance(step, TasksPruned):
                self._prune(step.before, step.limit, step.keep)
                if self.unchecked and not self.is_behind:
                    self._check_old_groups(step.before, step.limit)
                self.is_behind |= tombstones.prune(self._db, step)

    def _prune(self, before: Instant, limit: int, keep: tuple[int, ...]) -> None:
        # Never reads all ends: those that stay are few, and at the front.
        (text,) = self._db.execute(
            "SELECT json_group_array(json_array(id, CAST(position AS INTEGER), "
            "CAST(at AS INTEGER))) FROM (SELECT id, position, at FROM cronoq_ends "
            f"WHERE id NOT IN {IDS} ORDER BY position, id LIMIT ?)",
            (id_list(signed_list(keep)), limit),
        ).fetchone()
        oldest = sorted(msgspec.json.decode(text), key=itemgetter(1, 0))
        expired = list(takewhile(lambda end: end[2] < before, oldest))
        numbers = [number for number, _, _ in expired]
        costs: dict[int, int] = {}
        for part in parts_to_measure(len(numbers), costs, limit):
            costs |= stored_sizes(self._db, numbers[part])
        count = count_within_budget(numbers, costs, limit)
        if count:
            self._db.execute(
                "UPDATE cronoq_leader SET forgotten = max(forgotten, ?) WHERE one = 1",
                (expired[count - 1][1],),
            )
            self._delete(numbers[:count])
        self.is_behind = count == limit or count < len(expired)

    def _check_old_groups(self, before: Instant, limit: int) -> None:
        """Checks the next rows that are old enough to have had a member pruned."""
        (text,) = self._db.execute(
            "SELECT json_group_array(json_array(id, CAST(created_at AS INTEGER), is_group)) FROM ("
            "SELECT id, created_at, first_id IS NOT NULL AS is_group FROM cronoq_tasks "
            "WHERE id BETWEEN ? AND ? ORDER BY id LIMIT ?)",
            (self.unchecked[0], self.unchecked[-1], limit),
        ).fetchone()
        rows = sorted(msgspec.json.decode(text))
        old = list(takewhile(lambda row: row[1] < before, rows))
        _erase_members(self._db, [number for number, _, is_group in old if is_group])
        if len(old) == len(rows) < limit:
            self.unchecked = range(0)
        elif old:
            self.unchecked = range(old[-1][0] + 1, self.unchecked.stop)
        self.is_behind = len(old) == limit

    def _delete(self, numbers: list[int]) -> None:
        """Deletes ended tasks; a group's row goes with its last member."""
        db, ids = self._db, (id_list(numbers),)
        db.execute(f"DELETE FROM cronoq_ends WHERE id IN {IDS}", ids)
        db.execute(f"DELETE FROM cronoq_journals WHERE id IN {IDS}", ids)
        db.execute(f"DELETE FROM cronoq_new_keys WHERE id IN {IDS}", ids)
        singles = db.execute(
            f"DELETE FROM cronoq_tasks WHERE id IN {IDS} AND first_id IS NULL", ids
        )
        if singles.rowcount < len(numbers):
            _erase_members(db, numbers)
        children.drop(db, numbers)
        tombstones.redact(db, numbers)
        live.trim_starts(db, numbers)
        self.gone += map(unsigned, numbers)


def stored_sizes(db: sqlite3.Connection, numbers: list[int]) -> dict[int, int]:
    """The bytes of each task's spec, payload, end, output and journal, by signed id."""
    (text,) = db.execute(_SIZES, (id_list(numbers),)).fetchone()
    return msgspec.json.decode(text, type=dict[int, int])


def _replace_keys(db: sqlite3.Connection, replaced: KeysReplaced) -> None:
    change = partial(blob_with_ids, ids=dict(replaced.parents))
    numbers = signed_list(replaced.children)
    select = (
        f"SELECT id, CAST(spec AS BLOB) FROM cronoq_tasks WHERE id IN {IDS} AND first_id IS NULL"
    )
    singles = db.execute(select, (id_list(numbers),)).fetchall()
    db.executemany(
        "UPDATE cronoq_tasks SET spec = ? WHERE id = ?",
        [(change(blob), number) for number, blob in singles],
    )
    for part in in_parts(numbers):
        db.executemany(
            "UPDATE cronoq_tasks SET (spec, specs, offsets) = (?, ?, ?) WHERE id = ?",
            [(*group.with_specs(set(part), change), group.id) for group in groups(db, part)],
        )


def _erase_members(db: sqlite3.Connection, numbers: Iterable[int]) -> None:
    """In the groups of these ids, erases the members that neither live nor have ended."""
    for part in in_parts(numbers):
        spent: list[int] = []
        altered: list[tuple[Any, ...]] = []
        keys: list[str] = []
        erased: list[int] = []
        has_unknown_keys = False
        for group, gone in _incomplete_groups(db, part):
            erased += gone
            erasure = group.without(gone)
            if erasure is None:
                has_unknown_keys = True
                spent += [group.id] if len(gone) == len(group.ids()) else []
                continue
            keys += erasure.keys.values()
            if erasure.columns is None:
                spent.append(group.id)
            elif erasure.columns[0] != group.payloads:
                altered.append((group.id, *erasure.columns))
        if spent:
            db.execute(f"DELETE FROM cronoq_tasks WHERE id IN {IDS}", (id_list(spent),))
        _update_groups(db, altered)
        of_members = f"DELETE FROM cronoq_keys WHERE +id IN {IDS}"
        if has_unknown_keys:  # reads the whole table
            db.execute(of_members, (id_list(erased),))
        elif keys:
            listed = msgspec.json.encode(keys).decode()
            db.execute(f"{of_members} AND key IN {IDS}", (id_list(erased), listed))


def _incomplete_groups(db: sqlite3.Connection, numbers: list[int]) -> list[tuple[Group, set[int]]]:
    """The groups of these ids, each with its members that neither live nor have ended."""
    (text,) = db.execute(_GROUPS, (span_list(numbers),)).fetchone()
    found: list[tuple[Group, set[int]]] = []
    for last, first, spec, digits, *blobs, names, ended in msgspec.json.decode(text):
        payloads, specs, offsets = map(bytes.fromhex, blobs)
        group = Group(
            id=last,
            first_id=first,
            created_at=0,
            spec=bytes.fromhex(spec),
            priorities=digits,
            payloads=payloads,
            specs=specs,
            offsets=offsets,
            names=names,
        )
        found.append((group, set(group.ids()).difference(ended)))
    alive = set(live.among(db, [number for _, unended in found for number in unended]))
    return [(group, gone) for group, unended in found if (gone := unended - alive)]


def _update_groups(db: sqlite3.Connection, altered: list[tuple[Any, ...]]) -> None:
    for start in range(0, len(altered), _UPDATES_MAX):
        rows = altered[start : start + _UPDATES_MAX]
        write_rows(
            db,
            f"UPDATE cronoq_tasks SET ({', '.join(ERASED_COLUMNS)}) = "
            "(v.column2, v.column3, v.column4, v.column5) "
            f"FROM (VALUES {','.join(['(?,?,?,?,?)'] * len(rows))}) v WHERE id = v.column1",
            list(chain.from_iterable(rows)),
        )
