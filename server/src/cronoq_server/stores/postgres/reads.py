"""The read queries of the PostgreSQL store.

Pruned tasks may still have rows, so every query of finished tasks checks the pruning mark. A single
statement sees one state of the database, so most lookups need no transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

from cronoq_server.engine.model import TaskRef
from cronoq_server.engine.mutations import (
    JournalEntry,
    Output,
    RecoveredChunk,
    StoredTask,
)
from cronoq_server.stores import leader_row
from cronoq_server.stores.base import FinishedPage, FinishedQuery, Forgotten
from cronoq_server.stores.blocks import BLOCK, Blocks, bounds, is_whole, rebuilt
from cronoq_server.stores.codec import (
    ENDED_SIZE,
    PAYLOAD_BYTES_MAX,
    EndedColumns,
    ended_sql,
    read_ended,
    read_live,
    record_sql,
    signed,
    signed_list,
    unsigned,
)
from cronoq_server.stores.groups import (
    BLOCK_MASK,
    READ_COLUMNS,
    Group,
    read_live_members,
    spans,
    with_payloads,
)
from cronoq_server.stores.journals import ROWS_AT_ONCE, read_journal
from cronoq_server.stores.pages import Statement, Window
from cronoq_server.stores.postgres.keys import KeyFilter
from cronoq_server.stores.postgres.ledger import (
    STRAGGLERS,
    Ledger,
    Segments,
)
from cronoq_server.stores.postgres.session import ID_RANGES, Connection, id_ranges, transaction
from cronoq_server.stores.recovery import (
    LARGE_CHANGE_BYTES,
    ends_at_once,
    in_order,
    others,
    pieces,
    read_settings,
)
from cronoq_server.stores.starts import latest

CHUNK = 1000
"""Ended tasks per read."""

LIVE_CHUNK = 2 * BLOCK
"""Live tasks per read."""

CHUNKS_AT_ONCE = 3
"""A chunk takes five round trips, during which recovery works on the others."""

ONE_STATE = "ISOLATION LEVEL REPEATABLE READ READ ONLY"
"""Mode of a transaction whose statements all see the same."""

PLANNING = (
    "SET enable_seqscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off; "
    "SET enable_bitmapscan = off; SET enable_sort = off; SET plan_cache_mode = force_generic_plan"
)
"""Planner settings that force index scans.

Statistics lag behind these fast-growing tables and could cause sequential scans. For the same
reason, joins use `LATERAL … LIMIT 1`, which the planner cannot reorder.

Frequent statements find the leader row by `one = 1`. Its table grows with each commit during a long
transaction elsewhere, and vacuum cannot shrink it, since the row stays on the last page.
"""

_RECORD = record_sql(lambda blob, index: f"get_byte({blob}, {index})")
SLIM = ended_sql(_RECORD)
_WHOLE = ended_sql(_RECORD, payload="t.payload")
_WITH_KEY = ended_sql(_RECORD, key="w.key")

_SELECT_END = "SELECT segment, id, position, at, status, change, content_type, output"
_OF_ID = "id BETWEEN w.id AND w.id ORDER BY id LIMIT 1"
"""The order rules out the index of positions, which looks as cheap while a table is empty."""
_END = f"""CROSS JOIN LATERAL (
    {_SELECT_END} FROM cronoq_ends WHERE segment = w.segment AND {_OF_ID}
) e"""
_END_OR_MOVED = f"""CROSS JOIN LATERAL (
    ({_SELECT_END} FROM cronoq_ends WHERE segment = w.segment AND {_OF_ID}) UNION ALL
    ({_SELECT_END} FROM cronoq_ends_{STRAGGLERS} WHERE w.segment <> {STRAGGLERS} AND {_OF_ID})
    LIMIT 1
) e"""
"""The ledger learns only after the commit that an end has moved to the stragglers."""
_TASK = """JOIN LATERAL (
    SELECT id, first_id, created_at, key, pool, kind, tenant, schedule, spec, payload, priorities,
        specs, offsets
    FROM cronoq_tasks WHERE segment = w.segment AND id >= w.id ORDER BY id LIMIT 1
) t ON coalesce(t.first_id, t.id) <= w.id"""
_TASK_OF_END = _TASK.replace("w.", "e.")
_ENDS = "SELECT e.segment, e.id, e.position, e.at, e.status, e.change"
_MARK = "SELECT pruned_position, pruned_id FROM cronoq_leader WHERE one = 1"
_KEPT = f"(e.position, e.id) > ({_MARK})"
_EXEMPT = f"({_KEPT} OR e.segment = {STRAGGLERS})"
"""A straggler is found whatever the mark says."""
_IDS = "unnest($1::integer[], $2::bigint[]) AS w (segment, id)"
_NAMED = f"{_IDS} {_END_OR_MOVED}"
_BY_ID = f"{_NAMED} LEFT {_TASK_OF_END} WHERE {_EXEMPT}"
"""An end whose spec row is missing is found too: its children must learn how it ended."""

_LAST_CHANGE = """CROSS JOIN LATERAL (
    SELECT id, position, change FROM cronoq_changes WHERE segment = $1 AND id >= w.low AND id {}
    ORDER BY id DESC, position DESC LIMIT 1
) c"""
_LAST_CHANGES = f"""WITH RECURSIVE last AS (
    SELECT w.low, c.* FROM {ID_RANGES} {_LAST_CHANGE.format("<= w.high")}
    UNION ALL SELECT w.low, c.* FROM last w {_LAST_CHANGE.format("< w.id")}
)"""
"""Skips from one id to the next. DISTINCT ON would read every change of a long-lived task."""

_KEYED = """(
    SELECT k.segment, k.id, p.key FROM unnest({}::integer[], {}::text[]) AS p (segment, key)
    CROSS JOIN LATERAL (
        SELECT segment, id FROM cronoq_tasks WHERE segment = p.segment AND key = p.key UNION ALL
        SELECT segment, id FROM cronoq_keys WHERE segment = p.segment AND key = p.key OFFSET 0
    ) k
) w"""
_BY_KEY = f"{_KEYED.format('$1', '$2')} {_END} {_TASK} WHERE {_EXEMPT}"
_FILTERS_READ = 8
"""Maximum filters loaded per lookup; the remaining segments are searched directly."""


def places(segments: Segments, ids: Iterable[int]) -> tuple[list[int], list[int]]:
    """Segments and signed ids of these tasks, as parallel lists; impossible ids are left out."""
    possible = [i for i in ids if 0 < i < 1 << 64]
    return [segments.of(i) for i in possible], [signed(i) for i in possible]


def listed_ends(segment: int) -> str:
    """A condition for the ends whose ids are `id_ranges` in `$1` and `$2`; see `_OF_ID`.

    It misses a row that another transaction updates meanwhile, so lock the leader row first.
    """
    return (
        "ctid = ANY(ARRAY(SELECT e.ctid "
        "FROM unnest($1::text::bigint[], $2::text::bigint[]) w (low, high) CROSS JOIN LATERAL ("
        f"SELECT ctid FROM cronoq_ends_{segment} WHERE id BETWEEN w.low AND w.high ORDER BY id) e))"
    )


def _ended(rows: Sequence[Any]) -> list[StoredTask]:
    return [read_ended(EndedColumns(*row)) for row in rows]


# --- by name -------------------------------------------------------------------------------------


async def outputs(db: Connection, segments: Segments, ids: Sequence[int]) -> dict[int, Output]:
    """Outputs of these tasks."""
    rows = await db.fetch(
        f"SELECT e.id, e.output, e.content_type FROM {_NAMED} "
        f"WHERE e.output IS NOT NULL AND {_EXEMPT}",
        *places(segments, ids),
    )
    return {unsigned(number): Output(content, kind or "") for number, content, kind in rows}


async def outputs_within(
    db: Connection, segments: Segments, ids: Sequence[int], max_bytes: int
) -> tuple[dict[int, Output], set[int]]:
    """Outputs of these tasks until they have so many bytes, and the ids that are then left."""
    before = "sum(length(e.output)) OVER (ROWS UNBOUNDED PRECEDING) - length(e.output)"
    rows = await db.fetch(
        f"SELECT e.id, CASE WHEN {before} < $3 THEN e.output END, e.content_type FROM {_NAMED} "
        f"WHERE e.output IS NOT NULL AND {_EXEMPT}",
        *places(segments, ids),
        max_bytes,
    )
    found = {unsigned(n): Output(data, kind or "") for n, data, kind in rows if data is not None}
    return found, {unsigned(row[0]) for row in rows} - found.keys()


async def journal(db: Connection, task_id: int) -> list[JournalEntry]:
    """The rows of a task's journal."""
    select = "SELECT number, entry FROM cronoq_journals WHERE id = $1 ORDER BY number"
    rows = await db.fetch(select, signed(task_id))
    entries: list[JournalEntry] = []
    for start in range(0, len(rows), ROWS_AT_ONCE):
        if start:
            await asyncio.sleep(0)
        entries += read_journal(task_id, rows[start : start + ROWS_AT_ONCE], start + 1)
    return entries


async def named(db: Connection, segments: Segments, query: FinishedQuery) -> FinishedPage:
    """Finished tasks by id and by key, each once; it needs no transaction."""
    found: dict[int, StoredTask] = {}
    if query.ids:
        rows = await db.fetch(f"SELECT {SLIM} FROM {_BY_ID}", *places(segments, query.ids))
        found = {task.task_id: task for task in _ended(rows)}
    if query.keys:
        await read_filters(db, segments)
    if (candidates := segments.that_may_hold(query.keys))[0]:
        select = f"SELECT {_WITH_KEY} FROM {_BY_KEY} ORDER BY e.position, e.id"
        rows = await db.fetch(select, *candidates)
        newest = {task.spec.key: task for task in _ended(rows)}
        found |= {task.task_id: task for task in newest.values()}
    return FinishedPage(list(found.values()))


async def sizes(db: Connection, segments: Segments, query: FinishedQuery) -> dict[TaskRef, int]:
    """The bytes that `named` reads for each name."""
    found: dict[TaskRef, int] = {}
    if query.ids:
        select = f"SELECT id, {ENDED_SIZE} FROM (SELECT {SLIM} FROM {_BY_ID}) ended"
        rows = await db.fetch(select, *places(segments, query.ids))
        found = {unsigned(number): size for number, size in rows}
    if query.keys:
        await read_filters(db, segments)
    if (candidates := segments.that_may_hold(query.keys))[0]:
        select = f"SELECT key, {ENDED_SIZE} FROM (SELECT {_WITH_KEY} FROM {_BY_KEY}) ended"
        for key, size in await db.fetch(select, *candidates):
            found[key] = found.get(key, 0) + size
    return found


async def read_filters(db: Connection, segments: Segments) -> None:
    """Reads some of the filters that a leader before has stored."""
    if segments.unread:
        wanted = list(segments.unread)[-_FILTERS_READ:]
        stored = await db.fetch(
            "SELECT segment, keys FROM cronoq_segments WHERE segment = ANY($1)", wanted
        )
        for segment in wanted:
            segments.unread.pop(segment, None)
        # A segment without a filter is always searched.
        segments.filters |= {s: KeyFilter(bits) for s, bits in stored if KeyFilter.is_valid(bits)}


async def tasks(db: Connection, segments: Segments, ids: Sequence[int]) -> list[StoredTask]:
    """Tasks with their payloads, whether they are live or have ended."""
    where = places(segments, dict.fromkeys(ids))
    rows = await db.fetch(f"SELECT {_WHOLE}, e.segment FROM {_BY_ID}", *where)
    found = _ended([row[:-1] for row in rows])
    members: dict[int, list[int]] = {}
    for row in rows:
        if row["priority"] is not None:
            members.setdefault(row["segment"], []).append(row["id"])
    for segment, some in members.items():
        found = with_payloads(found, some, await groups(db, segment, some))
    if len(found) == len(where[1]):
        return found
    # The others are live if they have no end at all, not even one behind the mark.
    rows = await db.fetch(
        f"SELECT w.id FROM {_IDS} "
        f"WHERE (SELECT id FROM cronoq_ends WHERE segment = w.segment AND {_OF_ID}) IS NULL",
        *where,
    )
    ended = {task.task_id for task in found}
    rest = [unsigned(number) for (number,) in rows if unsigned(number) not in ended]
    return found + (await live(db, segments, rest))[0]


async def payloads(db: Connection, segments: Segments, ids: Sequence[int]) -> dict[int, bytes]:
    """The payloads of those tasks that have a row of their own."""
    rows = await db.fetch(
        f"SELECT w.id, t.payload FROM {_IDS} CROSS JOIN LATERAL ("
        "SELECT payload FROM cronoq_tasks WHERE segment = w.segment AND id = w.id LIMIT 1) t",
        *places(segments, ids),
    )
    return {unsigned(number): payload for number, payload in rows if payload is not None}


async def stored(db: Connection, segments: Segments, ids: Iterable[int]) -> list[int]:
    """Those of these ids that have a spec."""
    rows = await db.fetch(f"SELECT w.id FROM {_IDS} {_TASK}", *places(segments, ids))
    return [unsigned(number) for (number,) in rows]


async def groups(
    db: Connection, segment: int, numbers: Iterable[int], columns: Sequence[str] = READ_COLUMNS
) -> list[Group]:
    """At least the groups of these (signed) ids."""
    ranges = spans(numbers)
    rows = await db.fetch(
        "SELECT t.* FROM unnest($2::bigint[], $3::bigint[]) s (low, high) CROSS JOIN LATERAL ("
        f"SELECT {', '.join(columns)} FROM cronoq_tasks WHERE segment = $1 "
        f"AND id BETWEEN s.low AND (s.high | {BLOCK_MASK}) AND first_id <= s.high OFFSET 0) t",
        segment,
        [low for low, _ in ranges],
        [high for _, high in ranges],
    )
    return [Group(*row) for row in rows]


async def last_changes(
    db: Connection, segment: int, numbers: list[int]
) -> dict[int, tuple[int, bytes]]:
    """Position and blob of the last change of those of these (signed) ids that have one."""
    changes = await db.fetch(
        f"{_LAST_CHANGES} SELECT id, position, change FROM last", segment, *id_ranges(numbers)
    )
    starts = await db.fetch(
        "SELECT block, position, changes FROM cronoq_starts WHERE segment = $1 AND block = ANY($2)",
        segment,
        [low | BLOCK_MASK for low, _ in spans(numbers)],
    )
    return latest(numbers, changes, starts)


# --- recovery ------------------------------------------------------------------------------------


async def ledger(db: Connection) -> Ledger:
    """Everything a leader keeps in memory, in one state of the database."""
    async with transaction(db, ONE_STATE):
        leader = leader_row.required(await db.fetchrow("SELECT * FROM cronoq_leader WHERE one = 1"))
        segments = await db.fetch(
            "SELECT first_id, segment, keys IS NOT NULL AS has_keys, "
            "to_regclass('cronoq_starts_' || segment) IS NOT NULL AS has_starts, "
            "to_regclass('cronoq_keys_' || segment) IS NOT NULL AS takes_keys "
            "FROM cronoq_segments ORDER BY segment"
        )
        stragglers = await db.fetch(f"SELECT id, key FROM cronoq_tasks_{STRAGGLERS}")
        blocks = [
            (block, bits if is_whole(bits) else await _rebuilt_block(db, block))
            for block, bits in await db.fetch("SELECT block, alive FROM cronoq_blocks")
        ]
        since = await db.fetchval(
            "SELECT created_at FROM cronoq_tasks WHERE segment = $1 ORDER BY id LIMIT 1",
            segments[-1]["segment"] if segments else STRAGGLERS,
        )
    highest = leader["high_water"]
    return Ledger(
        leader["position"],
        0 if highest is None else unsigned(highest),
        leader["segment_rows"],
        (leader["pruned_position"], leader["pruned_id"]),
        Segments(
            ((unsigned(first), segment) for first, segment, *_ in segments),
            ((unsigned(number), key) for number, key in stragglers),
            (row["segment"] for row in segments if row["has_keys"]),
            (row["segment"] for row in segments if row["has_starts"]),
            takes_keys=not segments or segments[-1]["takes_keys"],
        ),
        Blocks(blocks),
        since or 0,
    )


async def _rebuilt_block(db: Connection, block: int) -> bytes:
    within = "WHERE id BETWEEN $1 AND $2"
    columns = ", ".join(READ_COLUMNS)
    rows = await db.fetch(f"SELECT {columns} FROM cronoq_tasks {within}", *bounds(block))
    ended = await db.fetch(f"SELECT id FROM cronoq_ends {within} ORDER BY id", *bounds(block))
    return rebuilt(block, [Group(*row) for row in rows], [number for (number,) in ended])


async def settings(db: Connection) -> RecoveredChunk:
    """Schedules, paused pools, resized resources, holds, buckets, trees and declarations."""
    return read_settings(
        await db.fetch("SELECT name, schedule FROM cronoq_schedules ORDER BY name"),
        await db.fetch("SELECT pool FROM cronoq_paused_pools ORDER BY pool"),
        await db.fetch("SELECT name, resized FROM cronoq_resized ORDER BY name"),
        await db.fetch(
            "SELECT id, pool, tenant, sequence, at, position FROM cronoq_holds ORDER BY id"
        ),
        await db.fetch("SELECT name, tokens, at FROM cronoq_buckets"),
        await db.fetch("SELECT id, state FROM cronoq_trees"),
        await db.fetch("SELECT name, content FROM cronoq_declarations ORDER BY name"),
    )


async def live(
    db: Connection, segments: Segments, ids: Sequence[int], largest: int = PAYLOAD_BYTES_MAX
) -> tuple[list[StoredTask], list[int]]:
    """These live tasks in order of their ids; and ids of those that cannot be read.

    Payloads above `largest` are left out, except for those in groups.
    Each segment is queried separately: routing a million rows to their tables is too slow.
    """
    found: list[StoredTask | None] = []
    for segment, some in segments.by_segment(ids).items():
        numbers = sorted(signed_list(some))
        singles = await db.fetch(
            f"SELECT t.* FROM {ID_RANGES} CROSS JOIN LATERAL ("
            "SELECT id, created_at, key, spec, change, "
            "CASE WHEN octet_length(payload) <= $4 THEN payload END, "
            "CASE WHEN octet_length(payload) > $4 THEN octet_length(payload) ELSE 0 END "
            "FROM cronoq_tasks "
            "WHERE segment = $1 AND id BETWEEN w.low AND w.high AND first_id IS NULL "
            "AND priorities IS NULL OFFSET 0) t",
            segment,
            *id_ranges(numbers),
            largest,
        )
        changes = {n: blob for n, (_, blob) in (await last_changes(db, segment, numbers)).items()}
        found += [
            read_live(number, at, key, spec, payload, changes.get(number, first), omitted)
            for number, at, key, spec, first, payload, omitted in singles
        ]
        if len(singles) < len(numbers):
            members = others(numbers, singles)
            found += read_live_members(await groups(db, segment, members), members, changes)
    return in_order(found, ids)


async def live_pieces(db: Connection, segments: Segments, ids: list[int]) -> list[list[int]]:
    """Cuts the ascending ids of live tasks into pieces whose changes are few enough bytes."""
    sizes: list[tuple[int, int]] = []
    for segment, some in segments.by_segment(ids).items():
        rows = await db.fetch(
            f"{_LAST_CHANGES} SELECT id, octet_length(change) FROM last "
            f"WHERE octet_length(change) > {LARGE_CHANGE_BYTES}",
            segment,
            *id_ranges(sorted(signed_list(some))),
        )
        sizes += [(unsigned(number), size) for number, size in rows]
    return list(pieces(ids, sorted(sizes)))


async def ends_before(
    db: Connection, place: tuple[int, int]
) -> tuple[list[StoredTask], tuple[int, int] | None]:
    """Ends before a (position, signed id), newest first; and where the rest begins."""
    ends = (
        f"({_ENDS} FROM cronoq_ends e WHERE (e.position, e.id) < ($1, $2) "
        f"AND {_KEPT} ORDER BY e.position DESC, e.id DESC LIMIT $3) e"
    )
    largest = await db.fetchval(f"SELECT max(octet_length(e.change)) FROM {ends}", *place, CHUNK)
    count = ends_at_once(largest, CHUNK)
    rows = await db.fetch(
        f"SELECT {SLIM} FROM {ends} {_TASK_OF_END} ORDER BY e.position DESC, e.id DESC",
        *place,
        count,
    )
    found = _ended(rows)
    if len(found) < count:
        return found, None
    return found, (found[-1].position, signed(found[-1].task_id))


# --- pages ---------------------------------------------------------------------------------------


class _Statement(Statement):
    task_of_end = _TASK_OF_END
    record = _RECORD
    moved = f"segment = {STRAGGLERS}"

    def __init__(self, segments: Segments, mark: tuple[int, int]) -> None:
        super().__init__()
        self._segments = segments
        self._mark = mark

    def bind(self, value: Any) -> str:
        self.values.append(value)
        return f"${len(self.values)}"

    def among(self, column: str, values: Sequence[Any]) -> str:
        return f"{column} = ANY({self.bind(values)})"

    def contains(self, column: str, part: bytes) -> str:
        return f"position({self.bind(part)} IN {column}) > 0"

    def mentions(self, column: str, part: bytes, *, is_blob: bool = False) -> str:
        if is_blob:
            column, wanted = f"encode({column}, 'escape')", f"encode({self.bind(part)}, 'escape')"
        else:
            wanted = self.bind(part.decode())
        return f'strpos(lower({column} COLLATE "C"), {wanted}) > 0'

    def ends(self, keys: Sequence[str], _failures_by: str, /) -> str:
        if not keys:
            return "cronoq_ends e"
        keyed = _KEYED.format(*map(self.bind, self._segments.that_may_hold(dict.fromkeys(keys))))
        return f"(SELECT e.* FROM {keyed} {_END}) e"

    def ends_of_task(self) -> str:
        return (
            f"CROSS JOIN LATERAL ({_ENDS} FROM cronoq_ends e WHERE e.segment = t.segment "
            "AND e.id BETWEEN coalesce(t.first_id, t.id) AND t.id ORDER BY e.id OFFSET 0) e"
        )

    def unpruned(self) -> list[str]:
        mark = ", ".join(map(self.bind, self._mark))
        # The plus keeps the planner from starting an index scan at the mark, far from the cursor.
        return [f"((+e.position, e.id) > ({mark}) OR e.{self.moved})"]


async def page(db: Connection, segments: Segments, query: FinishedQuery) -> FinishedPage:
    """A page from one window.

    Raises:
        Forgotten: An end that would be in it was pruned.
    """
    if query.filter is not None and query.filter.keys:
        await read_filters(db, segments)
    position, number = leader_row.required(await db.fetchrow(_MARK))
    if position and query.ended_after is not None and position >= query.ended_after:
        raise Forgotten
    steps = Window(query, lambda: _Statement(segments, (position, number))).steps()
    step = next(steps)
    while isinstance(step, Statement):
        if step.is_probe:
            step = steps.send(await db.fetchrow(step.sql, *step.values))
        else:
            step = steps.send(_ended(await db.fetch(step.sql, *step.values)))
    return step


async def locked_page(db: Connection, segments: Segments, query: FinishedQuery) -> FinishedPage:
    """A `page` in a new transaction, with a lock that precedes the snapshot and postpones drops.

    An earlier snapshot would see neither a dropped segment nor the rows that were moved from it.
    """
    await db.execute("LOCK TABLE ONLY cronoq_ends IN ACCESS SHARE MODE")
    return await page(db, segments, query)


async def created(db: Connection) -> str:
    """When the store was created, in UTC, whatever the session's settings."""
    at: str = await db.fetchval(
        "SELECT to_char(applied_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US') "
        "FROM cronoq_schema_version ORDER BY version LIMIT 1"
    )
    return at
