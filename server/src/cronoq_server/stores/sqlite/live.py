"""The state of live tasks in a SQLite file: their bitmaps, and their last changes."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

import msgspec

from cronoq_server.engine.mutations import StatusChanged
from cronoq_server.stores.blocks import BLOCK, Blocks, block_bytes, bounds, is_whole, rebuilt
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.groups import BLOCK_MASK, Group, spans
from cronoq_server.stores.sqlite.sql import GROUP, IDS, by_ids, id_list, insert
from cronoq_server.stores.starts import change_rows, latest, starts_of

_INTO_BLOCKS = "INSERT OR REPLACE INTO cronoq_blocks (block, alive) SELECT *"
_INTO_CHANGES = "INSERT OR REPLACE INTO cronoq_changes (id, position, change) SELECT *"
_INTO_STARTS = "INSERT OR FAIL INTO cronoq_starts (block, position, changes) SELECT *"
_DROP_STARTS = "DELETE FROM cronoq_starts WHERE block {}"
_BLOCKS = "SELECT block, CAST(alive AS BLOB) FROM cronoq_blocks"
_PART = (1 << BLOCK_MASK + 1) - 1
"""As many bits as a row of starts has ids."""


def take_over(db: sqlite3.Connection) -> Blocks:
    """Reads the bitmaps for a leader, after moving the rows of the older format's `cronoq_live`."""
    stored = db.execute(_BLOCKS).fetchall()
    insert(db, _INTO_BLOCKS, [(n, _rebuilt(db, n)) for n, bits in stored if not is_whole(bits)])
    blocks = Blocks(db.execute(_BLOCKS))
    (text,) = db.execute("SELECT json_group_array(id) FROM cronoq_live").fetchone()
    if older := msgspec.json.decode(text):
        blocks.apply(write_blocks(db, blocks, map(unsigned, older), []))
        db.execute(
            "INSERT INTO cronoq_changes (id, position, change) "
            "SELECT id, 0, change FROM cronoq_live WHERE change IS NOT NULL"
        )
        db.execute("DELETE FROM cronoq_live")
    return blocks


def _rebuilt(db: sqlite3.Connection, block: int) -> bytes:
    within = "WHERE id BETWEEN ? AND ?"
    rows = db.execute(f"SELECT {GROUP} FROM cronoq_tasks t {within}", bounds(block))
    ended = db.execute(f"SELECT id FROM cronoq_ends {within}", bounds(block))
    return rebuilt(block, [Group(*row) for row in rows], [number for (number,) in ended])


def among(db: sqlite3.Connection, numbers: list[int]) -> list[int]:
    """Those of these (signed) ids that are live, in order."""
    ids = sorted(set(map(unsigned, numbers)))
    rows = db.execute(f"{_BLOCKS} WHERE block IN {IDS}", (id_list({i // BLOCK for i in ids}),))
    return sorted(signed_list(set(ids).difference(Blocks(rows).not_alive(ids))))


def write_changes(db: sqlite3.Connection, changes: list[StatusChanged], position: int) -> None:
    """Writes the changes of tasks that live on."""
    singles, starts = change_rows(changes, position)
    insert(db, _INTO_CHANGES, [(number, position, bytearray(blob)) for number, _, blob in singles])
    insert(db, _INTO_STARTS, starts)


def write_blocks(
    db: sqlite3.Connection, blocks: Blocks, born: Iterable[int], died: list[int]
) -> dict[int, int]:
    """Adds and removes live (unsigned) ids; returns the blocks that changed."""
    altered = blocks.altered(born, died)
    insert(db, _INTO_BLOCKS, [(n, block_bytes(bits)) for n, bits in altered.items() if bits])
    if empty := [block for block, bits in altered.items() if not bits]:
        by_ids(db, "DELETE FROM cronoq_blocks WHERE block {}", empty)
    if not died:
        return altered
    by_ids(db, "DELETE FROM cronoq_changes WHERE id {}", signed_list(died))
    if spent := [
        signed(block * BLOCK + shift + BLOCK_MASK)
        for block, bits in altered.items()
        for shift in range(0, BLOCK, BLOCK_MASK + 1)
        if blocks.bits(block) >> shift & _PART and not bits >> shift & _PART
    ]:
        by_ids(db, _DROP_STARTS, spent)
    return altered


def last_changes(db: sqlite3.Connection, numbers: list[int]) -> dict[int, bytes]:
    """The last change of those of these live (signed) ids that have one."""
    changes = by_ids(
        db,
        "SELECT id, CAST(position AS INTEGER), CAST(change AS BLOB) FROM cronoq_changes "
        "WHERE id {}",
        numbers,
    )
    starts = db.execute(
        "SELECT block, CAST(position AS INTEGER), CAST(changes AS BLOB) FROM cronoq_starts "
        f"WHERE block IN {IDS}",
        (_start_blocks(numbers),),
    ).fetchall()
    return {number: blob for number, (_, blob) in latest(numbers, changes, starts).items()}


def trim_starts(db: sqlite3.Connection, removed: list[int]) -> None:
    """Keeps only the starts of live tasks beside these (signed) ids, so that none pins others."""
    (text,) = db.execute(
        "SELECT json_group_array(json_array(block, position, hex(changes))) FROM cronoq_starts "
        f"WHERE block IN {IDS}",
        (_start_blocks(removed),),
    ).fetchone()
    if rows := msgspec.json.decode(text):
        blocks = {block for block, _, _ in rows}
        alive = set(among(db, [block - n for block in blocks for n in range(BLOCK_MASK + 1)]))
        by_ids(db, _DROP_STARTS, list(blocks))
        left = [(n, at, starts_of(n, bytes.fromhex(blob), alive)) for n, at, blob in rows]
        insert(db, _INTO_STARTS, [row for row in left if row[2] is not None])


def _start_blocks(numbers: list[int]) -> str:
    return id_list(low | BLOCK_MASK for low, _ in spans(numbers))
