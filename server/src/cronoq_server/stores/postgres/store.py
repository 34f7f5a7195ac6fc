"""The PostgreSQL store: one schema, shared by replicas on any number of hosts.

Rules a change must keep:

1. A commit is one transaction over one connection. Its first statement is one UPDATE of the leader
   row that matches epoch, holder and the position before.
2. A term lives as long as the session that holds the lock, and no longer than its row says.
3. The ledger follows the database, never leads it: after an outcome that was unknown it is
   reloaded.
4. Only rare operations work row by row.
5. A term stays on the instance on which it began. It ends when any new connection reaches another,
   and the leader opens one regularly to find out.

Sessions and errors, the lock, rows, pruning, lookups: `session`, `leader`, `rows`,
`pruning`, `quarantine`, `reads`. Failovers of the database: `hosts`, `forks`.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from typing import Any, TypeVar

from cronoq_server.engine.model import SECOND, Instant, TaskRef
from cronoq_server.engine.mutations import (
    ChildLinked,
    JournalEntry,
    KeysReplaced,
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
    StoreError,
    TimeBase,
    Unavailable,
    Unusable,
)
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.forks import Fork, Lineage
from cronoq_server.stores.migrations import MIGRATING
from cronoq_server.stores.output_cache import CACHE_BYTES, OutputCache
from cronoq_server.stores.pages import fill
from cronoq_server.stores.postgres import (
    children,
    partitions,
    reads,
    samples,
    single_statement,
    sizes,
    tombstones,
)
from cronoq_server.stores.postgres.forks import (
    SeenTerm,
    Witness,
    origin_changes,
    read_forks,
    update_origin,
)
from cronoq_server.stores.postgres.hosts import Instance, Location, Route, store_locations
from cronoq_server.stores.postgres.leader import (
    LockSession,
    beginning_term,
    check_compatible,
    has_leader,
    is_outdated,
    migrate,
    read_epoch,
)
from cronoq_server.stores.postgres.ledger import Ledger, Segments
from cronoq_server.stores.postgres.partitions import index_failures, unindexed
from cronoq_server.stores.postgres.pool import ConnectionPool, shortage_of
from cronoq_server.stores.postgres.preflight import (
    check_policies,
    check_privileges,
    check_same_database,
    check_writable,
)
from cronoq_server.stores.postgres.proxies import retire
from cronoq_server.stores.postgres.pruning import Pruning
from cronoq_server.stores.postgres.publications import Publications
from cronoq_server.stores.postgres.quarantine import quarantine_tasks
from cronoq_server.stores.postgres.refiltering import rebuild_some
from cronoq_server.stores.postgres.rows import (
    Plan,
    Setting,
    drop_journals,
    write_journals,
    write_setting,
)
from cronoq_server.stores.postgres.servers import report_server
from cronoq_server.stores.postgres.session import (
    Connection,
    ManagedConnection,
    Pooled,
    PostgresSettings,
    TooManyConnections,
    commit,
    literal,
    lock_key,
    open_session,
    prepared,
    routes_differ,
    session_name,
    survey,
    transaction,
)
from cronoq_server.stores.postgres.stalled import end_stalled
from cronoq_server.stores.postgres.url import parse_url
from cronoq_server.stores.recovery import (
    QUARANTINED,
    Parents,
    ended_within,
    largest_payload,
    read_ahead,
    read_overlapped,
)

log = SafeLogger(__name__)

T = TypeVar("T")

_POLLS_PER_PREFLIGHT = 10
_PROBES_PER_PUBLICATION_CHECK = 20
_KEEPALIVES_PER_PROBE = 3
_MOVED = "a new connection has reached another database"
_RIVALS = (
    "several hosts of the URL are writable, and their timelines do not tell which is the later "
    "primary: stop the former one, or remove it from the URL"
)
_NEWEST = ((1 << 63) - 1, (1 << 63) - 1)


class PostgresLeadership:
    """One term in a schema."""

    def __init__(
        self, store: PostgresStore, seen: SeenTerm, lineage: Lineage, holder: str, ledger: Ledger
    ) -> None:
        self.epoch = seen.epoch
        self.seen = seen
        self.lineage = lineage
        self.store_created = ""
        self.end = "its lock session is gone"
        self.holder = holder
        self.position = ledger.position
        self.high_water = ledger.top
        self.ledger = ledger
        self._store = store

    async def check(self) -> None:
        """See `Leadership.check`."""
        await self._store.check(self)

    async def assert_holds(self, db: Connection) -> None:
        """Confirms that the row still names this term.

        Raises:
            Fenced: It does not.
        """
        row = await db.fetchrow("SELECT epoch, holder FROM cronoq_leader WHERE one = 1")
        leader_row.check_holder(row, self.epoch, self.holder)


class PostgresStore:
    """A handle on a schema."""

    def __init__(self, settings: PostgresSettings, *, cache_bytes: int = CACHE_BYTES) -> None:
        """Creates a handle, which connects on first use.

        Args:
            settings: Where the database is and how it is used.
            cache_bytes: Outputs kept in memory beside the database, in bytes.
        """
        self._settings = settings
        self._url = settings.url
        self._session = LockSession(settings)
        # Stopping a commit's wait for a standby would show it to readers before it is replicated.
        self._writer = ManagedConnection(self._connect, stops_statements=False)
        self._shortage = shortage_of(settings)
        self._reader = ConnectionPool(self._connect, settings.connections_max - 2, self._shortage)
        self._cache = OutputCache(cache_bytes)
        self._term: PostgresLeadership | None = None
        self._segments: Segments | None = None
        self._epoch: int | None = None
        self._migrated_on: Instance | None = None
        self._publications = Publications(settings.schema)
        self._is_indexed = False
        self._has_worked = False
        self._takeover_failure: str | None = None
        self._has_more_to_prune = False
        self._preflight_due: Instant = 0
        self._witness = Witness()
        self._instance: Instance | None = None
        self._route = Route()
        self._probing: asyncio.Task[None] | None = None

    @property
    def forks(self) -> tuple[Fork, ...]:
        """The store's forks, as this server last read them."""
        return self._witness.forks

    @property
    def capabilities(self) -> Capabilities:
        """See `Store.capabilities`."""
        return Capabilities(
            survives_restart=True,
            spans_hosts=True,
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

    async def _connect(self) -> Connection:
        settings = self._settings
        name = session_name(settings.schema, self._epoch)
        try:
            session = await open_session(settings, self._url, name)
        except Pooled:
            if settings.lock_url in ("", self._url):
                raise
            if await routes_differ(settings):  # No refusal: a pooler may lag behind a failover.
                log.error(
                    "store.lock_url and store.url lead to different databases; lock_url's is used",
                    extra={"action": "routes_differ"},
                )
            log.warning(
                "store.url leads through a pooler: store.lock_url is used for everything",
                extra={"action": "pooler_avoided"},
            )
            self._url = settings.lock_url
            session = await open_session(settings, self._url, name)
        connection, _, instance, self._route = session
        async with prepared(connection):
            await connection.execute(reads.PLANNING, timeout=settings.session_timeout / SECOND)
            self._arrive_at(instance)
        return connection

    def _arrive_at(self, instance: Instance) -> None:
        """Leaves the instance that the other connections lead to, if this is another.

        Raises:
            Unavailable: That has ended a term, which must not read from this instance.
        """
        before, self._instance = self._instance, instance
        if before in (None, instance):
            return
        self._preflight_due = 0
        self._writer.drop()
        self._reader.drop()
        if (term := self._term) is not None:
            term.end = _MOVED
            self._lose(term)
            raise Unavailable(_MOVED)
        if self._session.instance != instance:
            self._session.close()

    # --- leadership ------------------------------------------------------------------------------

    async def acquire_leadership(
        self, holder: str, now: Instant, time_base: TimeBase
    ) -> Leadership | None:
        """See `Store.acquire_leadership`."""
        time_base.require_unix()
        try:
            term = await self._acquire(holder, now)
        except StoreError as error:
            self._preflight_due = 0
            if isinstance(error, TooManyConnections):
                self._make_room()
            if self._has_worked and isinstance(error, Misconfigured):
                raise Unavailable(str(error)) from error
            raise
        self._has_worked = True
        return term

    async def _acquire(self, holder: str, now: Instant) -> Leadership | None:
        settings, session = self._settings, self._session
        if self._term is not None and await self._still_leads(self._term):
            return None  # this handle already leads, and requesting the lock would grant it again
        self._epoch = None  # or its new sessions would pass for those of a leader
        is_due = time.monotonic_ns() >= self._preflight_due
        if is_due:
            await self._preflight()
            self._preflight_due = time.monotonic_ns() + _POLLS_PER_PREFLIGHT * settings.lock_poll
        if not await session.take():
            try:
                async with self._time_limit():
                    if is_due:
                        await session.run(partial(check_compatible, shard=settings.shard))
                    await session.run(
                        lambda db: self._witness.observe(
                            db, instance=session.instance, shard=settings.shard, reads_forks=is_due
                        )
                    )
                    if self._witness.needs_fork:
                        await session.run(
                            lambda db: self._witness.fork(db, session.instance, settings.shard, now)
                        )
                    await self._recheck_failed_takeover()
            except Unusable as error:  # ends a running standby only when its turn comes
                raise Misconfigured(str(error)) from error
            return None
        try:
            if not is_due:  # the last leader may have left this primary for a later one
                await self._survey(settings.keepalive / SECOND)
            term = await self._begin(holder, now)
        except BaseException:
            session.close()
            raise
        self._term = term
        self._stop_probing()
        self._probing = asyncio.create_task(self._probe(term), name="database probe")
        self._segments = term.ledger.segments
        self._cache.clear()
        return term

    async def _recheck_failed_takeover(self) -> None:
        """Repeats its error until a server leads: the lock's holder may be stuck the same way."""
        if (failure := self._takeover_failure) is None:
            return
        if not await self._writer.run(partial(has_leader, schema=self._settings.schema)):
            raise Unavailable(failure)
        self._takeover_failure = None

    async def _preflight(self) -> None:
        """Checks that this replica could lead, and migrates the tables once on each primary."""
        settings, session = self._settings, self._session

        async def check(db: Connection) -> None:
            await check_writable(db)
            name = session_name(settings.schema, None)
            locks = [lock_key(settings.schema, purpose) for purpose in ("leader", "migrations")]
            await end_stalled(db, name, settings.commit_timeout, holding=locks)
            if settings.lock_url:
                await check_same_database(db, session)
            # A refused store is not migrated.
            await check_policies(db, settings.schema, is_trusted=settings.trust_row_policies)
            # A promoted replica may lack the migration. A store that is gone is not created anew.
            instance, migrated_on = self._instance, self._migrated_on
            if migrated_on is None or (instance != migrated_on and await is_outdated(db)):
                if await is_outdated(db):
                    await check_privileges(db, settings.schema, is_migrated=False)
                await session.run(lambda direct: migrate(direct, settings.schema, session.instance))
                await self._publications.warn_of_new(db)
                # An event trigger may secure new tables.
                await check_policies(db, settings.schema, is_trusted=settings.trust_row_policies)
            self._migrated_on = instance
            await check_privileges(db, settings.schema)
            await read_epoch(db)

        await self._survey(settings.keepalive / SECOND)
        self._writer.drop()  # an open connection outlives a revoked login
        async with self._time_limit():
            await self._writer.run(check)
        if not self._is_indexed:
            self._is_indexed = True
            await self._index_segments()

    async def _survey(self, timeout_s: float) -> None:
        urls = {self._url, self._settings.lock_url} - {""}
        await asyncio.gather(*(survey(self._settings, url, timeout_s) for url in urls))

    async def _index_segments(self) -> None:
        """Indexes the failures in older segments. Only speed depends on it, so it may fail."""
        index = partial(index_failures, schema=self._settings.schema)
        try:
            async with self._time_limit():
                segments = await self._writer.run(unindexed)
            for count, segment in enumerate(segments, 1):
                async with self._time_limit():
                    await self._writer.run(partial(index, segment=segment))
                if len(segments) > 1:
                    log.info("indexed %d of %d segments", count, len(segments), extra=MIGRATING)
        except Unavailable as error:
            log.warning("indexing resumes at the next start: %s", str(error), extra=MIGRATING)

    @asynccontextmanager
    async def _time_limit(self) -> AsyncIterator[None]:
        """Bounds what `statement_timeout` does not: a silent server, a wait for replication."""
        limit = self._settings.session_timeout + self._settings.commit_timeout
        try:
            async with asyncio.timeout(limit / SECOND):
                yield
        except TimeoutError as error:
            raise Unavailable("PostgreSQL or its synchronous standby did not answer") from error

    async def _still_leads(self, term: PostgresLeadership) -> bool:
        try:
            await self._session.check()
        except Fenced:
            self._lose(term)
            return False
        return True

    async def _begin(self, holder: str, since: Instant) -> PostgresLeadership:
        """Increments the epoch, and names the sessions after it."""
        settings, session = self._settings, self._session
        begun: list[tuple[SeenTerm, Lineage]] = []

        async def begin(db: Connection) -> None:
            async with beginning_term(db, settings):
                begun.append(
                    await self._witness.begin_term(db, instance, settings.shard, holder, since)
                )

        # A standby's lock session can be older than the last failover.
        self._writer.drop()
        await self._writer.run(check_writable)
        if (instance := session.instance) != self._instance or not session.is_held:
            raise Unavailable(_MOVED)
        if instance in self._route.rivals:
            raise Unavailable(_RIVALS)
        try:
            async with self._time_limit():
                await session.run(begin)
        except Unavailable as error:
            self._takeover_failure = str(error)
            raise
        self._takeover_failure = None
        seen, lineage = begun[0]
        self._epoch = seen.epoch
        self._writer.drop()
        self._reader.drop()
        await self._writer.run(check_writable)  # connects before reads can take the last place
        created = await self._reader.run(reads.created)
        database = await self._reader.run(lambda db: db.fetchval("SELECT current_database()"))
        ledger = await self._reader.run(reads.ledger)
        if instance != self._instance:
            raise Unavailable(_MOVED)
        self._witness.lead(seen, lineage, ledger.position, instance)
        self._route.stores[self] = instance
        urls = {settings.url, settings.lock_url} - {""}
        store_locations[self] = {Location(parse_url(url).hosts, database, instance) for url in urls}
        term = PostgresLeadership(self, seen, lineage, holder, ledger)
        term.store_created = created
        return term

    async def check(self, term: PostgresLeadership) -> None:
        """See `Leadership.check`."""
        self._assert_current(term)
        if self._probing is not None and self._probing.done():
            self._probing.result()  # a defect
        try:
            await self._session.check()
            await self._reader.run(term.assert_holds)
        except Fenced:
            self._lose(term)
            raise

    async def _probe(self, term: PostgresLeadership) -> None:
        """Opens new connections during a term; one that reaches another instance ends it.

        This is apart from `check`, which waits long for a silent host. If no connection can be
        opened, the term goes on: the database may only have no room for it.
        """
        pause_s = _KEEPALIVES_PER_PROBE * self._settings.keepalive / SECOND
        for probes in itertools.count(1):
            await asyncio.sleep(pause_s)
            if term is not self._term:
                return
            with suppress(StoreError):
                async with self._time_limit():
                    with closing(ManagedConnection(self._connect)) as fresh:
                        self._witness.learn(await fresh.run(read_forks))
                        changes = await fresh.run(origin_changes)
                        await fresh.run(retire)
                    await self._survey(pause_s)
                    if changes:  # last, since it may wait behind a commit
                        with closing(ManagedConnection(self._connect)) as fresh:
                            await fresh.run(lambda db: update_origin(db, term.seen))
                if probes % _PROBES_PER_PUBLICATION_CHECK == 0:
                    async with self._time_limit():
                        with closing(ManagedConnection(self._connect)) as fresh:
                            await fresh.run(self._publications.warn_of_new)

    def _stop_probing(self) -> None:
        if self._probing is not None:
            self._probing.cancel()
            self._probing = None

    def _lose(self, term: PostgresLeadership) -> None:
        """A term is over: its lock must not outlive it."""
        if term is self._term:
            self._term = None
            self._preflight_due = 0
            self._reader.shrink()  # or a read that waits in a pooler takes the lock's session
            self._session.close()

    def _make_room(self) -> None:
        self._shortage.begin()
        self._reader.shrink()

    def _assert_current(self, term: PostgresLeadership) -> None:
        if term is self._term and self._instance in self._route.superseded:
            term.end = _MOVED  # another part of the server, such as an outbox, has found it
            self._lose(term)
        if term is self._term and self._instance in self._route.rivals:
            term.end = _RIVALS
            self._lose(term)
        if term is not self._term or not self._session.is_held:
            raise Fenced(f"epoch {term.epoch} is over: {term.end}")

    async def release_leadership(self, leadership: Leadership) -> None:
        """See `Store.release_leadership`."""
        term = _term(leadership)
        if term is not self._term:
            return
        self._term = None

        async def release(db: Connection) -> None:
            await db.execute(
                "UPDATE cronoq_leader SET holder = NULL WHERE epoch = $1 AND holder = $2",
                term.epoch,
                term.holder,
            )

        try:
            await self._writer.run(release)
        except asyncio.CancelledError:
            self._session.close()  # who gave up on a silent server does not wait for it again
            raise
        finally:
            await self._session.end()

    # --- commits ---------------------------------------------------------------------------------

    async def commit(self, leadership: Leadership, batch: Batch) -> None:
        """See `Store.commit`."""
        term = _term(leadership)
        self._assert_current(term)
        try:
            gone = await self._writer.run(lambda db: self._commit(db, term, batch))
        except Fenced:
            self._lose(term)
            raise
        except TooManyConnections:
            self._make_room()
            raise
        term.seen.position, term.seen.top = batch.position, term.ledger.top
        self._cache.put(batch.outputs.values())
        for task_id in gone:
            self._cache.drop(task_id)

    async def _commit(self, db: Connection, term: PostgresLeadership, batch: Batch) -> list[int]:
        self._assert_current(term)  # the connection may be a new one
        if term.ledger.position < batch.position - 1:
            await self._reload(term)
        ledger = term.ledger
        plan = Plan(batch, ledger, self._settings.segment_rows)
        if plan.begins and await partitions.is_attaching_blocked(db):
            plan = Plan(batch, ledger, self._settings.segment_rows, overfills=True)
        if single_statement.fits(plan):
            if await single_statement.write(db, term.epoch, term.holder, batch.position, plan):
                _advance(ledger, batch.position, plan)
            else:
                await self._confirm(db, term, batch.position)
            return []
        if not await self._claim(db, term, batch.position, plan):
            await db.execute("ROLLBACK")
            await self._confirm(db, term, batch.position)
            return []
        pruning = Pruning(db, ledger, plan)
        try:
            await plan.write(db, self._settings.schema)
            await self._write_others(db, batch, pruning)
            await commit(db)
        except StoreError:
            await db.execute("ROLLBACK")
            raise
        _advance(ledger, batch.position, plan)
        pruning.apply()
        return pruning.gone

    async def _claim(
        self, db: Connection, term: PostgresLeadership, position: int, plan: Plan
    ) -> bool:
        """Begins the transaction; returns whether the batch still has to be written."""
        top = signed(plan.top) if plan.top else "NULL"
        answer = await db.execute(
            f"BEGIN; UPDATE cronoq_leader SET position = {position}, high_water = {top}, "
            f"segment_rows = {plan.rows} WHERE one = 1 AND epoch = {term.epoch} "
            f"AND holder = {literal(term.holder)} AND position = {position - 1}"
        )
        return bool(answer == "UPDATE 1")

    async def _confirm(self, db: Connection, term: PostgresLeadership, position: int) -> None:
        """Finds out why the leader row did not match.

        Returns when the batch already exists, and replicated.

        Raises:
            Fenced: The term is over.
            Rejected: Batches before this one are missing.
        """
        # A visible batch may be on the primary alone. The log is replicated in order, so a new
        # write that a synchronous standby confirms vouches for it.
        async with transaction(db):
            last = await db.fetchval(
                "UPDATE cronoq_leader SET position = position WHERE epoch = $1 AND holder = $2 "
                "RETURNING position",
                term.epoch,
                term.holder,
            )
            await term.assert_holds(db)
        if last < term.seen.position:
            raise Fenced(f"epoch {term.epoch} is over: the database has gone back in time")
        if last < position:
            raise Rejected(f"batch {position} does not follow {last}", "Batch")
        if term.ledger.position < last:
            await self._reload(term)

    async def _reload(self, term: PostgresLeadership) -> None:
        """Reloads the ledger after a commit whose acknowledgement was lost."""
        term.ledger = await self._reader.run(reads.ledger)
        self._segments = term.ledger.segments
        self._cache.clear()

    async def _write_others(self, db: Connection, batch: Batch, pruning: Pruning) -> None:
        if batch.journal:
            await write_journals(db, batch.journal)
        deleted: list[int] = []
        steps: list[TasksPruned] = []
        for mutation in batch.others:
            if isinstance(mutation, TasksPruned):
                steps.append(mutation)
            elif isinstance(mutation, TaskDeleted):
                deleted.append(mutation.task_id)
            elif isinstance(mutation, KeysReplaced):
                await pruning.replace_keys(mutation)
            elif isinstance(mutation, Setting):
                await write_setting(db, mutation)
            elif not isinstance(mutation, Tombstone | ChildLinked):
                raise AssertionError(f"a batch keeps {mutation!r} elsewhere")
        await tombstones.write(db, batch)
        await children.write(db, batch.others)
        await pruning.delete(deleted)
        if steps:
            await pruning.prune(steps)
            self._has_more_to_prune = await tombstones.prune(db, steps[-1]) or pruning.is_behind
        gone = signed_list(pruning.gone)
        await drop_journals(db, gone)
        await children.drop(db, gone)
        await tombstones.redact(db, gone)

    def has_more_to_prune(self) -> bool:
        """See `PruneProgress.has_more_to_prune`."""
        return self._has_more_to_prune

    # --- recovery --------------------------------------------------------------------------------

    def recover(self, leadership: Leadership, horizon: Instant) -> AsyncIterator[RecoveredChunk]:
        """See `Store.recover`."""
        return self.recover_within(leadership, horizon, lambda: sys.maxsize)

    async def recover_within(
        self, leadership: Leadership, horizon: Instant, room: Callable[[], int]
    ) -> AsyncIterator[RecoveredChunk]:
        """See `PayloadStore.recover_within`."""
        term = _term(leadership)
        segments = term.ledger.segments
        yield await self._read(term, reads.settings)
        parents = Parents()
        async for live, unreadable in self._live(term, room):
            await self._quarantine(term, unreadable)
            parents.note(live)
            yield RecoveredChunk(live=tuple(live))
        self._reader.shrink()
        for query in parents.queries():
            page = await self._read(term, partial(reads.named, segments=segments, query=query))
            yield RecoveredChunk(parents=tuple(page.tasks))

        async def ends(place: tuple[int, int]) -> tuple[tuple[StoredTask, ...], Any]:
            ended, rest = await self._read(term, partial(reads.ends_before, place=place))
            finished, goes_on = ended_within(ended, horizon)
            return finished, rest if goes_on else None

        async for finished in read_ahead(ends, _NEWEST):
            yield RecoveredChunk(finished=finished)

    async def _live(
        self, term: PostgresLeadership, room: Callable[[], int]
    ) -> AsyncIterator[tuple[list[StoredTask], list[int]]]:
        """Yields chunks of live tasks in order, each with the ids that cannot be decoded."""
        segments = term.ledger.segments
        chunks = term.ledger.blocks.chunks(reads.LIVE_CHUNK)

        async def some(part: list[int]) -> tuple[list[StoredTask], list[int]]:
            largest = largest_payload(room() // (len(part) * reads.CHUNKS_AT_ONCE))
            read = partial(reads.live, segments=segments, ids=part, largest=largest)
            return await self._read(term, read)

        async def first(
            chunk: list[int],
        ) -> tuple[tuple[list[StoredTask], list[int]], list[list[int]]]:
            cut = partial(reads.live_pieces, segments=segments, ids=chunk)
            parts = await self._read(term, cut)
            return await some(parts[0]), parts[1:]

        async for found, rest in read_overlapped(first, chunks, reads.CHUNKS_AT_ONCE):
            yield found
            for part in rest:
                yield await some(part)

    async def _read(
        self, term: PostgresLeadership, work: Callable[[Connection], Awaitable[T]]
    ) -> T:
        """Reads, then confirms that the term still holds."""

        async def checked(db: Connection) -> T:
            found = await work(db)
            await term.assert_holds(db)
            return found

        self._assert_current(term)
        try:
            return await self._reader.run(checked)
        except Unavailable:  # tables go when another leader prunes: is this still ours to read?
            await self._reader.run(term.assert_holds)
            raise

    async def _quarantine(self, term: PostgresLeadership, ids: list[int]) -> None:
        if ids:
            log.error("tasks that cannot be read were set aside: %s", ids, extra=QUARANTINED)
            ledger = term.ledger
            altered = await self._writer.run(
                lambda db: quarantine_tasks(db, term.epoch, term.holder, ledger, ids)
            )
            ledger.blocks.apply(altered)

    # --- lookups ---------------------------------------------------------------------------------

    async def load_outputs(self, ids: Sequence[int]) -> dict[int, Output]:
        """See `Store.load_outputs`."""
        found, missing = self._cache.split(ids)
        if missing:
            found |= await self._look_up(partial(reads.outputs, ids=missing), missing)
        return found

    async def load_outputs_within(
        self, ids: Sequence[int], max_bytes: int
    ) -> tuple[dict[int, Output], set[int]]:
        """See `MeasuringStore.load_outputs_within`."""
        found, missing = self._cache.split(ids)
        if not missing:
            return found, set()
        read = partial(reads.outputs_within, ids=missing, max_bytes=max_bytes)
        loaded, left = await self._look_up(read, missing)
        return found | loaded, left

    async def measure_finished(self, query: FinishedQuery) -> dict[TaskRef, int]:
        """See `MeasuringStore.measure_finished`."""
        await self._rebuild_filters(query)
        names: list[TaskRef] = [*query.ids, *query.keys]
        return await self._look_up(partial(reads.sizes, query=query), names, is_snapshot=False)

    async def measure_stored(self, ids: Sequence[int]) -> dict[int, int]:
        """See `MeasuringStore.measure_stored`."""
        found = await self._look_up(partial(sizes.of_tasks, ids=ids), ids, is_snapshot=False)
        return {unsigned(number): size for number, size in found.items()}

    async def find_finished(self, query: FinishedQuery) -> FinishedPage:
        """See `Store.find_finished`."""
        if query.ids or query.keys:
            await self._rebuild_filters(query)
            names: list[TaskRef] = [*query.ids, *query.keys]
            return await self._look_up(partial(reads.named, query=query), names, is_snapshot=False)
        return await fill(
            query,
            lambda rest: self._look_up(partial(reads.locked_page, query=rest), (), is_slow=True),
        )

    async def _rebuild_filters(self, query: FinishedQuery) -> None:
        if query.keys and self._term is not None:
            segments, rows = self._term.ledger.segments, self._settings.segment_rows
            if segments.newest_unfiltered() is not None:
                await self._reader.run(lambda db: rebuild_some(db, segments, rows, len(query.keys)))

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
        """See `Store.load_tasks`."""
        return await self._look_up(partial(reads.tasks, ids=ids), ids)

    async def load_payloads(self, ids: Sequence[int]) -> dict[int, bytes]:
        """See `PayloadStore.load_payloads`."""
        if self._segments is None:
            return {}
        return await self._look_up(partial(reads.payloads, ids=ids), ids, is_snapshot=False)

    async def load_changes(self, ids: Sequence[int]) -> dict[int, StatusChanged]:
        """See `ChangeStore.load_changes`."""
        tasks, _ = await self._look_up(partial(reads.live, ids=sorted(ids), largest=0), ids)
        return {task.task_id: task.change for task in tasks if task.change is not None}

    async def _look_up(
        self,
        work: Callable[..., Awaitable[T]],
        names: Sequence[TaskRef],
        *,
        is_snapshot: bool = True,
        is_slow: bool = False,
    ) -> T:
        """Runs a read that needs the ledger's row locations.

        They are not part of its snapshot, so it is repeated if one of the named tasks moves
        meanwhile. A task moves only once.
        """

        async def look(db: Connection) -> T:
            if self._segments is None:
                self._segments = (await reads.ledger(db)).segments
            while True:
                segments = self._segments
                with segments.watching_moves() as moved:
                    async with transaction(db, reads.ONE_STATE) if is_snapshot else nullcontext():
                        found = await work(db, segments=segments)
                if segments is self._segments and (not moved or moved.isdisjoint(names)):
                    return found

        return await self._reader.run(look, is_slow=is_slow)

    async def report_server(self, name: str, report: bytes | None) -> list[ServerReport]:
        """See `ServerRegistry.report_server`."""
        if not self._has_worked:
            raise Unavailable("the store was not opened yet")
        try:
            async with self._time_limit():
                return await self._reader.run(lambda db: report_server(db, name, report))
        except Unusable as error:
            raise Unavailable(str(error)) from error

    async def await_standby(self) -> None:
        """See `ReplicatedStore.await_standby`. This lock is a write, but delays no commit."""
        await self.run_aside(lambda db: commit(db, "SELECT FROM cronoq_leader FOR KEY SHARE"))

    async def resample(self) -> None:
        """See `SampledStore.resample`."""
        for table, columns in (await self.run_aside(samples.sampled_columns)).items():
            await self.run_aside(partial(samples.resample, table=table, columns=columns))

    async def run_aside(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Runs work outside the commits, on a connection for reads. Raises `StoreError`."""
        async with self._time_limit():
            return await self._reader.run(work, is_slow=True)

    async def close(self) -> None:
        """See `Store.close`; a lock that was not released is free once its session is closed."""
        if (probing := self._probing) is not None:
            self._stop_probing()
            await asyncio.wait([probing])
        self._route.stores.pop(self, None)
        store_locations.pop(self, None)
        self._reader.close()
        self._writer.close()
        await self._session.end()


def _term(leadership: Leadership) -> PostgresLeadership:
    assert isinstance(leadership, PostgresLeadership), leadership
    return leadership


def _advance(ledger: Ledger, position: int, plan: Plan) -> None:
    """Applies a committed batch to the ledger."""
    ledger.position = position
    ledger.top = plan.top
    ledger.rows = plan.rows
    ledger.segment_since = plan.segment_since
    ledger.blocks.apply(plan.altered)
    if plan.begins:
        ledger.segments.begin(*plan.begins)
