"""Writes a batch to PostgreSQL: planned first, then sent in a few calls.

Planning needs no database: it knows from the ledger what lives and which segment holds it. Tasks,
changes and ends go in by COPY unless they are few; rare mutations take a statement each.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from cronoq_server.engine.model import FIRST_TERMINAL
from cronoq_server.engine.mutations import (
    RESIZE_ENDED,
    BucketsSaved,
    DeclarationsChanged,
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    PoolPaused,
    ResourceResized,
    ScheduleRemoved,
    ScheduleSaved,
    StatusChanged,
    TaskInserted,
    TreesChanged,
)
from cronoq_server.stores.base import Batch, Rejected
from cronoq_server.stores.blocks import block_bytes
from cronoq_server.stores.codec import (
    encode_change,
    encode_schedule,
    like_changes,
    signed,
    signed_list,
    task_row,
    unsigned,
)
from cronoq_server.stores.declaration_rows import encode_declarations
from cronoq_server.stores.groups import GROUP_COLUMNS, SPEC_COLUMNS, NewRows, duplicate, new_ids
from cronoq_server.stores.journals import begun, journal_rows
from cronoq_server.stores.postgres import policies, reads
from cronoq_server.stores.postgres.keys import KeyFilter
from cronoq_server.stores.postgres.ledger import Ledger
from cronoq_server.stores.postgres.partitions import begin_segment
from cronoq_server.stores.postgres.session import Connection, id_array, id_ranges
from cronoq_server.stores.starts import change_rows
from cronoq_server.stores.tree_rows import encode_tree_rows

SEGMENTS_WANTED = 64
"""Segments grow so that there are about this many at most: pages and unknown keys visit each."""

_EARLY_ROWS_DIVISOR = 50
"""A segment that is closed for its age has at least this fraction of the usual tasks. Fewer are
cheaper to delete row by row."""

_COPY_MIN = 16
"""For fewer rows a prepared INSERT is faster: COPY takes more round trips."""

_LONG_LIVED_FROM = 16
"""From this attempt on, each change deletes the one before it. Other tasks leave nothing to vacuum.
A search for more rows would pass all the deleted ones that a long transaction keeps."""

_TASKS = ("segment", *SPEC_COLUMNS, "payload", "change")
_GROUPS = ("segment", *GROUP_COLUMNS)
_KEYS = ("segment", "id", "key")
_STARTS = ("segment", "block", "position", "changes")
_CHANGES = ("segment", "id", "position", "change")
_ENDS = ("segment", "id", "position", "at", "status", "change", "content_type", "output")


class Plan:
    """What a batch writes of tasks.

    Attributes:
        begins: The new segment that its tasks begin, its first (unsigned) id, and its keys.
        returned: Ids whose end is taken back: tasks redriven, or ended again after that.
        altered: Blocks of living ids that change.
        trimmed: By segment, the signed ids whose previous change is deleted.
        rows: Tasks in the newest segment afterwards.
        segment_rows: Tasks in a full segment.
        segment_since: When the newest segment got its first task, afterwards.
        top: The highest id afterwards.
    """

    def __init__(
        self, batch: Batch, ledger: Ledger, segment_rows: int, *, overfills: bool = False
    ) -> None:
        self._batch = batch
        inserted, changed = batch.inserted, batch.changed
        self._ledger = ledger
        grown = len(ledger.segments) * segment_rows // SEGMENTS_WANTED
        self.segment_rows = max(segment_rows, grown)
        self.begins = self._new_segment(inserted[0], overfills) if inserted else None
        self.segment_since = inserted[0].created_at if self.begins else ledger.segment_since
        self.rows = len(inserted) + (0 if self.begins else ledger.rows)
        self.top = max(ledger.top, batch.high_water)
        self.tasks: list[tuple[Any, ...]] = []
        self.groups: list[tuple[Any, ...]] = []
        self.keys: list[tuple[Any, ...]] = []
        self.starts: list[tuple[Any, ...]] = []
        self.changes: list[tuple[Any, ...]] = []
        self.ends: list[tuple[Any, ...]] = []
        self.outputs = dict(batch.outputs)
        self._new = new_ids(inserted)
        older = sorted(changed.keys() - self._new)
        self.returned = ledger.blocks.not_alive(older)
        self._died: list[int] = []
        self._live: dict[int, list[StatusChanged]] = {}
        for segment, ids in ledger.segments.by_segment(older).items():
            self._changes(segment, [changed[i] for i in ids])
        self._inserts(inserted, changed)
        self.trimmed: dict[int, list[int]] = {}
        for segment, live in self._live.items():
            if old := [c.task_id for c in live if c.attempt >= _LONG_LIVED_FROM]:
                self.trimmed[segment] = signed_list(old)
            has_starts = segment > ledger.segments.newest or segment in ledger.segments.with_starts
            singles, starts = change_rows(live, batch.position, has_starts=has_starts)
            self.changes += [(segment, *row) for row in singles]
            self.starts += [(segment, *row) for row in starts]
        self.altered = ledger.blocks.altered([*self._new, *self.returned], self._died)

    def _new_segment(
        self, first: TaskInserted, overfills: bool
    ) -> tuple[int, int, KeyFilter] | None:
        """Begins a segment if the newest is full, of an older format, or too old."""
        ledger, expected = self._ledger, self.segment_rows
        is_usable = ledger.segments.newest and ledger.segments.takes_keys
        if is_usable and overfills:
            return None
        if is_usable and ledger.rows < expected:
            is_old = 0 < ledger.segment_span <= first.created_at - ledger.segment_since
            if not is_old or ledger.rows < expected // _EARLY_ROWS_DIVISOR:
                return None
            expected = min(expected, 4 * ledger.rows)
        return ledger.segments.newest + 1, first.task_id, KeyFilter.for_rows(expected)

    def _inserts(self, inserted: Sequence[TaskInserted], changed: dict[int, StatusChanged]) -> None:
        """Plans new tasks and their changes; a row of its own holds that of a live task."""
        segments = self._ledger.segments
        segment = self.begins[0] if self.begins else segments.newest
        new = NewRows(inserted)
        singles = new.singles
        if keys := [row.spec.key for row in inserted if row.spec.key]:
            known = self.begins[2] if self.begins else None
            (known or segments.filter_for_writes(segment, self.segment_rows)).add(keys)
        self.groups = [(segment, *group) for group in new.groups]
        for first, own in new.keys:
            self.keys += [(segment, number, key) for number, key in enumerate(own, first) if key]
        left = self._new.intersection(changed)
        for row in singles:
            change = changed.get(row.task_id)
            blob = None
            if change is not None and change.status < FIRST_TERMINAL:
                blob = encode_change(change)
                left.remove(row.task_id)
            self.tasks.append((segment, *task_row(row), blob))
        self._changes(segment, [changed[i] for i in sorted(left)])

    def _changes(self, segment: int, changes: list[StatusChanged]) -> None:
        """Plans the ends among these, and notes the others."""
        self._live.setdefault(segment, []).extend([c for c in changes if c.status < FIRST_TERMINAL])
        ends = [c for c in changes if c.status >= FIRST_TERMINAL]
        self._died += [end.task_id for end in ends]
        position, outputs, add = self._batch.position, self.outputs, self.ends.append
        for end, ids in like_changes(ends):
            status, blob = int(end.status), encode_change(end)
            for task_id in ids:
                output = outputs.pop(task_id, None)
                kind = content = None
                if output is not None:
                    kind, content = output.content_type or None, output.output
                add((segment, signed(task_id), position, end.at, status, blob, kind, content))

    def inserts(self) -> list[tuple[str, tuple[str, ...], list[tuple[Any, ...]]]]:
        """The new rows, with their table and columns."""
        tables = (
            ("cronoq_tasks", _TASKS, self.tasks),
            ("cronoq_tasks", _GROUPS, self.groups),
            ("cronoq_keys", _KEYS, self.keys),
            ("cronoq_starts", _STARTS, self.starts),
            ("cronoq_changes", _CHANGES, self.changes),
            ("cronoq_ends", _ENDS, self.ends),
        )
        return [(table, columns, rows) for table, columns, rows in tables if rows]

    @property
    def only_appends(self) -> bool:
        """Whether `inserts` and `altered` are all of the batch, and need no check."""
        needs_more = self.begins or self.returned or self.outputs or self._may_duplicate
        return not (needs_more or self.trimmed or self._batch.journal or self._batch.others)

    @property
    def _may_duplicate(self) -> bool:
        return bool(self._new) and min(self._new) <= self._ledger.top

    async def write(self, connection: Connection, schema: str) -> None:
        """Executes the plan in the open transaction.

        Raises:
            Rejected: A new task already exists, or one that is changed is not.
        """
        if self._may_duplicate:
            known = await reads.stored(connection, self._ledger.segments, self._new)
            if known:
                raise duplicate(min(known))
        if self.begins:
            segment, first_id, _ = self.begins
            await begin_segment(connection, segment, first_id)
            await _keep_filter(connection, self._ledger)
        await self._take_back(connection)
        for table, columns, rows in self.inserts():
            if len(rows) >= _COPY_MIN and policies.may_copy(connection):
                await connection.copy_records_to_table(
                    table, records=rows, columns=columns, schema_name=schema
                )
            else:
                marks = ", ".join(f"${n + 1}" for n in range(len(columns)))
                await connection.executemany(
                    f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({marks})", rows
                )
        await write_blocks(connection, self.altered)
        for segment, numbers in self.trimmed.items():
            await _trim_changes(connection, segment, numbers, self._batch.position)
        for task_id, output in self.outputs.items():
            segment = self._ledger.segments.of(task_id)
            await connection.execute(
                f"UPDATE cronoq_ends_{segment} SET content_type = $3, output = $4 "
                f"WHERE {reads.listed_ends(segment)}",
                *id_ranges([signed(task_id)]),
                output.content_type or None,
                output.output,
            )

    async def _take_back(self, connection: Connection) -> None:
        """Removes the ends of tasks that live again, or have ended again since."""
        if not self.returned:
            return
        missing = set(self.returned)
        for segment, ids in self._ledger.segments.by_segment(self.returned).items():
            rows = await connection.fetch(
                f"DELETE FROM cronoq_ends_{segment} "
                f"WHERE {reads.listed_ends(segment)} RETURNING id",
                *id_ranges([signed(i) for i in ids]),
            )
            missing -= {unsigned(number) for (number,) in rows}
        if missing:
            task_id = min(missing)
            raise Rejected(f"task {task_id} does not exist", "StatusChanged", task_id, "task_id")


async def _trim_changes(
    connection: Connection, segment: int, numbers: list[int], before: int
) -> None:
    table = f"cronoq_changes_{segment}"
    await connection.execute(
        f"DELETE FROM {table} WHERE ctid = ANY(ARRAY(SELECT c.ctid "
        f"FROM unnest($1::text::bigint[]) w (id) CROSS JOIN LATERAL (SELECT ctid FROM {table} "
        "WHERE id = w.id AND position < $2 ORDER BY position DESC LIMIT 1) c))",
        id_array(numbers),
        before,
    )


async def _keep_filter(connection: Connection, ledger: Ledger) -> None:
    """Stores which keys the segment may hold that has just been filled, if that is known."""
    full = ledger.segments.newest
    keys = ledger.segments.filters.get(full)
    if keys is not None:
        await connection.execute(
            "UPDATE cronoq_segments SET keys = $1 WHERE segment = $2", keys.stored(), full
        )


async def write_blocks(connection: Connection, altered: dict[int, int]) -> None:
    """Writes the blocks that change, within the transaction that is open."""
    alive = [(block, block_bytes(bits)) for block, bits in altered.items() if bits]
    empty = [block for block, bits in altered.items() if not bits]
    if alive:
        await connection.execute(
            "INSERT INTO cronoq_blocks (block, alive) SELECT * FROM unnest($1::bigint[], "
            "$2::bytea[]) ON CONFLICT (block) DO UPDATE SET alive = EXCLUDED.alive",
            *map(list, zip(*alive, strict=True)),
        )
    if empty:
        await connection.execute("DELETE FROM cronoq_blocks WHERE block = ANY($1)", empty)


async def write_journals(connection: Connection, appended: list[JournalAppended]) -> None:
    """Appends rows to journals."""
    await drop_journals(connection, begun(appended))
    ids, numbers, entries = zip(*journal_rows(appended), strict=True)
    await connection.execute(
        "INSERT INTO cronoq_journals (id, number, entry) "
        "SELECT * FROM unnest($1::text::bigint[], $2::text::bigint[], $3::bytea[]) "
        "ON CONFLICT (id, number) DO UPDATE SET entry = EXCLUDED.entry",
        id_array(list(ids)),
        id_array(list(numbers)),
        entries,
    )


async def drop_journals(connection: Connection, numbers: list[int]) -> None:
    """Removes the journals of these (signed) ids."""
    if numbers:
        await connection.execute(
            "DELETE FROM cronoq_journals WHERE id = ANY($1::text::bigint[])", id_array(numbers)
        )


Setting = (
    ScheduleSaved
    | ScheduleRemoved
    | PoolPaused
    | ResourceResized
    | BucketsSaved
    | TreesChanged
    | DeclarationsChanged
    | HoldSaved
    | HoldRemoved
)


async def write_setting(connection: Connection, mutation: Setting) -> None:
    """Writes what was set at run time."""
    match mutation:
        case ScheduleSaved(schedule):
            blob = encode_schedule(schedule)
            await connection.execute(
                "INSERT INTO cronoq_schedules (name, schedule) VALUES ($1, $2) ON CONFLICT (name) "
                "DO UPDATE SET schedule = EXCLUDED.schedule, quarantined = NULL",
                schedule.spec.name,
                blob,
            )
        case ScheduleRemoved(name):
            await connection.execute("DELETE FROM cronoq_schedules WHERE name = $1", name)
        case PoolPaused(pool, True):
            await connection.execute(
                "INSERT INTO cronoq_paused_pools (pool) VALUES ($1) ON CONFLICT DO NOTHING", pool
            )
        case PoolPaused(pool, _):
            await connection.execute("DELETE FROM cronoq_paused_pools WHERE pool = $1", pool)
        case ResourceResized() if mutation.configured == RESIZE_ENDED:
            await connection.execute("DELETE FROM cronoq_resized WHERE name = $1", mutation.name)
        case ResourceResized():
            await connection.execute(
                "INSERT INTO cronoq_resized (name, resized) VALUES ($1, $2) ON CONFLICT (name) "
                "DO UPDATE SET resized = EXCLUDED.resized",
                mutation.name,
                msgspec.msgpack.encode(mutation),
            )
        case BucketsSaved(levels, full):
            await connection.execute(
                "WITH removed AS (DELETE FROM cronoq_buckets WHERE name = ANY($4::text[])) "
                "INSERT INTO cronoq_buckets (name, tokens, at) "
                "SELECT * FROM unnest($1::text[], $2::bigint[], $3::bigint[]) "
                "ON CONFLICT (name) DO UPDATE SET tokens = EXCLUDED.tokens, at = EXCLUDED.at",
                [level.name for level in levels],
                [level.tokens for level in levels],
                [level.at for level in levels],
                full,
            )
        case TreesChanged(saved, removed):
            rows = encode_tree_rows(saved)
            await connection.execute(
                "WITH removed AS (DELETE FROM cronoq_trees WHERE id = ANY($3::bigint[])) "
                "INSERT INTO cronoq_trees (id, state) "
                "SELECT * FROM unnest($1::bigint[], $2::bytea[]) "
                "ON CONFLICT (id) DO UPDATE SET state = EXCLUDED.state",
                [number for number, _ in rows],
                [blob for _, blob in rows],
                [signed(row_id) for row_id in removed],
            )
        case DeclarationsChanged(declared, keys):
            encoded = encode_declarations(declared)
            await connection.execute(
                "WITH removed AS (DELETE FROM cronoq_declarations WHERE name = ANY($3::text[])) "
                "INSERT INTO cronoq_declarations (name, content) "
                "SELECT * FROM unnest($1::text[], $2::bytea[]) "
                "ON CONFLICT (name) DO UPDATE SET content = EXCLUDED.content",
                [key for key, _ in encoded],
                [blob for _, blob in encoded],
                keys,
            )
        case HoldSaved(hold):
            await connection.execute(
                "INSERT INTO cronoq_holds (id, pool, tenant, sequence, at, position) "
                "VALUES ($1, $2, $3, $4, $5, $6) "
                "ON CONFLICT (id) DO UPDATE SET at = EXCLUDED.at, position = EXCLUDED.position",
                *(signed(hold.task_id), hold.pool, hold.tenant, hold.sequence, hold.at),
                signed(hold.position),
            )
        case HoldRemoved(task_id):
            await connection.execute("DELETE FROM cronoq_holds WHERE id = $1", signed(task_id))
