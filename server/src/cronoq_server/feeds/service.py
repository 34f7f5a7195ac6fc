"""All feeds of a leader: adding, reading, and moving logs to the archive.

Rules a change must keep:

1. Live output stays in memory. A log line is in memory until it is in the archive.
2. A read looks into memory right after the archive answered, without yielding in between. The
   archive never writes during a read, so no line can slip through between the two.
3. A failing archive pauses the storing, and nothing else.
4. Lines are stored only for tasks that exist: a worker may resend those of a deleted one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from operator import itemgetter
from typing import Any, Final, NoReturn

from cronoq_server.config import FeedsConfig
from cronoq_server.engine import SECOND, Instant
from cronoq_server.feeds.archive import Archive, Volumes
from cronoq_server.feeds.blocks import LOG, Block, Key, Position, Received, before_last
from cronoq_server.feeds.expiry import Expiry, KnownTasks
from cronoq_server.feeds.former import FormerAttempts
from cronoq_server.feeds.gaps import Gaps
from cronoq_server.feeds.losses import Losses
from cronoq_server.feeds.memory import Memory
from cronoq_server.feeds.readers import Readers
from cronoq_server.feeds.throttle import Budget
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.refusals import unreachable
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import StoreError

STORE_EVERY_S = 1.0
IDLE_RECORD_EVERY_S: Final = 60.0
"""Without lines, the record of `gaps` is renewed this often, to bound the gap of a crash."""

CLOSE_WITHIN_S: Final = 1.0
RESEND_WAIT_S = 6.0
"""A new leader gives workers this long to return; they back off for 5 s at most."""

RESEND_HORIZON: Final = 60 * SECOND
"""No resend is awaited for tasks that ended this long before the leadership."""

ROW_BYTES: Final = 64 * 1024
BATCH_ROWS: Final = 500
BATCH_BYTES: Final = 256 * 1024

log = SafeLogger(__name__)


class Feeds:
    """Disabled and empty outside of `serving`.

    Attributes:
        was_enabled: Whether the latest leadership had feeds, even if it is over.
        budget: The time that taking blocks may use; see `throttle`.
        readers: Those who wait for entries.
        losses: What the leader knows of commits that the store has lost.
        former: The attempts that ran under former leaders.
        unconfirmed: What to call, and with which number, once all lines so far are stored.
    """

    def __init__(self) -> None:
        self.was_enabled = False
        self.readers = Readers()
        self.budget = Budget()
        self._since: Instant = 0
        self._resent_at = 0.0
        self._reset(FeedsConfig(enabled=False), None)

    def _reset(
        self,
        config: FeedsConfig,
        archive: Archive | None,
        now: Callable[[], Instant] = time.time_ns,
    ) -> None:
        self.unconfirmed: dict[Callable[[int], None], int] = {}
        self._config = config
        self._archive = archive
        self._known: KnownTasks | None = None
        self.losses: Losses | None = None
        self.former = FormerAttempts()
        self._expiry: Expiry | None = None
        self._gaps: Gaps | None = None
        self._existing: set[int] = set()  # tasks whose lines are being stored
        self._logs = Memory(config.feed_bytes, now=now)
        self._live = Memory(config.feed_bytes, detects_mixing=True, now=now)
        self._has_lines = asyncio.Event()
        self._is_paused = False

    @property
    def enabled(self) -> bool:
        """Whether entries are accepted."""
        return self._config.enabled

    @property
    def stores_logs(self) -> bool:
        """Whether log lines outlast this process."""
        return self._archive is not None

    def metrics(self) -> dict[str, float]:
        """Values by the names of their metrics."""
        if not self.enabled:
            return {}
        return {
            "feed_entries": self._logs.received + self._live.received,
            "feed_received_bytes": self._logs.received_bytes + self._live.received_bytes,
            "feed_entries_dropped": self._logs.dropped + self._live.dropped,
            "feed_memory_bytes": self._logs.size + self._live.size,
            "feed_stored_bytes": 0 if self._archive is None else self._archive.size,
            "feed_storing_paused": int(self._is_paused),
            "feed_readers": len(self.readers),
        }

    @asynccontextmanager
    async def serving(
        self,
        config: FeedsConfig,
        volumes: Volumes | None,
        on_done: Callable[[asyncio.Task[Any]], object],
        since: Instant = 0,
        known: KnownTasks | None = None,
        losses: Losses | None = None,
        now: Callable[[], Instant] = time.time_ns,
        *,
        former: FormerAttempts | None = None,
    ) -> AsyncIterator[None]:
        """Serves for a leadership that began at `since`; `on_done` is told when storing ends."""
        self._since, self._resent_at = since, asyncio.get_running_loop().time() + RESEND_WAIT_S
        self.was_enabled = config.enabled
        archive = None if volumes is None else Archive(volumes, config)
        self._reset(config, archive if config.enabled and config.total_bytes else None, now)
        self._known, self.losses = known, losses
        self.former = former or FormerAttempts()
        if self._archive is not None:
            self._gaps = Gaps(self._archive, since, round(config.keep_s * SECOND), now)
        if archive is not None and losses is not None and losses.was_just_restored:
            await _erase_lost_logs(archive, losses)
        loops = []
        if volumes is not None and self._archive is not None:
            loops.append(self._keep_storing(volumes, self._archive))
        if archive is not None and known is not None:  # also for logs of an earlier configuration
            expiry = self._expiry = Expiry(archive, known)
            loops += [expiry.keep_erasing(), expiry.keep_scrubbing(), expiry.keep_sweeping()]
        running = [asyncio.create_task(loop, name="feeds") for loop in loops]
        for task in running:
            task.add_done_callback(on_done)
        try:
            yield
        finally:
            if volumes is not None:
                await cancel_and_wait(*running)
                await self._finish(volumes)
            self._reset(FeedsConfig(enabled=False), None)

    async def _finish(self, volumes: Volumes) -> None:
        """Workers resend what has no receipt, and the next leader sweeps what is not erased."""
        if self._expiry is not None:
            with suppress(StoreError, TimeoutError):
                await asyncio.wait_for(self._expiry.erase_deleted(), CLOSE_WITHIN_S)
        if self._archive is not None:
            with suppress(StoreError, TimeoutError):
                await asyncio.wait_for(self._store(self._archive), CLOSE_WITHIN_S)
        with suppress(TimeoutError):
            await asyncio.wait_for(volumes.close(), CLOSE_WITHIN_S)

    # Writing

    def add(self, feed: int, blocks: list[Received]) -> None:
        """Takes valid blocks of one kind of feed."""
        logs, live = self._logs, self._live
        (logs if feed == LOG else live).add(blocks)
        dropped = logs.dropped_feeds
        while logs.size + live.size > self._config.memory_bytes:
            (logs if logs.size > live.size else live).evict()
        if logs.dropped_feeds > dropped and self._gaps is not None:
            self._gaps.note_eviction()
        self.readers.wake(feed, map(itemgetter(0), blocks))

    def forget(self, ids: Collection[int]) -> None:
        """Removes the feeds of tasks that were deleted."""
        self._logs.forget(ids)
        self._live.forget(ids)
        self._existing.difference_update(ids)
        if self._expiry is not None:
            self._expiry.erase_soon(ids)

    async def scrub(self, *, rewrite: bool) -> None:
        """Removes the stored logs of all tasks that no longer exist. Raises `StoreError`."""
        if self._expiry is not None:
            await self._expiry.scrub(rewrite=rewrite)

    def store_soon(self, confirm: Callable[[int], None], number: int) -> None:
        """Has the log lines added so far stored, and then `confirm` called with `number`."""
        self.unconfirmed[confirm] = number
        self._has_lines.set()

    async def _keep_storing(self, volumes: Volumes, archive: Archive) -> NoReturn:
        with suppress(StoreError):  # the first write meets and reports it
            await volumes.prepare()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_RECORD_EVERY_S):
                    await self._has_lines.wait()
            self._has_lines.clear()
            try:
                await self._store(archive)
            except StoreError as error:
                if not self._is_paused:
                    text = "task logs stay in memory until they can be stored again: %s"
                    log.warning(text, error, extra={"action": "feed_storing_paused"})
                self._is_paused = True
                self._has_lines.set()
            else:
                if self._is_paused:
                    log.info("task logs are stored again", extra={"action": "feed_storing_resumed"})
                self._is_paused = False
            await asyncio.sleep(STORE_EVERY_S)

    async def _store(self, archive: Archive) -> None:
        assert self._gaps is not None
        covered, began_at = self.unconfirmed.copy(), self._gaps.now()
        self._existing = {task_id for task_id, _ in self._logs.tasks()}
        if self._known is not None and (missing := await self._known.missing(self._existing)):
            self._existing -= missing
            self._logs.forget(missing)
            self._live.forget(missing)
        for batch in self._batches():
            await archive.append(batch)
            for key, block in batch:
                self._logs.release(key, block)
        await self._gaps.save(began_at)  # before the receipts, which also cover evicted lines
        for confirm, number in covered.items():
            if self.unconfirmed.get(confirm) == number:
                del self.unconfirmed[confirm]
            confirm(number)

    def _batches(self) -> Iterator[list[tuple[Key, Block]]]:
        batch: list[tuple[Key, Block]] = []
        size = 0
        row_bytes = min(ROW_BYTES, self._config.feed_bytes // 4)
        for key in self._logs.tasks():
            if key[0] not in self._existing:
                continue
            for block in self._logs.blocks(key, row_bytes):
                batch.append((key, block))
                size += len(block.entries)
            if len(batch) >= BATCH_ROWS or size >= BATCH_BYTES:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch

    # Reading

    async def read(self, feed: int, key: Key, position: Position, max_bytes: int) -> Block | None:
        """The next consecutive entries after a position, if there are any.

        Raises:
            Refused: The archive can't be read.
        """
        memory = self._logs if feed == LOG else self._live
        block = memory.read(key, position, max_bytes)
        if feed == LOG and self._archive is not None and not _is_next(block, position):
            try:
                stored = await self._archive.read(key, position, max_bytes)
            except StoreError as error:
                raise unreachable(error) from error
            found = filter(None, (stored, memory.read(key, position, max_bytes)))
            block = min(found, key=lambda one: (one.attempt, one.first), default=None)
        return None if block is None else block.within(max_bytes)

    @property
    def live(self) -> Memory:
        """The live output of the current leadership."""
        return self._live

    def is_before_leadership(self, instant: Instant) -> bool:
        """Whether entries of that time went to a former leader."""
        return instant < self._since

    def may_lack_end(self, feed: int, key: Key, attempt: int, started_at: Instant) -> bool:
        """See `Memory.may_lack_end`; stored logs outlast their leader."""
        if feed == LOG:
            return not self.stores_logs and self._logs.may_lack_end(key, attempt, started_at)
        return self._live.may_lack_end(key, attempt, started_at)

    async def unstored(self, spans: Mapping[int, tuple[Instant, Instant]]) -> set[int]:
        """Of attempts with these starts and ends, those whose last lines may not have been stored.

        Raises:
            Refused: The archive can't be read.
        """
        if (gaps := self._gaps) is None:
            return set()
        try:
            await gaps.load()
        except StoreError as error:
            raise unreachable(error) from error
        return {attempt for attempt, span in spans.items() if gaps.affect(*span)}

    def complete_at(self, finished_at: Instant | None) -> float:
        """The loop time until which a worker may resend entries of a task that ended then."""
        is_recent = finished_at is not None and 0 < self._since - finished_at < RESEND_HORIZON
        return self._resent_at if is_recent else 0.0

    async def before_last(self, feed: int, key: Key, attempt: int, count: int) -> Position:
        """The position before the last entries of an attempt, or with 0 of the task.

        Raises:
            Refused: The archive can't be read.
        """
        extents = []
        if feed == LOG and self._archive is not None:
            try:
                extents = await self._archive.newest(key, attempt, count)
            except StoreError as error:
                raise unreachable(error) from error
        memory = self._logs if feed == LOG else self._live
        extents += [extent for extent in memory.extents(key) if attempt in (0, extent.attempt)]
        return before_last(extents, count)


async def _erase_lost_logs(archive: Archive, losses: Losses) -> None:
    """The logs of a SQLite store are files of their own, and can be newer than its backup."""
    try:
        await archive.erase_later_attempts(losses.attempts.last_attempt_number)
    except StoreError as error:
        text = "stored logs may still have lines of attempts that the restore has undone: %s"
        log.warning(text, error, extra={"action": "feed_storing_paused"})


def _is_next(block: Block | None, position: Position) -> bool:
    """Whether nothing can lie between a position and a block."""
    return block is not None and (block.attempt, block.first - 1) == max(position, (1, 0))
