"""Defers the indexing of keys, so that many share each page of the index that is written.

A random key that goes straight into `cronoq_keys` changes a page of its own, once that index is
much larger than a batch: 4 KB in the log, and a random write at the next checkpoint. So the keys of
large batches are appended to `cronoq_new_keys`, by id. When `MERGE_KEYS` have gathered, they are
copied to the index in key order and then deleted, a part with each batch. With two million keys
stored, about six then share a page.

Rules a change must keep:

1. A row leaves `cronoq_new_keys` with its task, or when it is in `cronoq_keys`.
2. Rows are appended in ascending order of their ids, so a reader asks only for those after the last
   that it saw.
3. What is in memory only locates rows; keys and ids always come from the file. So a deleted task is
   neither found nor indexed, and a failed commit leaves nothing to repair.
"""

from __future__ import annotations

import sqlite3
from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from cronoq_server.stores.sqlite.sql import IDS, InsertingConnection, id_list

BATCH_MIN = 64
"""Fewer keys go straight into the index, so that a store under light load needs no memory here."""

MERGE_KEYS = 200_000
"""More would save more writes. They would also take more memory, and a longer sort."""

_COPIED_PER_KEY, _DELETED_PER_KEY = 3, 8
"""The pace of a merge per appended key, at which the table grows by less than half meanwhile."""

_PART_KEYS = 40_000
_READ_KEYS = 5000

_OF_GROUPS = (
    "INSERT OR FAIL INTO {} (key, id) SELECT j.value, t.first_id + j.key "
    f"FROM cronoq_tasks t CROSS JOIN json_each(t.names, '$.key') j WHERE t.id IN {IDS} "
    "AND j.value <> ''"
)
_AFTER = (
    "SELECT (SELECT min(id) FROM cronoq_new_keys), json_group_array(id), "
    "CAST(json_group_array(CAST(key AS TEXT)) AS BLOB) "
    "FROM (SELECT id, key FROM cronoq_new_keys WHERE id > ? ORDER BY id LIMIT ?)"
)


def write_keys(db: sqlite3.Connection, groups: Sequence[tuple[int, list[str]]], top: int) -> int:
    """Writes the keys of new groups; returns how many of them wait for a merge.

    Args:
        db: With the groups' rows in its open transaction.
        groups: The first (signed) id of each, and its members' keys.
        top: The highest (unsigned) id of earlier batches.
    """
    count = sum(len(keys) - keys.count("") for _, keys in groups)
    is_deferred = count >= BATCH_MIN and all(first > top for first, _ in groups)
    rows = id_list(first + len(keys) - 1 for first, keys in groups)
    db.execute(_OF_GROUPS.format("cronoq_new_keys" if is_deferred else "cronoq_keys"), (rows,))
    return count if is_deferred else 0


class Merge(NamedTuple):
    """A leader's progress in merging. `cronoq_key_merge` lets the next leader continue.

    Attributes:
        waiting: Rows that were appended since the last merge began.
        last_id: The last row that the current merge covers; 0 between merges.
        order: The ids that it has to copy, in the order of their keys.
        copied: How many of them it has copied.
    """

    waiting: int = 0
    last_id: int = 0
    order: Sequence[int] = ()
    copied: int = 0


def advance(db: sqlite3.Connection, merge: Merge | None, appended: int) -> Merge:
    """Does a batch's share of merging. The result holds only if the transaction commits.

    Args:
        db: In the batch's transaction.
        merge: The result for the last batch that appended keys; None for the first of a term.
        appended: The keys that this batch has appended.
    """
    merge = _resume(db) if merge is None else merge._replace(waiting=merge.waiting + appended)
    if not merge.last_id:
        if merge.waiting < MERGE_KEYS:
            return merge
        (last_id,) = db.execute("SELECT max(id) FROM cronoq_new_keys").fetchone()
        merge = Merge(0, last_id, _in_key_order(db, last_id))
    if merge.copied < len(merge.order):
        return _copy(db, merge, _COPIED_PER_KEY * appended)
    limit = _DELETED_PER_KEY * appended
    deleted = db.execute(
        "DELETE FROM cronoq_new_keys WHERE id IN "
        "(SELECT id FROM cronoq_new_keys WHERE id <= ? ORDER BY id LIMIT ?)",
        (merge.last_id, limit),
    )
    if deleted.rowcount == limit:
        return merge
    db.execute("DELETE FROM cronoq_key_merge")
    return Merge(merge.waiting)


def _copy(db: sqlite3.Connection, merge: Merge, count: int) -> Merge:
    ids = merge.order[merge.copied : merge.copied + count]
    db.execute(
        "INSERT OR IGNORE INTO cronoq_keys (key, id) "
        "SELECT n.key, n.id FROM json_each(?) j CROSS JOIN cronoq_new_keys n ON n.id = j.value",
        (id_list(ids),),
    )
    copied = merge.copied + len(ids)
    db.execute(
        "INSERT OR REPLACE INTO cronoq_key_merge (one, last_id, next_id) VALUES (1, ?, ?)",
        (merge.last_id, merge.order[copied] if copied < len(merge.order) else None),
    )
    return merge._replace(copied=copied)


def _resume(db: sqlite3.Connection) -> Merge:
    stored = db.execute("SELECT last_id, next_id FROM cronoq_key_merge").fetchone()
    last_id, next_id = stored or (0, None)
    later = "SELECT count(*) FROM cronoq_new_keys WHERE id > ?"
    (waiting,) = db.execute(later, (last_id,)).fetchone()
    if next_id is None:
        return Merge(waiting, last_id)
    order = _in_key_order(db, last_id)
    # If that task has been deleted, copying starts over, which does no harm.
    return Merge(waiting, last_id, order, order.index(next_id) if next_id in order else 0)


def _in_key_order(db: sqlite3.Connection, last_id: int) -> Sequence[int]:
    # With a LIMIT, SQLite would sort in a temporary index on disk, and write a page for each key.
    (text,) = db.execute(
        "SELECT json_group_array(id) FROM "
        "(SELECT id FROM cronoq_new_keys WHERE id <= ? ORDER BY key, id)",
        (last_id,),
    ).fetchone()
    return array("q", msgspec.json.decode(text))


class _Part:
    """The ids of consecutive rows by the hashes of their keys; a key may have several."""

    def __init__(self) -> None:
        self.last_id = self.rows = 0
        self.first: dict[int, int] = {}
        self.others: dict[int, list[int]] = {}

    def add(self, ids: list[int], keys: list[str]) -> None:
        self.last_id, self.rows = max(ids), self.rows + len(ids)
        found = dict(zip(map(hash, keys), ids, strict=True))
        if len(found) == len(ids) and self.first.keys().isdisjoint(found):
            self.first |= found
            return
        for hashed, number in zip(map(hash, keys), ids, strict=True):
            if self.first.setdefault(hashed, number) != number:
                self.others.setdefault(hashed, []).append(number)


class NewKeys:
    """One connection's index of `cronoq_new_keys`, in parts that are dropped with their rows."""

    def __init__(self) -> None:
        self._parts: list[_Part] = []
        self._last_id = 0
        self._encoding = ""

    def __len__(self) -> int:
        """The rows that it holds."""
        return sum(part.rows for part in self._parts)

    def candidates(self, db: sqlite3.Connection, keys: Iterable[str]) -> str:
        """The parameter for `IDS` that lists at least the rows with these keys."""
        self._catch_up(db)
        hashes = set(map(hash, keys)) if self._parts else set()
        return id_list(
            number
            for part in self._parts
            for hashed in part.first.keys() & hashes
            for number in (part.first[hashed], *part.others.get(hashed, ()))
        )

    def _catch_up(self, db: sqlite3.Connection) -> None:
        # A cast to BLOB yields the file's encoding, which its creator chose.
        self._encoding = self._encoding or db.execute("PRAGMA encoding").fetchone()[0]
        while True:
            lowest, id_text, key_bytes = db.execute(_AFTER, (self._last_id, _READ_KEYS)).fetchone()
            # A damaged key must not hide the others. By rule 3, its stand-in matches nothing.
            key_text = key_bytes.decode(self._encoding, errors="replace")
            ids, keys = map(msgspec.json.decode, (id_text, key_text))
            self._parts = [part for part in self._parts if lowest and part.last_id >= lowest]
            if ids:
                if not self._parts or self._parts[-1].rows >= _PART_KEYS:
                    self._parts.append(_Part())
                self._parts[-1].add(ids, keys)
                self._last_id = self._parts[-1].last_id
            if len(ids) < _READ_KEYS:
                return


class Connection(InsertingConnection):
    """A connection that keeps its index of new keys from one lookup to the next."""

    new_keys: NewKeys


def candidates(db: sqlite3.Connection, keys: Iterable[str]) -> str:
    """See `NewKeys.candidates`. Any other connection reads the whole table each time."""
    return (db.new_keys if isinstance(db, Connection) else NewKeys()).candidates(db, keys)
