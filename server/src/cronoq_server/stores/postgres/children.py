"""The links from parents to children in PostgreSQL; see `ChildLinked`."""

from __future__ import annotations

from collections.abc import Sequence

from cronoq_server.engine.mutations import ChildLinked, Mutation
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.postgres.session import Connection, id_array


async def write(db: Connection, mutations: Sequence[Mutation]) -> None:
    """Adds the links among these mutations."""
    if rows := [(signed(m.parent), signed(m.child)) for m in mutations if type(m) is ChildLinked]:
        await db.execute(
            "INSERT INTO cronoq_children (parent, child) "
            "SELECT * FROM unnest($1::bigint[], $2::bigint[]) ON CONFLICT DO NOTHING",
            *zip(*rows, strict=True),
        )


async def drop(db: Connection, numbers: list[int]) -> None:
    """Deletes the links from the parents with these signed ids."""
    if numbers:
        await db.execute(
            "DELETE FROM cronoq_children WHERE parent = ANY($1::text::bigint[])", id_array(numbers)
        )


async def load(db: Connection, ids: Sequence[int], limit: int) -> dict[int, list[int]]:
    """See `ChildStore.load_children`."""
    rows = await db.fetch(
        "SELECT w.id, array(SELECT child FROM cronoq_children WHERE parent = w.id "
        "ORDER BY child LIMIT $2) FROM unnest($1::bigint[]) w (id)",
        signed_list(ids),
        limit,
    )
    return {unsigned(parent): list(map(unsigned, found)) for parent, found in rows if found}
