"""The SQLite store: one file on one host, written by one thread under a lease in that file.

Rules a change must keep:

1. The event loop never waits for the file. One thread writes and two read, each with its own
   connection; commits are one transaction.
2. The first statement of every writing transaction is one UPDATE of the leader row that matches
   epoch and holder, and for a commit the position before: it takes the write lock, renews the
   lease, and finds out about a successor.
3. A lease that expired and was not taken continues under the same epoch.
4. Nothing is committed to a file that is no longer at its path.

What may take a lease, how rows look, how a file is opened: `lease`, `rows`, `live`,
`new_keys`, `pruning`, `reads`, `file`.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from cronoq_server.engine.model import SECOND, Duration, Instant, TaskRef
from cronoq_server.engine.mutations import (
    JournalEntry,
    Output,
    RecoveredChunk,
    StatusChanged,
    StoredTask,
    TaskDeleted,
    TasksPruned,
    Tombstone,
)
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import leader_row
from cronoq_server.stores.base import (
    Batch,
    Capabilities,
    Fenced,
    FinishedPage,
    FinishedQuery,
    Leadership,
    Misconfigured,
    Rejected,
    ServerReport,
    TimeBase,
    Unavailable,
    Unusable,
)
from cronoq_server.stores.blocks import Blocks
from cronoq_server.stores.codec import encode_change, quarantined, signed, signed_list, unsigned
from cronoq_server.stores.forks import Lineage
from cronoq_server.stores.output_cache import CACHE_BYTES, OutputCache
from cronoq_server.stores.pages import fill
from cronoq_server.stores.recovery import (
    QUARANTINED,
    Parents,
    ended_within,
    largest_payload,
)
from cronoq_server.stores.sqlite import children, forks, live, new_keys, reads, tombstones
from cronoq_server.stores.sqlite.file import (
    SqliteSettings,
    schema_version,
    truncate_log,
)
from cronoq_server.stores.sqlite.guard import FileGuard, FileMoved, JournalLost
from cronoq_server.stores.sqlite.lease import (
    LeaseClock,
    LeaseObserver,
    LeaseRow,
    SystemLeaseClock,
    decode_holder,
    encode_holder,
)
from cronoq_server.stores.sqlite.planner import discard_statistics
from cronoq_server.stores.sqlite.pruning import Pruning, stored_sizes
from cronoq_server.stores.sqlite.rows import write_batch
from cronoq_server.stores.sqlite.servers import report_server
from cronoq_server.stores.sqlite.sql import SALVAGED
from cronoq_server.stores.sqlite.thread import DbThread, Work, checkpoint, transaction
from cronoq_server.stores.sqlite.vacuum import vacuum
from cronoq_server.stores.threads import in_thread

log = SafeLogger(__name__)

TRUNCATE_RETRY_S = 0.1

T = TypeVar("T")
Q = TypeVar("Q")


class SqliteLeadership:
    """One term on a file."""

    def __init__(
        self, store: SqliteStore, row: tuple[int, int, int | None], holder: str, blocks: Blocks
    ) -> None:
        self.epoch, self.position, highest = row
        self.high_water = 0 if highest is None else unsigned(highest)
        self.holder = holder
        self.lineage = Lineage()
        self.store_created = ""
        self.top = self.high_water
        self.blocks = blocks
        self.blocks_position = self.position
        self.unchecked = range(0) if highest is None else range(-(1 << 63), highest + 1)
        self.merge: new_keys.Merge | None = None
        self.renewed_at: Instant = 0
        self.truncated_at: Instant = 0
        self.statistics_checked_at: Instant = 0
        self.has_deleted = True  # an earlier leader may have
        self._store = store

    async def check(self) -> None:
        """See `Leadership.check`; renews the lease when it has become old."""
        await self._store.check(self)

    def assert_holds(self, db: sqlite3.Connection) -> None:
        """Confirms, within a transaction, that the term still holds.

        Raises:
            Fenced: It does not.
        """
        row = db.execute("SELECT epoch, holder FROM cronoq_leader").fetchone()
        leader_row.check_holder(row, self.epoch, self.holder)

    def checked(self, read: Work[T]) -> Work[T]:
        """Wraps a read in a transaction in which the term holds."""

        def look(db: sqlite3.Connection) -> T:
            with transaction(db, "DEFERRED"):
                self.assert_holds(db)
                return read(db)

        return look


class SqliteStore:
    """A handle on a file.

    Attributes:
        has_lost_commits: Whether it was closed with a removed log that it could not save.
    """

    def __init__(
        self,
        settings: SqliteSettings,
        *,
        clock: LeaseClock | None = None,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        """Creates a handle, which opens the file on first use.

        Args:
            settings: The file's location and options.
            clock: What leases are measured by; the machine's clocks by default.
            cache_bytes: Outputs kept in memory beside the file, in bytes.
        """
        self.has_lost_commits = False
        self._settings = settings
        self._clock = clock or SystemLeaseClock()
        self._guard = FileGuard(settings)
        self._has_worked = False
        self._writer = DbThread("cronoq-sqlite-writer", self._guard.connect_writer)
        self._reader = DbThread("cronoq-sqlite-reader", self._guard.connect_reader)
        self._loader = DbThread("cronoq-sqlite-loader", self._guard.connect_loader)
        self._observer = LeaseObserver(settings.lease_ttl, settings.lock_poll)
        self._cache = OutputCache(cache_bytes)
        self._has_more_to_prune = False

    @property
    def capabilities(self) -> Capabilities:
        """See `Store.capabilities`."""
        return Capabilities(
            survives_restart=True,
            spans_hosts=False,
            remembers=True,
            journals=True,
            searches=True,
            holds=True,
            replaces_keys=True,
            buckets=True,
            trees=True,
            declarations=True,
            tombstones=True,
            children=True,
        )

    # --- the lease -------------------------------------------------------------------------------

    async def acquire_leadership(
        self, holder: str, now: Instant, time_base: TimeBase
    ) -> Leadership | None:
        """See `Store.acquire_leadership`."""
        time_base.require_unix()
        try:
            term = await self._writer.run(lambda db: self._acquire(db, holder, now))
        except Misconfigured as error:
            if self._has_worked:
                raise Unavailable(str(error)) from error
            raise
        self._has_worked = True
        if term is not None:
            self._cache.clear()
            self._observer.forget()
        return term

    def _acquire(self, db: sqlite3.Connection, holder: str, since: Instant) -> Leadership | None:
        settings, clock = self._settings, self._clock
        self._guard.verify_before_leading(db)
        seen = read_lease(db)
        if not self._observer.may_take(seen, clock.wall(), clock.mono()):
            try:
                _check_compatible(db, settings.shard)
            except Unusable as error:  # ends a running standby only when its turn comes
                raise Misconfigured(str(error)) from error
            return None
        with transaction(db):
            if read_lease(db) != seen:
                return None  # another process took the lease between the read and the lock
            _check_compatible(db, settings.shard)
            db.execute(
                "INSERT OR IGNORE INTO cronoq_identity (one, shard) VALUES (1, ?)",
                (settings.shard,),
            )
            # Formatted as by PostgreSQL, so that an outbox's pin outlasts `copy-store`.
            (created,) = db.execute(
                "SELECT strftime('%Y-%m-%d %H:%M:%f000', applied_at) "
                "FROM cronoq_schema_version ORDER BY version LIMIT 1"
            ).fetchone()
            lineage = forks.take_over(db, settings.shard, since, created)
            row = db.execute(
                "UPDATE cronoq_leader SET epoch = epoch + 1, holder = ?, expires_at = ?, "
                "renewals = renewals + 1, process = ?, since = ? WHERE one = 1 "
                "RETURNING epoch, position, high_water",
                (
                    holder,
                    clock.wall() + settings.lease_ttl,
                    encode_holder(settings.lease_ttl),
                    since,
                ),
            ).fetchone()
            blocks = live.take_over(db)
            discard_statistics(db)
        term = SqliteLeadership(self, row, holder, blocks)
        term.lineage, term.store_created = lineage, created
        term.renewed_at = term.truncated_at = term.statistics_checked_at = clock.mono()
        return term

    async def check(self, term: SqliteLeadership) -> None:
        """See `Leadership.check`."""
        if self._clock.mono() - term.renewed_at < self._settings.lease_renew:
            await self._reader.run(term.assert_holds)
        else:
            await self._writer.run(lambda db: self._renew(db, term))

    def _renew(self, db: sqlite3.Connection, term: SqliteLeadership) -> None:
        clock = self._clock
        began = clock.mono()
        with self._guarded_transaction(db, term):
            self._fence(db, term)
        term.renewed_at = began
        self._erase_from_log(db, term)

    def _erase_from_log(self, db: sqlite3.Connection, term: SqliteLeadership) -> None:
        """Empties the log after a deletion, at most once per renewal: it holds the old pages."""
        now = self._clock.mono()
        if term.has_deleted and now - term.truncated_at >= self._settings.lease_renew:
            term.truncated_at = now
            term.has_deleted = not truncate_log(db, self._settings)

    @contextmanager
    def _guarded_transaction(
        self, db: sqlite3.Connection, term: SqliteLeadership
    ) -> Iterator[None]:
        """A write transaction, provided that the files are still in place.

        Raises:
            Fenced: They are not; the term is over.
        """
        try:
            self._guard.verify()
        except (FileMoved, JournalLost) as error:
            if self._guard.has_orphaned_log():  # A checkpoint would discard its commits.
                self._guard.mark_orphaned_log()
                risk = "recent commits are only in the write-ahead log, which fits no other file"
                raise Fenced(f"{error}; {risk}") from error
            if self._guard.has_foreign_journal():
                if self._guard.has_lost_log():
                    loss = "another program has begun a new log, so recent commits may be lost"
                    raise Fenced(f"{error}; {loss}") from error
            elif cause := _save_log(db, term):
                risk = "recent commits may be only in the write-ahead log, so keep it"
                raise Fenced(f"{error}; {risk}: the checkpoint failed: {cause}") from error
            raise Fenced(str(error)) from error
        with transaction(db):
            yield
            now = self._clock.mono()
            if now - term.statistics_checked_at >= self._settings.lease_renew:
                term.statistics_checked_at = now
                discard_statistics(db)

    def _fence(self, db: sqlite3.Connection, term: SqliteLeadership) -> None:
        """First statement of a transaction other than a commit.

        Raises:
            Fenced: The term is over.
        """
        found = db.execute(
            "UPDATE cronoq_leader SET expires_at = ?, renewals = renewals + 1 "
            "WHERE one = 1 AND epoch = ? AND holder = ?",
            (self._clock.wall() + self._settings.lease_ttl, term.epoch, term.holder),
        )
        if not found.rowcount:
            term.assert_holds(db)

    async def release_leadership(self, leadership: Leadership) -> None:
        """See `Store.release_leadership`."""
        term = _term(leadership)

        def release(db: sqlite3.Connection) -> None:
            with suppress(Fenced):
                with self._guarded_transaction(db, term):
                    _release(db, term)
                if term.has_deleted:  # Closing empties the log only for the last connection.
                    truncate_log(db, self._settings)

        await self._writer.run(release)

    # --- rewriting -------------------------------------------------------------------------------

    async def rewrite(self, leadership: Leadership, commit_timeout_s: float) -> None:
        """See `FileStore.rewrite`."""
        term, settings = _term(leadership), self._settings
        await self._writer.run(lambda db: self._rewrite(db, term, commit_timeout_s))
        ends_at = time.monotonic() + settings.busy_timeout / SECOND
        while not await self._writer.run(partial(truncate_log, settings=settings)):
            if time.monotonic() >= ends_at:
                raise Unavailable(
                    f"{settings.path} keeps its old pages while a reader, such as a backup, has "
                    "a transaction open: try again when that has ended"
                )
            await asyncio.sleep(TRUNCATE_RETRY_S)

    def _rewrite(self, db: sqlite3.Connection, term: SqliteLeadership, within_s: float) -> None:
        """Lengthens the lease meanwhile: it cannot be renewed, and a standby would take it."""
        ttl = self._settings.lease_ttl
        self._set_lease(db, term, ttl + round(2 * within_s * SECOND))
        try:
            term.has_deleted = True
            vacuum(db, self._guard.path, within_s)
        finally:
            self._set_lease(db, term, ttl)

    def _set_lease(self, db: sqlite3.Connection, term: SqliteLeadership, ttl: Duration) -> None:
        with self._guarded_transaction(db, term):
            self._fence(db, term)
            db.execute(
                "UPDATE cronoq_leader SET expires_at = ?, process = ?",
                (self._clock.wall() + ttl, encode_holder(ttl)),
            )

    # --- commits ---------------------------------------------------------------------------------

    async def commit(self, leadership: Leadership, batch: Batch) -> None:
        """See `Store.commit`."""
        term = _term(leadership)
        gone = await self._writer.run(lambda db: self._commit(db, term, batch))
        if gone is None:  # a repeated commit does not report its removals again
            self._cache.clear()
            return
        self._cache.put(batch.outputs.values())
        for task_id in gone:
            self._cache.drop(task_id)

    def _commit(
        self, db: sqlite3.Connection, term: SqliteLeadership, batch: Batch
    ) -> list[int] | None:
        began = self._clock.mono()
        top = max(term.top, batch.high_water)
        term.has_deleted |= any(isinstance(mutation, TaskDeleted) for mutation in batch.others)
        try:
            with self._guarded_transaction(db, term):
                is_new = self._claim(db, term, batch.position, top)
                if term.blocks_position < batch.position - is_new:  # a commit seemed to fail
                    term.blocks, term.blocks_position = live.take_over(db), batch.position - is_new
                    term.merge = None
                if not is_new:
                    term.top = top
                    return None
                altered, deferred = write_batch(db, batch, term.top, term.blocks)
                merge = new_keys.advance(db, term.merge, deferred) if deferred else term.merge
                pruning = Pruning(db, term.unchecked)
                if batch.others:
                    pruning.run(batch.others)
        except sqlite3.IntegrityError as error:
            raise Rejected(f"a constraint of the file forbids it: {error}", "Batch") from error
        except (sqlite3.DataError, OverflowError, UnicodeError) as error:
            raise Rejected(f"a value does not fit: {error}", "Batch") from error
        term.top = top
        term.merge = merge
        term.blocks.apply(altered)
        term.blocks_position = batch.position
        term.renewed_at = began
        term.unchecked = pruning.unchecked
        if any(isinstance(mutation, TasksPruned) for mutation in batch.others):
            self._has_more_to_prune = pruning.is_behind
        self._erase_from_log(db, term)
        return pruning.gone

    def has_more_to_prune(self) -> bool:
        """See `PruneProgress.has_more_to_prune`."""
        return self._has_more_to_prune

    def _claim(
        self, db: sqlite3.Connection, term: SqliteLeadership, position: int, top: int
    ) -> bool:
        """First statement of a commit; returns whether the batch still has to be written.

        Raises:
            Fenced: The term is over.
            Rejected: Batches before this one are missing.
        """
        found = db.execute(
            "UPDATE cronoq_leader SET position = ?, high_water = ?, expires_at = ?, "
            "renewals = renewals + 1 WHERE one = 1 AND epoch = ? AND holder = ? AND position = ?",
            (
                position,
                signed(top) if top else None,
                self._clock.wall() + self._settings.lease_ttl,
                term.epoch,
                term.holder,
                position - 1,
            ),
        )
        if found.rowcount:
            return True
        term.assert_holds(db)
        (last,) = db.execute("SELECT position FROM cronoq_leader").fetchone()
        if last < position:
            raise Rejected(f"batch {position} does not follow {last}", "Batch")
        return False

    # --- recovery --------------------------------------------------------------------------------

    def recover(self, leadership: Leadership, horizon: Instant) -> AsyncIterator[RecoveredChunk]:
        """See `Store.recover`."""
        return self.recover_within(leadership, horizon, lambda: sys.maxsize)

    async def recover_within(
        self, leadership: Leadership, horizon: Instant, room: Callable[[], int]
    ) -> AsyncIterator[RecoveredChunk]:
        """See `PayloadStore.recover_within`."""
        term = _term(leadership)
        yield await self._read(term, reads.settings)
        parents = Parents()
        async for tasks in self._live(term, room):
            parents.note(tasks)
            yield RecoveredChunk(live=tuple(tasks))
        for query in parents.queries():
            page = await self._read(term, partial(reads.named, query=query))
            yield RecoveredChunk(parents=tuple(page.tasks))
        rest: tuple[int, int] | None = ((1 << 63) - 1, (1 << 63) - 1)
        while rest is not None:
            ended, rest = await self._read(term, partial(reads.ends_before, place=rest))
            finished, goes_on = ended_within(ended, horizon)
            yield RecoveredChunk(finished=finished)
            if not goes_on:
                return

    async def _live(
        self, term: SqliteLeadership, room: Callable[[], int]
    ) -> AsyncIterator[list[StoredTask]]:
        for low in (0, 1 << 63):  # within each half, signed ids ascend too
            for ids in term.blocks.chunks(reads.LIVE_CHUNK, low, low + (1 << 63)):
                numbers = signed_list(ids) if low else ids
                while numbers:
                    read = partial(reads.live, numbers=numbers, largest=largest_payload(room()))
                    # Each page is read once, so it would only fill the reader's large cache.
                    tasks, broken, count = await self._loader.run(term.checked(read))
                    await self._quarantine(term, broken)
                    numbers = numbers[count:]
                    yield tasks

    async def _read(self, term: SqliteLeadership, work: Callable[[sqlite3.Connection], T]) -> T:
        return await self._reader.run(term.checked(work))

    async def _quarantine(self, term: SqliteLeadership, ids: list[int]) -> None:
        """Quarantines live tasks that cannot be read: they end as failed, and keep their data."""
        if not ids:
            return
        log.error("tasks that cannot be read were set aside: %s", ids, extra=QUARANTINED)

        def end(db: sqlite3.Connection) -> None:
            at = self._clock.wall()
            with self._guarded_transaction(db, term):
                self._fence(db, term)
                (position,) = db.execute("SELECT position FROM cronoq_leader").fetchone()
                numbers = signed_list(ids)
                last = live.last_changes(db, numbers)
                for number in numbers:
                    change = quarantined(unsigned(number), at)
                    db.execute(
                        "INSERT OR REPLACE INTO cronoq_ends "
                        "(id, position, at, status, change, content_type, output) "
                        "VALUES (?, ?, ?, ?, ?, ?, ?)",
                        # It belongs to the next batch: no reader can have passed that yet.
                        (
                            number,
                            position + 1,
                            at,
                            change.status,
                            encode_change(change),
                            SALVAGED,
                            last.get(number),
                        ),
                    )
                altered = live.write_blocks(db, term.blocks, (), ids)
            term.blocks.apply(altered)

        await self._writer.run(end)

    # --- lookups ---------------------------------------------------------------------------------

    async def load_outputs(self, ids: Sequence[int]) -> dict[int, Output]:
        """See `Store.load_outputs`."""
        found, missing = self._cache.split(ids)
        if missing:
            found |= await self._reader.run(lambda db: reads.outputs(db, missing))
        return found

    async def load_outputs_within(
        self, ids: Sequence[int], max_bytes: int
    ) -> tuple[dict[int, Output], set[int]]:
        """See `MeasuringStore.load_outputs_within`."""
        found, missing = self._cache.split(ids)
        if not missing:
            return found, set()
        read = partial(reads.outputs_within, ids=missing, max_bytes=max_bytes)
        loaded, left = await self._reader.run(read)
        return found | loaded, left

    async def measure_finished(self, query: FinishedQuery) -> dict[TaskRef, int]:
        """See `MeasuringStore.measure_finished`."""
        return await self._reader.run(partial(reads.sizes, query=query))

    async def measure_stored(self, ids: Sequence[int]) -> dict[int, int]:
        """See `MeasuringStore.measure_stored`."""
        found = await self._reader.run(partial(stored_sizes, numbers=signed_list(ids)))
        return {unsigned(number): size for number, size in found.items()}

    async def find_finished(self, query: FinishedQuery) -> FinishedPage:
        """See `Store.find_finished`."""
        if query.ids or query.keys:
            return await self._reader.run(partial(reads.named, query=query))
        return await fill(query, partial(self._look_up, reads.page))

    async def load_tombstones(self, ids: Sequence[int]) -> list[Tombstone]:
        """See `TombstoneStore.load_tombstones`."""
        return await self._reader.run(lambda db: tombstones.load(db, ids))

    async def find_tombstones(self, position: int, after: int, limit: int) -> list[Tombstone]:
        """See `TombstoneStore.find_tombstones`."""
        return await self._reader.run(lambda db: tombstones.find(db, position, after, limit))

    async def load_children(self, ids: Sequence[int], limit: int) -> dict[int, list[int]]:
        """See `ChildStore.load_children`."""
        return await self._reader.run(lambda db: children.load(db, ids, limit))

    async def load_journal(self, task_id: int) -> list[JournalEntry]:
        """See `JournalStore.load_journal`."""
        return await self._reader.run(lambda db: reads.journal(db, task_id))

    async def load_tasks(self, ids: Sequence[int]) -> list[StoredTask]:
        """See `Store.load_tasks`; leases wait for this, so it does not queue behind searches."""
        return await self._loader.run(_in_snapshot(reads.tasks, ids))

    async def load_payloads(self, ids: Sequence[int]) -> dict[int, bytes]:
        """See `PayloadStore.load_payloads`."""
        return await self._loader.run(partial(reads.payloads, ids=ids))

    async def load_changes(self, ids: Sequence[int]) -> dict[int, StatusChanged]:
        """See `ChangeStore.load_changes`."""
        return await self._loader.run(_in_snapshot(reads.changes, ids))

    async def _look_up(self, read: Callable[[sqlite3.Connection, Q], T], wanted: Q) -> T:
        return await self._reader.run(_in_snapshot(read, wanted))

    async def report_server(self, name: str, report: bytes | None) -> list[ServerReport]:
        """See `ServerRegistry.report_server`."""
        if not self._has_worked:
            raise Unavailable("the store was not opened yet")
        try:
            return await in_thread(lambda: report_server(self._settings.path, name, report))
        except OSError as error:
            raise Unavailable(str(error)) from error

    async def close(self) -> None:
        """See `Store.close`; a lease that was not released runs out, or dies with the process."""
        await self._loader.close()
        await self._reader.close()
        try:
            if self._writer.is_connected:
                with suppress(Unavailable):
                    await self._writer.run(self._save_before_closing)
        finally:
            await self._writer.close()

    def _save_before_closing(self, db: sqlite3.Connection) -> None:
        guard = self._guard
        why = guard.save_lost_log(db)
        if guard.has_lost_log() and guard.has_foreign_journal():
            why = "another program has begun a new log"
        if why:
            self.has_lost_commits = True
            log.error(
                "the log of %s was removed and could not be saved (%s): recent commits may be "
                "lost and the database damaged",
                guard.path,
                why,
                extra={"action": "store_log_lost"},
            )


def _in_snapshot[Q, T](
    read: Callable[[sqlite3.Connection, Q], T], wanted: Q
) -> Callable[[sqlite3.Connection], T]:
    def look(db: sqlite3.Connection) -> T:
        with transaction(db, "DEFERRED"):
            return read(db, wanted)

    return look


def _term(leadership: Leadership) -> SqliteLeadership:
    assert isinstance(leadership, SqliteLeadership), leadership
    return leadership


def read_lease(db: sqlite3.Connection) -> LeaseRow:
    """The lease in the leader row."""
    found = db.execute("SELECT epoch, holder, expires_at, renewals, process FROM cronoq_leader")
    epoch, holder, expires_at, renewals, process = leader_row.required(found.fetchone())
    return LeaseRow(epoch, holder, expires_at, renewals, *decode_holder(process))


def _save_log(db: sqlite3.Connection, term: SqliteLeadership) -> str:
    """Releases the lease and checkpoints; returns why that failed, or an empty string.

    Acknowledged commits may be only in the log, which is now separated from the database. The open
    descriptors still reach both.
    """
    try:
        with transaction(db):
            _release(db, term)
    except sqlite3.Error as error:
        return str(error)
    return checkpoint(db)


def _release(db: sqlite3.Connection, term: SqliteLeadership) -> None:
    db.execute(
        "UPDATE cronoq_leader SET holder = NULL, expires_at = 0, process = NULL "
        "WHERE one = 1 AND epoch = ? AND holder = ?",
        (term.epoch, term.holder),
    )


def _check_compatible(db: sqlite3.Connection, shard: int | None) -> None:
    """Raises `Unusable` if the tables are newer than this build, or another shard's."""
    schema_version(db)
    leader_row.check_shard(db.execute("SELECT shard FROM cronoq_identity").fetchone(), shard)
