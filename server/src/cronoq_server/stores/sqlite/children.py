"""The links from parents to children in a SQLite file; see `ChildLinked`."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

import msgspec

from cronoq_server.engine.mutations import ChildLinked, Mutation
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.sqlite.sql import IDS, id_list, insert


def write(db: sqlite3.Connection, mutations: Sequence[Mutation]) -> None:
    """Adds the links among these mutations."""
    rows = [(signed(m.parent), signed(m.child)) for m in mutations if type(m) is ChildLinked]
    insert(db, "INSERT OR IGNORE INTO cronoq_children (parent, child) SELECT *", rows)


def drop(db: sqlite3.Connection, numbers: list[int]) -> None:
    """Deletes the links from the parents with these signed ids."""
    db.execute(f"DELETE FROM cronoq_children WHERE parent IN {IDS}", (id_list(numbers),))


def load(db: sqlite3.Connection, ids: Sequence[int], limit: int) -> dict[int, list[int]]:
    """See `ChildStore.load_children`."""
    rows = db.execute(
        "SELECT j.value, (SELECT json_group_array(CAST(child AS INTEGER)) FROM ("
        "SELECT child FROM cronoq_children WHERE parent = j.value ORDER BY child LIMIT ?)) "
        "FROM json_each(?) j WHERE EXISTS (SELECT 1 FROM cronoq_children WHERE parent = j.value)",
        (limit, id_list(signed_list(ids))),
    )
    return {
        unsigned(parent): sorted(map(unsigned, msgspec.json.decode(text))) for parent, text in rows
    }
