"""Stored logs: rows of blocks in a few volumes, of which the oldest is dropped whole.

Writing a row twice changes nothing, so writes are simply repeated and need no fencing.

Rows have no time. A volume's number is the Unix second until which it takes rows, so it expires as
a whole too. Servers before 0.5.1 counted volumes from 1.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any, Final, Protocol, TypeAlias

from cronoq_server.config import FeedsConfig
from cronoq_server.feeds.blocks import Block, Extent, Key, Position, joined
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import StoreError, Unavailable
from cronoq_server.stores.deletion_budget import count_within_budget

VOLUMES: Final = 8
"""Parts that `total_bytes` and `keep_s` are divided into."""

VOLUMES_MAX: Final = 64
"""Of `total_bytes`, where volumes should be small: each read visits them all."""

DATED_FROM: Final = 1_000_000_000
"""A lower number of a volume is a count, not a time."""

VOLUME_BYTES_MIN: Final = 128 * 1024
ROWS_PER_READ: Final = 1000
TRACKED_MAX: Final = 100_000
TIMEOUT_S: Final = 10.0

COLUMNS: Final = (
    "(task bigint NOT NULL, pool text NOT NULL, attempt bigint NOT NULL, "
    "first_number bigint NOT NULL, last_number bigint NOT NULL, entries {bytes} NOT NULL, "
    "PRIMARY KEY (task, pool, attempt, last_number))"
)
Row: TypeAlias = tuple[int, str, int, int, int, bytes]

_OF_TASK: Final = "FROM {table} WHERE task = $1 AND pool = $2"
_EXTENTS: Final = f"SELECT attempt, first_number, last_number, length(entries) {_OF_TASK}"
_NEXT: Final = (
    f"{_EXTENTS} AND (attempt, last_number) > ($3, $4) ORDER BY attempt, last_number LIMIT $5"
)
_NEWEST: Final = (
    f"{_EXTENTS} AND attempt BETWEEN $3 AND $4 ORDER BY attempt DESC, last_number DESC LIMIT $5"
)
_LOAD: Final = (
    f"SELECT attempt, first_number, last_number, entries {_OF_TASK} "
    "AND attempt = $3 AND last_number > $4 AND last_number <= $5"
)
_TRIM: Final = f"DELETE {_OF_TASK} AND attempt = $3 AND last_number <= $4"
_TASKS: Final = "SELECT DISTINCT task FROM {table} WHERE task > $1 ORDER BY task LIMIT $2"
_LAST_ATTEMPTS: Final = (
    "SELECT task, max(attempt) FROM {table} WHERE task > $1 GROUP BY task ORDER BY task LIMIT $2"
)
_BYTES: Final = "SELECT task, sum(length(entries)) FROM {table}"
_ERASE_LATER: Final = "DELETE FROM {table} WHERE task = $1 AND attempt > $2"

_RECORD: Final[Key] = (0, "")
"""No task has this id and sweeps begin after it, so servers of all versions pass over its row."""

log = SafeLogger(__name__)


def stored_id(task_id: int) -> int:
    """An unsigned id as a signed one of the same order."""
    return task_id - (1 << 63)


class Volumes(Protocol):
    """Numbered tables of `COLUMNS`. Methods raise `StoreError`."""

    preferred_bytes: int
    """The size that a volume should not exceed."""

    async def prepare(self) -> None:
        """Does what can't wait for the first use."""

    async def sizes(self) -> dict[int, int]:
        """The volumes that exist, with their bytes."""

    async def insert(self, volume: int, rows: Sequence[Row]) -> int:
        """Adds rows to a volume, which is created if needed; returns its bytes."""

    async def query(self, volumes: Sequence[int], sql: str, *arguments: object) -> list[Any]:
        """Runs a statement with `{table}` and `$1` in each volume; returns the rows of all."""

    async def erase(self, volumes: Sequence[int], tasks: Sequence[int]) -> None:
        """Deletes all rows of these stored ids."""

    async def scrub(self, volume: int) -> None:
        """Removes what `erase` may have left of rows in a volume's unused space, if it can.

        Queries that only read may run meanwhile.
        """

    async def await_scrub(self) -> None:
        """Waits for a `scrub` that goes on although it was cancelled."""

    async def reclaim(self, volume: int) -> bool:
        """Makes the space of deleted rows reusable; False unless they take most of a volume."""

    async def rename(self, volume: int, to: int) -> None:
        """Gives a volume a number that no other has."""

    async def drop(self, volume: int) -> None:
        """Removes a volume."""

    async def close(self) -> None:
        """Closes connections."""


class Archive:
    """Writes, trims and reads stored logs. Methods raise `StoreError`.

    Operations run one at a time, except that reads pass a scrub, which can take minutes.
    """

    def __init__(
        self, volumes: Volumes, config: FeedsConfig, now: Callable[[], float] = time.time
    ) -> None:
        self._now = now
        self._volumes = volumes
        self._config = config
        self._lock = asyncio.Lock()
        self._write_lock = asyncio.Lock()  # taken first, so that a waiting write holds up no read
        self._sizes: dict[int, int] = {}
        self._is_listed = False
        self._record_volume = 0
        self._reusable = 0  # bytes that the newest volume still takes, although it is full
        self._untrimmed: dict[tuple[Key, int], int] = {}  # bytes since an attempt's last trim

    @property
    def size(self) -> int:
        """Bytes of all volumes; 0 before the first use."""
        return sum(self._sizes.values())

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        async with self._write_lock:
            await self._volumes.await_scrub()
            yield

    @asynccontextmanager
    async def _operation(self, *, is_read: bool = False) -> AsyncIterator[None]:
        turn = nullcontext() if is_read else self._writing()
        try:
            async with asyncio.timeout(TIMEOUT_S), turn, self._lock:
                if not self._is_listed:
                    self._sizes = await self._volumes.sizes()
                self._is_listed = False  # stays so if the operation fails
                yield
                self._is_listed = True
        except TimeoutError as error:
            raise Unavailable(f"no answer within {TIMEOUT_S:g} s") from error

    async def append(self, blocks: Sequence[tuple[Key, Block]]) -> None:
        """Stores blocks, then applies `feed_bytes` and `total_bytes`."""
        rows = [
            (stored_id(task_id), pool, block.attempt, block.first, block.last, block.entries)
            for (task_id, pool), block in blocks
        ]
        total = self._config.total_bytes
        preferred = min(total // VOLUMES, self._volumes.preferred_bytes)
        full = max(VOLUME_BYTES_MIN, preferred, total // VOLUMES_MAX)
        async with self._operation():
            volume = max(self._sizes, default=0)
            if volume < self._now() or not await self._has_room(volume, full):
                volume, self._reusable = self._next_volume(), 0
            self._sizes[volume] = await self._volumes.insert(volume, rows)
            self._reusable -= sum(len(block.entries) for _, block in blocks)
            await self._drop_oldest()
        for key, attempt in self._grown(blocks):
            await self._trim(key, attempt)

    async def _has_room(self, volume: int, full: int) -> bool:
        """The trimmed rows of one talkative task must not fill volumes, and so push out others."""
        if self._sizes[volume] < full:
            return True
        if self._sizes[volume] >= full * 5 // 4:  # reclaiming has not helped
            return False
        if self._reusable <= 0:
            with suppress(StoreError):
                self._reusable = full // 2 if await self._volumes.reclaim(volume) else 0
        return self._reusable > 0

    async def read_record(self) -> tuple[int, bytes]:
        """The newest version of the record of `gaps`; 0 and empty if there is none."""
        async with self._operation(is_read=True):
            rows = await self._query(f"SELECT last_number, entries {_OF_TASK}", _RECORD)
        return max(((version, raw) for version, raw in rows), default=(0, b""))

    async def write_record(self, version: int, raw: bytes) -> None:
        """Replaces that record, unless there are no logs: it is worth no volume of its own."""
        task, pool = stored_id(_RECORD[0]), _RECORD[1]
        async with self._operation():
            if self._sizes:
                volume = max(self._sizes)
                await self._volumes.insert(volume, [(task, pool, 0, version, version, raw)])
                # An older copy must not outlive it, or the archive would seem to have gone back.
                holders = [volume] if volume == self._record_volume else [*self._sizes]
                await self._volumes.query(holders, _TRIM, task, pool, 0, version - 1)
                self._record_volume = volume

    def _next_volume(self) -> int:
        closes_at = math.ceil(self._now() + self._config.keep_s / VOLUMES)
        return max(closes_at, max(self._sizes, default=0) + 1)

    async def drop_expired(self) -> None:
        """Drops the volumes whose rows are all older than `keep_s`."""
        async with self._operation():
            if self._sizes and max(self._sizes) < DATED_FROM:
                volume = self._next_volume()  # dates the others, which take no rows from now on
                self._sizes[volume] = await self._volumes.insert(volume, [])
            first_dated = self._first_dated()
            for volume in sorted(self._sizes):
                if max(volume, first_dated) + self._config.keep_s <= self._now():
                    await self._volumes.drop(volume)
                    del self._sizes[volume]
            await self._close_early()

    async def _close_early(self) -> None:
        """Closes the volumes that were opened under a longer `keep_s`, keeping their order.

        With 30 days, a volume takes rows for 3.75 days. If `keep_s` is then lowered to an hour, it
        and all volumes after it would otherwise stay for up to 3.75 days and an hour.
        """
        now, previous = math.ceil(self._now()), 0
        for volume in sorted(self._sizes):
            earliest = max(now, previous + 1)
            previous = volume
            if volume > max(earliest, math.ceil(now + self._config.keep_s / VOLUMES)):
                await self._volumes.rename(volume, earliest)
                self._sizes[earliest] = self._sizes.pop(volume)
                previous = earliest

    def _first_dated(self) -> int:
        return min((volume for volume in self._sizes if volume >= DATED_FROM), default=0)

    async def _drop_oldest(self) -> None:
        if len(self._sizes) > 1 and self.size > self._config.total_bytes:
            # Trims and deletions may have made the room already.
            with suppress(StoreError):  # a damaged volume can still be dropped
                self._sizes = await self._volumes.sizes()
                for volume in await self._empty_volumes():
                    if not await self._try_drop(volume):
                        return
        while len(self._sizes) > 1 and self.size > self._config.total_bytes:
            if not await self._try_drop(min(self._sizes)):
                return

    async def _try_drop(self, volume: int) -> bool:
        try:
            await self._volumes.drop(volume)
        except StoreError as error:  # a backup may hold it; the next write or sweep tries again
            log.debug("a log volume stays: %s", error, extra={"action": "feed_volume_kept"})
            return False
        del self._sizes[volume]
        return True

    def _grown(self, blocks: Sequence[tuple[Key, Block]]) -> list[tuple[Key, int]]:
        """The attempts that have written a quarter of `feed_bytes` since they were trimmed."""
        grown: dict[tuple[Key, int], None] = {}
        if len(self._untrimmed) > TRACKED_MAX:
            self._untrimmed.clear()
        for key, block in blocks:
            if block.first > 1:  # most attempts write one block, and need no bookkeeping
                size = self._untrimmed.pop((key, block.attempt), 0) + len(block.entries)
                if size >= self._config.feed_bytes // 4:
                    grown[key, block.attempt] = None
                else:
                    self._untrimmed[key, block.attempt] = size
        return list(grown)

    async def _trim(self, key: Key, attempt: int) -> None:
        async with self._operation():
            size = 0
            for extent in reversed(
                await self._extents(f"{_EXTENTS} AND attempt = $3", key, attempt)
            ):
                if size >= self._config.feed_bytes:
                    await self._query(_TRIM, key, attempt, extent.last)
                    break
                size += extent.size

    async def erase(self, ids: Sequence[int]) -> None:
        """Deletes these tasks' logs in parts, so that reads and writes can pass between."""
        tasks = [stored_id(one) for one in ids]
        sizes = Counter[int]()
        async with self._operation():
            if not (tasks and self._sizes):
                return
            sql = f"{_BYTES} WHERE task IN ({','.join(map(str, tasks))}) GROUP BY task"
            for task, size in await self._volumes.query([*self._sizes], sql):
                sizes[task] += size
        while tasks:
            count = count_within_budget(tasks, sizes)
            async with self._operation():
                await self._volumes.erase([*self._sizes], tasks[:count])
            tasks = tasks[count:]

    async def erase_later_attempts(self, last_of: Callable[[int], int | None]) -> None:
        """Deletes the rows of attempts after each task's last; None spares a task."""
        async with self._operation():
            volumes = list(self._sizes)
        for volume in volumes:
            after: int | None = stored_id(0)
            while after is not None:
                async with self._operation():
                    rows = await self._volumes.query([volume], _LAST_ATTEMPTS, after, ROWS_PER_READ)
                    for task, attempt in rows:
                        last = last_of(task - stored_id(0))
                        if last is not None and attempt > last:
                            await self._volumes.query([volume], _ERASE_LATER, task, last)
                after = rows[-1][0] if rows else None

    async def scrub(self) -> None:
        """Scrubs the volumes one by one, so that writes can pass between."""
        for volume in list(self._sizes):
            async with self._writing():
                async with self._operation(is_read=True):
                    if volume not in self._sizes:
                        continue
                try:
                    await self._volumes.scrub(volume)
                except StoreError:
                    async with self._lock:  # or a read would undo this
                        self._is_listed = False
                    raise

    async def tasks_after(self, task_id: int, limit: int) -> list[int]:
        """The next ids of tasks that have logs."""
        async with self._operation():
            if not self._sizes:
                return []
            rows = await self._volumes.query([*self._sizes], _TASKS, stored_id(task_id), limit)
        return sorted({task - stored_id(0) for (task,) in rows})[:limit]

    async def drop_empty(self) -> None:
        """Drops full volumes whose rows have all been erased, unless they are in use."""
        async with self._operation():
            for volume in await self._empty_volumes():
                await self._try_drop(volume)

    async def _empty_volumes(self) -> list[int]:
        return [
            volume
            for volume in sorted(self._sizes)[:-1]
            # The first dated volume dates those before it.
            if (volume != self._first_dated() or min(self._sizes) >= DATED_FROM)
            and not await self._volumes.query([volume], _TASKS, stored_id(0), 1)
        ]

    async def read(self, key: Key, position: Position, max_bytes: int) -> Block | None:
        """The next consecutive entries after a position, if there are any."""
        async with self._operation(is_read=True):
            extents = await self._extents(_NEXT, key, *position, ROWS_PER_READ)
            if not extents:
                return None
            attempt, _, until, size = extents[0]
            for extent in extents[1:ROWS_PER_READ]:
                size += extent.size
                if extent.attempt != attempt or size > max_bytes:
                    break
                until = extent.last
            # A resent row can lie inside another, as 14-14 in 10-18, and so be listed before it.
            until = max(until, min(extents, key=lambda each: (each.attempt, each.first)).last)
            after = position.number if attempt == position.attempt else 0
            rows = await self._query(_LOAD, key, attempt, after, until)
        blocks = sorted((Block(*row) for row in rows), key=lambda block: (block.first, block.last))
        return next(joined(blocks, after, max_bytes), None)

    async def newest(self, key: Key, attempt: int, count: int) -> list[Extent]:
        """Extents that cover the last `count` entries of an attempt, or with 0 of the task."""
        async with self._operation(is_read=True):
            return await self._extents(_NEWEST, key, attempt, attempt or 1 << 32, count)

    async def _extents(self, sql: str, key: Key, *arguments: int) -> list[Extent]:
        rows = await self._query(sql, key, *arguments)
        return sorted({Extent(*row) for row in rows}, key=lambda e: (e.attempt, e.last))

    async def _query(self, sql: str, key: Key, *arguments: int) -> list[Any]:
        if not self._sizes:
            return []
        task_id, pool = key
        return await self._volumes.query([*self._sizes], sql, stored_id(task_id), pool, *arguments)
