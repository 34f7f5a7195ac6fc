"""Turns the rows of one outbox into tasks: read, submit by key, delete.

A row is deleted only after its task is durable, and a row that is read twice finds its task by
key. So the relay keeps no durable state, blocks nobody in the database, and may die at any point.

Pools take turns, one batch each. Each has a cursor, so that a batch does not pay for the deleted
rows before it, which an old snapshot keeps in the index. A scan from the start rewinds the cursors
to late commits and deferred rows; it runs in every round unless it has become expensive.

When a cursor meets a row with a sequence, its pool is relayed by id instead: see `sequences`.
A row with `hold_on_failure` does not pass a refused one of its sequence: see `gaps`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn, Protocol

from cronoq_server.config import OutboxConfig
from cronoq_server.engine import FAR_FUTURE_DETAIL, SECOND, Duration, ErrorReason, Refusal
from cronoq_server.outbox.claims import RENEW_EVERY_S, Claim
from cronoq_server.outbox.database import Database, Head, Position, Row
from cronoq_server.outbox.errors import InUse, OutboxError
from cronoq_server.outbox.gaps import Gaps, may_hold
from cronoq_server.outbox.parents import Awaited, Neighbours, Node, deadlocked
from cronoq_server.outbox.sequences import Listing, Name, count_until_repeat, sequences_of
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger

BATCH_MAX: Final = 1000
BATCH_MIN: Final = 16
LISTING_MAX: Final = 50_000
"""How many new rows one listing by id holds."""
QUERY_TIMEOUT_S: Final = 30.0
RECONNECT_S: Final = 1.0
SCAN_SPACING: Final = 10
"""The next scan waits this many times as long as the faster of the last two took."""
DEFERRED_ROW_S: Final = 0.002
"""Each deferred row delays its pool's next rewind by this, which bounds the cost of retries."""
LATE_CHECK_ROW_S: Final = 0.00005
"""Meanwhile, each adds this to the time between two checks for late commits."""
GRACE_S: Final = 60.0
"""How long a row with an unknown pool, resource or dependency is retried."""
SEARCHES_PER_GRACE: Final = 12
"""How often the outboxes are searched for a row's parents meanwhile."""
OUTAGE_S: Final = 15.0
"""Searches renew a grace after this long without an answer; a distant outbox misses some."""
COUNT_EVERY_S: Final = 5.0
COUNT_MAX: Final = 100_000
KEYS_READ_MAX: Final = 10_000
KEYS_HELD_MAX: Final = 100_000
"""With more waiting rows, or more keys since it read them, `may_remain` is true for any key."""

_FULL: Final = (ErrorReason.QUEUE_FULL, ErrorReason.SHED_NONE)
_UNKNOWN: Final = (
    ErrorReason.POOL_UNKNOWN,
    ErrorReason.RESOURCE_UNKNOWN,
    ErrorReason.DEPENDENCY_UNKNOWN,
)
FINAL_REASONS: Final = frozenset(ErrorReason).difference(_FULL, _UNKNOWN)
"""A row that is rejected for one of these is not retried."""

log = SafeLogger(__name__)


class Rejection(NamedTuple):
    """Why a row was not admitted, and the keys that it depends on.

    With `leaves_gap` it is refused for good, whatever happens to the rows before it in its batch.
    """

    refusal: Refusal
    parents: tuple[str, ...] = ()
    leaves_gap: bool = False


class Admission(Protocol):
    """What the relay needs of the server."""

    def queue_of(self, pool: str) -> tuple[str, ...] | None:
        """All names that rows use for this pool; () = it is unknown, None = another shard's."""

    def kind_sequences(self, pool: str) -> Mapping[str, str]:
        """The sequences that a pool's kinds declare, by the name that rows use for the kind."""

    def has_holding_kinds(self, pool: str) -> bool:
        """Whether a kind of the pool declares `hold_on_failure`."""

    async def admit(
        self,
        config: OutboxConfig,
        rows: Sequence[Row],
        names: Mapping[int, Name],
        behind_gap: Collection[int],
    ) -> dict[int, Rejection]:
        """Submits rows durably and returns rejections by index; raises `Refused` to try later.

        A rejected row is never passed: the later rows of its sequence are rejected too. `names` has
        the rows' sequences by id, and `behind_gap` the ids that follow a refused row of theirs.
        After one of `FINAL_REASONS`, no row passes the sequence's next valid row either.
        """


@dataclass(slots=True)
class _Queue:
    """The relay's progress in one pool; all unknown pools share one.

    Attributes:
        pools: The values of the `pool` column that it covers.
        cursor: Where the next batch starts.
        limit: Size of the next batch; shrinks while the pool is full.
        is_empty: The last scan found no row.
        is_skipping: The last batch had only deferred rows; a rewind would starve those behind.
        rewind_at: No rewind before this monotonic time.
        check_at: No check for late commits before this monotonic time.
        resume_at: No batch before this monotonic time.
        deferred: Since when each row has been retried, by id.
        listing: While it has rows, batches come from it and not from the cursor.
        gaps: Its refused rows; read only for batches that may have `hold_on_failure`.
        list_at: No listing before this monotonic time.
        list_took: How long the last listing took.
        last_wait: The key of the row that last had to wait, and why.
    """

    pools: Sequence[str] = ()
    cursor: Position = (0, 0)
    limit: int = BATCH_MAX
    is_empty: bool = False
    is_skipping: bool = False
    rewind_at: float = 0.0
    check_at: float = 0.0
    resume_at: float = 0.0
    deferred: dict[int, float] = field(default_factory=dict)
    listing: Listing = field(default_factory=Listing)
    gaps: Gaps = field(default_factory=Gaps)
    list_at: float = 0.0
    list_took: Duration = 0
    orphans: set[int] = field(default_factory=set)  # deferred rows whose parents cannot come
    awaited: Awaited = field(default_factory=Awaited)
    last_wait: tuple[str, str] | None = None


class Relay:
    """The loop of one outbox.

    Attributes:
        error: Why the outbox is down; empty while it is up.
        oldest_s: Age of the oldest row that is first in one of this shard's pools.
        refused: Refused rows in the database, up to `COUNT_MAX`.
        batch_lock: Held from the read of a batch to its delete.
        is_ending: It begins no further batch.
        claim: Keeps other clusters away.
    """

    def __init__(
        self,
        config: OutboxConfig,
        admission: Admission,
        claim: Claim,
        neighbours: Neighbours | None = None,
    ) -> None:
        self.claim = claim
        self._neighbours = neighbours
        self.error = ""
        self.oldest_s = 0.0
        self.refused = 0
        self.batch_lock = asyncio.Lock()
        self.is_ending = False
        self._config = config
        self._admission = admission
        self._database = Database(config.database(), QUERY_TIMEOUT_S, self.claim.hold)
        self._queues: dict[tuple[str, ...], _Queue] = {}
        self._admitted: list[Row] = []
        self._remaining: set[str] | None = None  # see `may_remain`; None = unknown
        self._scan_at = self._count_at = 0.0
        self._scan_took = 0
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Starts the next round now."""
        self._woken.set()

    def may_remain(self, key: str) -> bool:
        """Whether a task's row may be left: it waited at the last count, or was submitted since."""
        return self._remaining is None or key in self._remaining

    @property
    def has_confirmed(self) -> bool:
        """Whether a synchronous standby is known to have the changes of former leaders."""
        return self._database.has_confirmed

    def awaited_by(self, row_id: int) -> Collection[Node]:
        """See `Neighbours.awaited_by`."""
        return [one for queue in self._queues.values() for one in queue.awaited.by(row_id)]

    def wait_reasons(self) -> dict[str, str]:
        """By key, why one row of each pool had to wait; the row may have gone since."""
        return dict(queue.last_wait for queue in self._queues.values() if queue.last_wait)

    async def run(self) -> NoReturn:
        """Relays until it is cancelled."""
        claiming = asyncio.create_task(self._keep_claim(), name="outbox claim")
        try:
            while True:
                self._woken.clear()
                try:
                    has_more = await self._round()
                except Refused:  # the store is away, the server stops, or a limit is reached
                    await asyncio.sleep(min(self._config.poll_s, RECONNECT_S))
                except Exception as error:  # noqa: BLE001 - one outbox must not stop the server
                    self._note_down(error)
                    await asyncio.sleep(RECONNECT_S)
                else:
                    self._note_up()
                    if not has_more:
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(self._config.poll_s):
                                await self._woken.wait()
        finally:
            with contextlib.closing(self._database):
                await cancel_and_wait(claiming)

    async def end_batch(self, timeout_s: float) -> None:
        """Deletes the rows that it has admitted, or logs that some may be left."""
        with contextlib.suppress(TimeoutError, OutboxError):
            async with asyncio.timeout(timeout_s), self.batch_lock:
                await self._delete_admitted()
                if not self._database.is_store_behind:
                    return
        self._warn_of_kept_rows()

    def abandon_batch(self) -> None:
        """Logs that rows may be left, if it is stopped now."""
        if self.batch_lock.locked() or self._admitted or self._database.is_store_behind:
            self._warn_of_kept_rows()

    def _warn_of_kept_rows(self) -> None:
        text = "was removed or has a new address; the old one may keep rows of admitted tasks"
        self._log(logging.WARNING, "outbox_rows_kept", text)

    async def _keep_claim(self) -> NoReturn:
        """Rounds may be further apart than a claim lasts. They report what fails here."""
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            if not self.error:
                with contextlib.suppress(OutboxError):
                    await self._database.ping()

    async def _round(self) -> bool:
        """Gives each pool a turn; returns whether the next round should follow at once."""
        self.claim.check()
        await self._delete_admitted()
        now = time.monotonic()
        scans = now >= self._scan_at
        if scans:
            await self._scan()
            await self._report_setup()
        has_more = False
        for queue in self._queues.values():
            if now >= queue.resume_at and not (scans and queue.is_empty):
                async with self.batch_lock:
                    has_more |= not self.is_ending and await self._relay_batch(queue)
        if now >= self._count_at:
            self.refused = await self._database.count_refused(COUNT_MAX)
            if self._remaining is None or self._remaining:
                self._remaining = await self._database.waiting_keys(KEYS_READ_MAX, self._remaining)
            self._count_at = now + COUNT_EVERY_S
        # Rows that were kept would only be admitted again, as fast as the leader can.
        return has_more and not self._database.is_store_behind

    async def _report_setup(self) -> None:
        """Logs what the database would otherwise get wrong without an error."""
        if self._database.finds_failover():
            text = (
                "has failed over; if its replica lagged, rows may have returned: "
                "repeat recent erasures, deletions and cancels of rows"
            )
            self._log(logging.WARNING, "outbox_failed_over", text)
        if await self._database.finds_ids_behind(COUNT_MAX):
            text = (
                "has rows with ids beyond its counter, so new rows can overtake them: "
                "advance `cronoq_outbox.ids` past the highest id with `setval`"
            )
            self._log(logging.ERROR, "outbox_ids_behind", text)
        if await self._database.finds_filtering_policy():
            text = (
                "has row-level security that may hide rows, which are then neither relayed nor "
                "erased: give the relay's role policies with `USING (true)`"
            )
            self._log(logging.WARNING, "outbox_rows_filtered", text)
        if await self._database.finds_standby_skipped():
            text = (
                "has a synchronous standby, but `synchronous_commit` is `off` or `local` for the "
                "relay's role, so every failover is asynchronous: set it to `on` for that role "
                "and for those that submit"
            )
            self._log(logging.WARNING, "outbox_standby_skipped", text)

    async def _scan(self) -> None:
        heads, took = await self._database.heads()
        now = time.monotonic()
        # One slow scan may only have waited for a lock.
        self._scan_at = now + SCAN_SPACING * min(took, self._scan_took) / SECOND
        self._scan_took = took
        found: dict[tuple[str, ...], list[Head]] = {}
        for head in heads:
            if (names := self._admission.queue_of(head.pool)) is not None:
                found.setdefault(names, []).append(head)
                self._queues.setdefault(names, _Queue())
        self.oldest_s = max((h.age for some in found.values() for h in some), default=0) / SECOND
        for names, queue in self._queues.items():
            queue.is_empty = names not in found
            if queue.is_empty:
                queue.deferred.clear()
                queue.orphans.clear()
                queue.awaited.clear()
                queue.last_wait = None
                queue.listing = Listing()
                queue.is_skipping, queue.rewind_at = False, 0.0
                continue
            queue.pools = names or [head.pool for head in found[names][:BATCH_MAX]]
            if now >= queue.rewind_at and not queue.is_skipping:
                queue.cursor = min((head.tx, head.id) for head in found[names])

    async def _relay_batch(self, queue: _Queue) -> bool:
        if positions := queue.listing.next(queue.limit):
            return await self._relay_listed(queue, positions)
        rows = await self._database.rows(queue.pools, queue.cursor, queue.limit)
        if not rows:
            queue.is_skipping = False
            # A listing leaves out the deferred rows.
            return await self._may_have_late_commits(queue) and await self._list_by_id(queue)
        if self._sequences_of(queue, rows):
            return await self._list_by_id(queue)
        del rows[count_until_repeat(row.id for row in rows) :]
        if full := await self._submit(queue, rows, {}, ()):
            queue.cursor = (full[0].tx, full[0].id)
            return False
        queue.cursor = (rows[-1].tx, rows[-1].id + 1)
        return True

    async def _may_have_late_commits(self, queue: _Queue) -> bool:
        """Whether rows have changed behind a cursor whose rewind many deferred rows put off."""
        now = time.monotonic()
        if not max(queue.check_at, queue.list_at) <= now < queue.rewind_at - 2 * RECONNECT_S:
            return False
        queue.check_at = now + max(RECONNECT_S, len(queue.deferred) * LATE_CHECK_ROW_S)
        return await self._database.id_sum_before(queue.pools, queue.cursor) != sum(queue.deferred)

    async def _list_by_id(self, queue: _Queue) -> bool:
        """Lists the pool's rows, which the next batches take in place of the cursor's."""
        now, limit = time.monotonic(), LISTING_MAX + queue.listing.stayed
        if now < queue.list_at:
            return False
        positions, took = await self._database.positions_by_id(queue.pools, limit)
        queue.listing.begin(positions, retry=now >= queue.rewind_at)
        if 0 < len(positions) < limit:
            for gone in queue.deferred.keys() - {id_ for _, id_ in positions}:  # as by a cancel
                del queue.deferred[gone]
                queue.awaited.forget(gone)
            tx, id_ = max(positions)
            queue.cursor = (tx, id_ + 1)
            queue.list_at = now + SCAN_SPACING * min(took, queue.list_took) / SECOND
        queue.list_took = took
        return True

    async def _relay_listed(self, queue: _Queue, positions: Sequence[Position]) -> bool:
        rows = await self._database.rows_at(queue.pools, positions)
        names, behind_gap, pool = self._sequences_of(queue, rows), set[int](), queue.pools[0]
        if names and (may_hold(rows) or self._admission.has_holding_kinds(pool)):
            by_kind = self._admission.kind_sequences(pool)
            if await queue.gaps.refresh(self._database, queue.pools, self._config.tenant, by_kind):
                # The listing lacks a row that was redriven after it, and which must come first.
                queue.listing.abandon()
                queue.list_at = 0.0
                return await self._list_by_id(queue)
            behind_gap = queue.gaps.behind(names)
        again = await self._submit(queue, rows, names, behind_gap)
        queue.listing.advance((rows[-1].tx, rows[-1].id) if rows else positions[-1], again)
        return time.monotonic() >= queue.resume_at

    def _sequences_of(self, queue: _Queue, rows: Sequence[Row]) -> dict[int, Name]:
        by_kind = self._admission.kind_sequences(queue.pools[0]) if rows else {}
        return sequences_of(rows, self._config.tenant, by_kind)

    async def _submit(
        self, queue: _Queue, rows: list[Row], names: dict[int, Name], behind_gap: Collection[int]
    ) -> list[Row]:
        """Admits, defers or refuses rows; returns those that must come first in the next batch."""
        listing = queue.listing
        tried = [row for row in rows if not listing.is_blocked(names.get(row.id))]
        if self._remaining is not None:
            self._remaining.update(row.key for row in tried)
            if len(self._remaining) > KEYS_HELD_MAX:
                self._remaining = None
        by_index = await self._admit(queue, tried, names, behind_gap) if tried else {}
        rejected = {tried[index].id: why for index, why in by_index.items()}
        admitted = [row for row in tried if row.id not in rejected]
        self._admitted += admitted
        stopped: set[Name] = set()  # sequences with a row that stays
        full, others = [], []
        if rejected:
            for row in tried:
                if (why := rejected.get(row.id)) is None:
                    continue
                name = None if why.leaves_gap else names.get(row.id)
                if name in stopped:
                    continue  # it is not its turn yet
                reason = why.refusal.reason
                is_postponed = reason is ErrorReason.PREDECESSOR_REFUSED and not why.leaves_gap
                if name and (is_postponed or reason not in FINAL_REASONS):
                    stopped.add(name)
                if is_postponed:
                    continue  # the batch ended before it
                # A far-future row is deferred instead, so that today's work can pass it.
                if reason in _FULL and FAR_FUTURE_DETAIL not in why.refusal.details:
                    full.append(row)
                else:
                    others.append((row, why))
        refused = await self._defer_or_refuse(queue, others, names)
        await self._delete_admitted()
        gone = refused.union(row.id for row in admitted)
        if queue.deferred:
            for id_ in gone:
                queue.deferred.pop(id_, None)
            queue.orphans -= gone
        deferred = {row.id for row, _ in others} - refused
        if waiting := full or [row for row, _ in others if row.id in deferred]:
            queue.last_wait = (waiting[0].key, rejected[waiting[0].id].refusal.message)
        if deferred or queue.awaited:
            free = gone.union(row.id for row in full)
            queue.awaited.note(self._config.name, rows, names, deferred, free)
        now, pause_s, again = time.monotonic(), min(self._config.poll_s, RECONNECT_S), []
        for row in rows:
            if row.id in gone:
                continue
            name = names.get(row.id)
            if row.id in deferred or listing.is_blocked(name):
                queue.deferred.setdefault(row.id, now)
                listing.stay(row, name)
            else:
                again.append(row)
        queue.is_skipping = bool(rows) and not (gone or again)
        if deferred:
            # Renewing the pause would let a stream of such rows put off the rewind for ever.
            start = queue.rewind_at if queue.rewind_at > now else now + pause_s
            queue.rewind_at = start + len(deferred) * DEFERRED_ROW_S
        if full:
            queue.resume_at = now + pause_s
        size = max(BATCH_MIN, 2 * len(admitted)) if again else 2 * queue.limit
        queue.limit = min(BATCH_MAX, size)
        return again

    async def _admit(
        self, queue: _Queue, rows: list[Row], names: dict[int, Name], behind_gap: Collection[int]
    ) -> dict[int, Rejection]:
        try:
            return await self._admission.admit(self._config, rows, names, behind_gap)
        except Refused as refused:
            queue.last_wait = (rows[0].key, refused.refusal.message)
            raise

    async def _delete_admitted(self) -> None:
        """They are kept across an outage, which may outlast the retention of their keys."""
        if self._admitted:
            await self._database.delete(self._admitted)
            self._admitted = []

    async def _defer_or_refuse(
        self, queue: _Queue, rejected: list[tuple[Row, Rejection]], names: Mapping[int, Name]
    ) -> set[int]:
        """Sets aside what a retry cannot help; returns the ids of those rows."""
        now, refused = time.monotonic(), []
        spared = await self._renew_graces(queue, rejected, now)
        for row, (refusal, _, _) in rejected:
            since = queue.deferred.setdefault(row.id, now)
            is_retried = refusal.reason in _UNKNOWN and (now - since <= GRACE_S or row.id in spared)
            if not is_retried and refusal.reason not in _FULL:
                refused.append((row, refusal))
        if refused:
            for row, _ in refused:
                queue.gaps.add(row.id, names.get(row.id))
            await self._database.refuse(refused)
            self.refused = min(COUNT_MAX, self.refused + len(refused))
            reasons = ", ".join(sorted({refusal.reason.name.lower() for _, refusal in refused}))
            text = f"refused {len(refused)} rows ({reasons}); see `cronoq outbox`"
            self._log(logging.WARNING, "outbox_rows_refused", text)
        return {row.id for row, _ in refused}

    async def _renew_graces(
        self, queue: _Queue, rejected: list[tuple[Row, Rejection]], now: float
    ) -> set[int]:
        """Renews the grace of rows whose parents wait in any outbox, unless they are deadlocked.

        A cycle is thus refused only once it has lasted for a whole grace, during which its rows
        were searched for again and again.

        Returns:
            The rows that get another try, even if their grace is over. A parent that is not found
            may just have been admitted.
        """
        due = {}
        for row, why in rejected:
            if why.parents and row.id not in queue.orphans:
                since = queue.deferred.get(row.id, now)
                searched_at = queue.awaited.searched_at.get(row.id, since)
                if now - since > GRACE_S or now - searched_at > GRACE_S / SEARCHES_PER_GRACE:
                    due[Node(self._config.name, row.id, row.key)] = why
        if not due:
            return set()
        found = await self._search({key for why in due.values() for key in why.parents})
        awaited, ids = queue.awaited, {node.id for node in due}
        awaited.searched_at |= dict.fromkeys(ids, now)
        if found is None:
            for id_ in ids:
                awaited.parents[id_] = ()
                if now - awaited.unanswered_since.setdefault(id_, now) >= OUTAGE_S:
                    queue.deferred[id_] = now
            return ids
        for node, why in due.items():
            awaited.unanswered_since.pop(node.id, None)
            # Another of its parents may exist as a task, beside a row that repeats its key.
            keys = (dict(why.refusal.details).get("dependency", ""), *why.parents)
            awaited.parents[node.id] = next((found[key] for key in keys if key in found), ())
        stuck = await self._deadlocked(due)
        for node in due:
            since = queue.deferred.setdefault(node.id, now)
            if awaited.parents[node.id] and node not in stuck:
                queue.deferred[node.id] = now
            elif now - since > GRACE_S:
                queue.orphans.add(node.id)
        return ids

    async def _deadlocked(self, nodes: Collection[Node]) -> set[Node]:
        """See `deadlocked`. A row that was cancelled since its last batch is in no cycle."""
        if self._neighbours is None:
            return set()
        awaited_by = self._neighbours.awaited_by
        if not (stuck := deadlocked(nodes, awaited_by)):
            return stuck
        found = await self._search({node.key for node in stuck}) or {}
        # A search finds only the first of the rows that repeat a key.
        gone = {
            node
            for node in stuck
            if not any(o.outbox == node.outbox and o.id <= node.id for o in found.get(node.key, ()))
        }
        return stuck & deadlocked(nodes, lambda node: () if node in gone else awaited_by(node))

    async def _search(self, keys: Collection[str]) -> dict[str, list[Node]] | None:
        """This shard's waiting rows with these keys; None unless all outboxes have answered."""
        name = self._config.name
        answers = {name: await self._database.find(keys)}
        if self._neighbours is not None:
            if (elsewhere := await self._neighbours.find_elsewhere(name, keys)) is None:
                return None
            answers |= elsewhere
        found: dict[str, list[Node]] = {}
        for outbox, entries in answers.items():
            for entry in entries:
                if not entry.reason and self._admission.queue_of(entry.pool) is not None:
                    found.setdefault(entry.key, []).append(Node(outbox, entry.id, entry.key))
        return found

    def _note_down(self, error: Exception) -> None:
        defect = None if isinstance(error, OutboxError) else error
        # A refusal needs the operator, so an earlier fault must not hide it.
        if not self.error or (isinstance(error, InUse) and str(error) != self.error):
            self._log(logging.ERROR, "outbox_down", f"is down, its rows wait: {error}", defect)
        self.error = repr(error) if defect else str(error)
        self._scan_at = 0.0

    def _note_up(self) -> None:
        if self.error:
            self.error = ""
            self._log(logging.INFO, "outbox_up", "is up again")

    def _log(self, level: int, action: str, text: str, defect: Exception | None = None) -> None:
        name = self._config.name
        extra = {"action": action, "outbox": name}
        log.log(level, "outbox %s %s", name, text, extra=extra, exc_info=defect)
