"""Deletes finished tasks from a SQLite file, and erases their payloads from groups that remain."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from itertools import chain, takewhile
from operator import itemgetter

import msgspec

from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import Mutation, TaskDeleted, TasksPruned
from cronoq_server.stores.codec import signed_list, unsigned
from cronoq_server.stores.groups import Group, in_parts
from cronoq_server.stores.sqlite.sql import IDS, IN_SPANS, id_list, span_list

_MEMBERS = "FROM cronoq_{} m WHERE m.id BETWEEN t.first_id AND t.id"
_ENDED, _LIVE = _MEMBERS.format("ends"), _MEMBERS.format("live")

# One row of JSON, because SQLite releases the GIL for each row.
_INCOMPLETE_GROUPS = (
    "SELECT json_group_array(json_array(t.id, t.first_id, CAST(t.priorities AS TEXT), "
    f"hex(t.payloads), json((SELECT json_group_array(m.id) {_ENDED})), "
    f"json((SELECT json_group_array(m.id) {_LIVE})))) FROM {IN_SPANS} "
    f"WHERE (SELECT count(*) {_ENDED}) + (SELECT count(*) {_LIVE}) <= t.id - t.first_id"
)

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
        """Carries out the deletions and prunings among these mutations."""
        if deleted := [m.task_id for m in mutations if isinstance(m, TaskDeleted)]:
            select = f"SELECT json_group_array(id) FROM cronoq_ends WHERE id IN {IDS}"
            (text,) = self._db.execute(select, (id_list(signed_list(deleted)),)).fetchone()
            self._delete(msgspec.json.decode(text))
        for step in mutations:
            if isinstance(step, TasksPruned):
                self._prune(step.before, step.limit, step.keep)
                if self.unchecked and not self.is_behind:
                    self._check_old_groups(step.before, step.limit)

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
        if expired:
            self._db.execute(
                "UPDATE cronoq_leader SET forgotten = max(forgotten, ?) WHERE one = 1",
                (expired[-1][1],),
            )
            self._delete([number for number, _, _ in expired])
        self.is_behind = len(expired) == limit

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
        singles = db.execute(
            f"DELETE FROM cronoq_tasks WHERE id IN {IDS} AND first_id IS NULL", ids
        )
        if singles.rowcount < len(numbers):
            db.execute(
                f"DELETE FROM cronoq_tasks WHERE id IN (SELECT t.id FROM {IN_SPANS} "
                f"WHERE NOT EXISTS (SELECT 1 {_ENDED}) AND NOT EXISTS (SELECT 1 {_LIVE}))",
                (span_list(numbers),),
            )
            _erase_members(db, numbers)
        self.gone += map(unsigned, numbers)


def _erase_members(db: sqlite3.Connection, numbers: Iterable[int]) -> None:
    """In the groups of these ids, erases the payloads of members that neither live nor ended."""
    for part in in_parts(numbers):
        (text,) = db.execute(_INCOMPLETE_GROUPS, (span_list(part),)).fetchone()
        altered: list[tuple[int, bytes]] = []
        for last, first, priorities, payloads, ended, live in msgspec.json.decode(text):
            group = Group(last, first, 0, b"", priorities, bytes.fromhex(payloads))
            left = group.payloads_of({*ended, *live})
            if left is not None and left != group.payloads:
                altered.append((last, left))
        for start in range(0, len(altered), _UPDATES_MAX):
            rows = altered[start : start + _UPDATES_MAX]
            db.execute(
                "UPDATE cronoq_tasks SET payloads = v.column2 "
                f"FROM (VALUES {','.join(['(?,?)'] * len(rows))}) v WHERE id = v.column1",
                list(chain.from_iterable(rows)),
            )
