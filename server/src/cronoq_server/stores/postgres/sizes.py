"""Measures what tasks occupy, without reading their large values. Ids are signed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from cronoq_server.stores.postgres.ledger import Segments
from cronoq_server.stores.postgres.reads import places
from cronoq_server.stores.postgres.session import Connection, id_array

# A group's row counts for its last member. The order rules out the index of positions. Older
# versions kept all changes of a task: over a thousand count as a megabyte, without being read.
ROWS = """SELECT w.id, coalesce((
    SELECT length(spec) + coalesce(length(payload), length(payloads), 0) FROM cronoq_tasks
    WHERE segment = w.segment AND id = w.id
), 0) + coalesce((
    SELECT length(change) + coalesce(length(output), 0) FROM cronoq_ends
    WHERE segment = w.segment AND id BETWEEN w.id AND w.id ORDER BY id LIMIT 1
), 0) + coalesce((
    SELECT 1000000 FROM cronoq_changes WHERE segment = w.segment AND id = w.id
    ORDER BY position OFFSET 1000 LIMIT 1
), 0) FROM unnest($1::integer[], $2::bigint[]) AS w (segment, id)"""

JOURNALS = (
    "SELECT id, sum(length(entry)) FROM cronoq_journals WHERE id = ANY($1::text::bigint[]) "
    "GROUP BY id"
)


async def of_rows(db: Connection, segments: list[int], numbers: list[int]) -> Counter[int]:
    """The bytes of each task's rows, except for its journal; the lists are parallel."""
    rows = await db.fetch(ROWS, segments, numbers) if numbers else ()
    return Counter(dict(map(tuple, rows)))


async def of_journals(db: Connection, numbers: list[int]) -> Counter[int]:
    """The bytes of each task's journal."""
    rows = await db.fetch(JOURNALS, id_array(numbers)) if numbers else ()
    return Counter(dict(map(tuple, rows)))


async def of_tasks(db: Connection, segments: Segments, ids: Sequence[int]) -> Counter[int]:
    """Both together, for unsigned ids."""
    homes, numbers = places(segments, ids)
    return await of_rows(db, homes, numbers) + await of_journals(db, numbers)
