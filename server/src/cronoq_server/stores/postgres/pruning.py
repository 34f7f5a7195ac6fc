"""Prunes finished tasks in PostgreSQL: logically at once, physically later.

A mark in the leader row hides all ends up to it; advancing it is one index query, however many rows
there are. A segment whose ends are all hidden is dropped whole, leaving nothing to vacuum. Its live
tasks, and parents of live tasks, are first copied to the stragglers' segment. The mark does not
remove stragglers: they are deleted one by one.
"""

from __future__ import annotations

from itertools import islice, takewhile

from cronoq_server.engine.mutations import TasksPruned
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.groups import GROUP_COLUMNS, SPEC_COLUMNS, Group, pack
from cronoq_server.stores.postgres.changes import last_changes
from cronoq_server.stores.postgres.ledger import STRAGGLERS, Ledger
from cronoq_server.stores.postgres.partitions import drop_segment
from cronoq_server.stores.postgres.reads import groups
from cronoq_server.stores.postgres.session import Connection

MOVED_MAX = 1000
"""Stragglers that one batch moves."""

_LOOKED_AT = 3
"""Oldest segments that one batch looks at."""

_WORTH = 10
"""A segment is emptied once at most one in this many of its tasks is live."""


OLDEST = (
    "SELECT id, position, at FROM cronoq_ends WHERE (position, id) > ($1, $2) "
    "ORDER BY position, id LIMIT $3"
)

LATER = (
    "SELECT id FROM cronoq_ends_{segment} WHERE (position, id) > ($1, $2) "
    "ORDER BY position, id LIMIT 1"
)
"""Says whether a segment has ends behind the mark. Without an order the planner, which expects
many, would look through the rows until it meets one."""


class Pruned:
    """What one pruning changed; the ledger takes it over when it is committed.

    Attributes:
        gone: Ids that are no longer seen.
        mark: The new mark, or None.
        moved: Ids that became stragglers.
        left: Ids that were among the stragglers and have gone.
        dropped: Segments that were dropped.
    """

    def __init__(self) -> None:
        self.gone: list[int] = []
        self.mark: tuple[int, int] | None = None
        self.moved: list[int] = []
        self.left: list[int] = []
        self.dropped: list[int] = []

    def apply(self, ledger: Ledger) -> None:
        """Applies the committed changes."""
        if self.mark is not None:
            ledger.pruned = self.mark
        ledger.segments.stragglers.difference_update(self.left)
        ledger.segments.stragglers.update(self.moved)
        for segment in self.dropped:
            ledger.segments.drop(segment)


async def prune(
    connection: Connection, ledger: Ledger, mark: tuple[int, int], wanted: TasksPruned
) -> Pruned:
    """Moves the mark over at most `limit` old ends; what must stay joins the stragglers."""
    done = Pruned()
    keep = {signed(i) for i in wanted.keep}
    oldest = await connection.fetch(OLDEST, *mark, wanted.limit)
    victims = list(takewhile(lambda end: end["at"] < wanted.before, oldest))
    if victims:
        last = victims[-1]
        mark = done.mark = (last["position"], last["id"])
        await connection.execute(
            "UPDATE cronoq_leader SET pruned_position = $1, pruned_id = $2", *mark
        )
        done.gone = [unsigned(end["id"]) for end in victims if end["id"] not in keep]
        spared = [unsigned(end["id"]) for end in victims if end["id"] in keep]
        for segment, ids in ledger.segments.by_segment(spared).items():
            if segment != STRAGGLERS:
                await _move_to_stragglers(connection, segment, ids)
                done.moved += ids
    done.left = await _leave(connection, mark, keep, wanted.limit)
    done.gone += done.left
    return done


async def _leave(
    connection: Connection, mark: tuple[int, int], keep: set[int], limit: int
) -> list[int]:
    """Removes the stragglers behind the mark that nobody needs any more; returns their ids."""
    rows = await connection.fetch(
        f"SELECT id FROM cronoq_ends_{STRAGGLERS} WHERE (position, id) <= ($1, $2) "
        "AND NOT id = ANY($3) ORDER BY position, id LIMIT $4",
        *mark,
        list(keep),
        limit,
    )
    left = [unsigned(number) for (number,) in rows]
    await _delete(connection, left, STRAGGLERS)
    return left


async def delete(connection: Connection, ledger: Ledger, ids: list[int]) -> Pruned:
    """Removes those of these tasks that have ended."""
    done = Pruned()
    for segment, some in ledger.segments.by_segment(ids).items():
        gone = await _delete(connection, some, segment)
        done.gone += gone
        if segment == STRAGGLERS:
            done.left = gone
    return done


async def _delete(connection: Connection, ids: list[int], segment: int) -> list[int]:
    if not ids:
        return []
    rows = await connection.fetch(
        f"DELETE FROM cronoq_ends_{segment} WHERE id = ANY($1) RETURNING id", signed_list(ids)
    )
    numbers = {number for (number,) in rows}
    await connection.execute(f"DELETE FROM cronoq_changes_{segment} WHERE id = ANY($1)", numbers)
    singles = await connection.fetch(
        f"DELETE FROM cronoq_tasks_{segment} WHERE id = ANY($1) AND coalesce(first_id, id) = id "
        "RETURNING id",
        numbers,
    )
    if members := numbers - {number for (number,) in singles}:
        for group in await groups(connection, segment, members):
            await _erase(connection, segment, group, members)
    return [unsigned(number) for number in numbers]


async def _erase(connection: Connection, segment: int, group: Group, members: set[int]) -> None:
    """Erases payloads from a group, whose row goes with the last one."""
    table, payloads = f"cronoq_tasks_{segment}", group.payloads_without(members)
    if payloads == pack([None] * len(group.priorities)):
        await connection.execute(f"DELETE FROM {table} WHERE id = $1", group.id)
    elif payloads != group.payloads:
        await connection.execute(
            f"UPDATE {table} SET payloads = $2 WHERE id = $1", group.id, payloads
        )


async def drop_oldest(connection: Connection, ledger: Ledger, mark: tuple[int, int]) -> Pruned:
    """Drops the first droppable of the oldest segments, after emptying it incrementally."""
    done = Pruned()
    for segment, first, end in ledger.segments.full_ones()[:_LOOKED_AT]:
        if await connection.fetchval(LATER.format(segment=segment), *mark) is not None:
            continue
        stragglers = ledger.segments.stragglers
        living = [i for i in ledger.blocks.ids(first, end) if i not in stragglers]
        if len(living) > MOVED_MAX and len(living) * _WORTH > end - first:
            continue
        done.moved = list(islice(living, MOVED_MAX))
        await _move_to_stragglers(connection, segment, done.moved)
        if len(done.moved) == len(living) and await drop_segment(connection, segment):
            done.dropped.append(segment)
        break
    return done


async def _move_to_stragglers(connection: Connection, segment: int, ids: list[int]) -> None:
    """Copies tasks, with their ends if they have ended, among the stragglers."""
    if not ids:
        return
    numbers = [signed(i) for i in ids]
    await connection.execute(
        "INSERT INTO cronoq_tasks_0 SELECT 0, id, created_at, key, pool, kind, tenant, schedule, "
        f"spec, payload, change FROM cronoq_tasks_{segment} WHERE id = ANY($1) "
        "AND first_id IS NULL",
        numbers,
    )
    wanted = set(numbers)
    await connection.executemany(  # a member becomes a group of one
        f"INSERT INTO cronoq_tasks_0 (segment, {', '.join(GROUP_COLUMNS)}) SELECT 0, $1::bigint, "
        f"{', '.join(SPEC_COLUMNS[1:])}, $1, $2, $3 FROM cronoq_tasks_{segment} WHERE id = $4",
        [
            (number, digit, pack([payload]), group.id)
            for group in await groups(connection, segment, numbers)
            for number, digit, payload in group.members(wanted)
        ],
    )
    changes = await last_changes(connection, segment, numbers)
    await connection.executemany(
        "INSERT INTO cronoq_changes_0 (segment, id, position, change) VALUES (0, $1, $2, $3)",
        [(number, *last) for number, last in changes.items()],
    )
    await connection.execute(
        "INSERT INTO cronoq_ends_0 SELECT 0, id, position, at, status, change, content_type, "
        f"output FROM cronoq_ends_{segment} WHERE id = ANY($1)",
        numbers,
    )
