"""Deletes the rows of tasks from a segment, or moves them to the stragglers. Ids are signed."""

from __future__ import annotations

from cronoq_server.stores.codec import unsigned
from cronoq_server.stores.groups import GROUP_COLUMNS, SPEC_COLUMNS, Group, in_parts, pack
from cronoq_server.stores.postgres.changes import last_changes
from cronoq_server.stores.postgres.ledger import BLOCK, STRAGGLERS, Blocks
from cronoq_server.stores.postgres.reads import groups
from cronoq_server.stores.postgres.session import Connection, id_array

_LISTED = "id = ANY($1::text::bigint[])"
_END_COLUMNS = "id, position, at, status, change, content_type, output"


async def delete_ends(db: Connection, segment: int, numbers: list[int]) -> list[int]:
    """Deletes the ends of these tasks; returns those that had one."""
    rows = await db.fetch(
        f"DELETE FROM cronoq_ends_{segment} WHERE {_LISTED} RETURNING id", id_array(numbers)
    )
    return [number for (number,) in rows]


async def delete_rows(db: Connection, segment: int, numbers: list[int]) -> None:
    """Deletes specs, payloads and changes of tasks whose ends were deleted."""
    if not numbers:
        return
    listed = id_array(numbers)
    await db.execute(f"DELETE FROM cronoq_changes_{segment} WHERE {_LISTED}", listed)
    singles = await db.fetch(
        f"DELETE FROM cronoq_tasks_{segment} WHERE {_LISTED} AND coalesce(first_id, id) = id "
        "RETURNING id",
        listed,
    )
    for members in in_parts(set(numbers).difference(number for (number,) in singles)):
        await _erase_members(db, segment, set(members))


async def _erase_members(db: Connection, segment: int, members: set[int]) -> None:
    """Erases payloads from groups, whose rows go with their last members."""
    spent: list[int] = []
    altered: list[tuple[int, bytes]] = []
    for group in await groups(db, segment, members):
        payloads = group.payloads_without(members)
        if payloads is None:
            if not await _has_members(db, segment, group):
                spent.append(group.id)
        elif payloads == pack([None] * len(group.priorities)):
            spent.append(group.id)
        elif payloads != group.payloads:
            altered.append((group.id, payloads))
    table = f"cronoq_tasks_{segment}"
    if spent:
        await db.execute(f"DELETE FROM {table} WHERE {_LISTED}", id_array(spent))
    if altered:
        await db.executemany(f"UPDATE {table} SET payloads = $2 WHERE id = $1", altered)


async def _has_members(db: Connection, segment: int, group: Group) -> bool:
    """Whether any member of a damaged group is live or has an end."""
    ended = await db.fetchval(
        f"SELECT id FROM cronoq_ends_{segment} WHERE id BETWEEN $1 AND $2 ORDER BY id LIMIT 1",
        group.first_id,
        group.id,
    )
    last = unsigned(group.id)
    rows = await db.fetch("SELECT block, alive FROM cronoq_blocks WHERE block = $1", last // BLOCK)
    return ended is not None or any(Blocks(rows).ids(unsigned(group.first_id), last + 1))


async def move_to_stragglers(db: Connection, segment: int, numbers: list[int]) -> None:
    """Copies tasks to the stragglers' segment, and moves the ends of those that have ended."""
    listed = id_array(numbers)
    columns = ", ".join((*SPEC_COLUMNS, "payload", "change", "priorities", "payloads"))
    await db.execute(
        f"INSERT INTO cronoq_tasks_{STRAGGLERS} (segment, {columns}) SELECT {STRAGGLERS}, "
        f"{columns} FROM cronoq_tasks_{segment} WHERE {_LISTED} AND first_id IS NULL",
        listed,
    )
    for part in in_parts(numbers):
        await _copy_members(db, segment, set(part))
    changes = await last_changes(db, segment, numbers)
    await db.executemany(
        f"INSERT INTO cronoq_changes_{STRAGGLERS} (segment, id, position, change) "
        f"VALUES ({STRAGGLERS}, $1, $2, $3)",
        [(number, *last) for number, last in changes.items()],
    )
    await db.execute(
        f"WITH moved AS (DELETE FROM cronoq_ends_{segment} WHERE {_LISTED} RETURNING *) "
        f"INSERT INTO cronoq_ends_{STRAGGLERS} (segment, {_END_COLUMNS}) "
        f"SELECT {STRAGGLERS}, {_END_COLUMNS} FROM moved",
        listed,
    )


async def _copy_members(db: Connection, segment: int, wanted: set[int]) -> None:
    """Makes each member a group of one; that of a damaged group keeps the damaged payloads."""
    rows: list[tuple[int, str, bytes, int]] = []
    for group in await groups(db, segment, wanted):
        if members := group.members(wanted):
            rows += [(n, digit, pack([payload]), group.id) for n, digit, payload in members]
        else:  # without a priority it stays recognizable as damaged
            rows += [(n, "", group.payloads, group.id) for n in group.among(wanted)]
    await db.executemany(
        f"INSERT INTO cronoq_tasks_{STRAGGLERS} (segment, {', '.join(GROUP_COLUMNS)}) "
        f"SELECT {STRAGGLERS}, $1::bigint, {', '.join(SPEC_COLUMNS[1:])}, $1, $2, $3 "
        f"FROM cronoq_tasks_{segment} WHERE id = $4 ON CONFLICT DO NOTHING",
        rows,
    )
