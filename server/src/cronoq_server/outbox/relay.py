"""Turns the rows of one outbox into tasks: read, submit by key, delete.

A row is deleted only after its task is durable, and a row that is read twice finds its task by
key. So the relay keeps no durable state, holds no lock in the database, and may die at any point.

Pools take turns, one batch each. Each has a cursor, so that a batch does not pay for the deleted
rows before it, which an old snapshot keeps in the index. A scan from the start rewinds the cursors
to late commits and deferred rows; it runs in every round unless it has become expensive.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn, Protocol

from cronoq_server.config import OutboxConfig
from cronoq_server.engine import SECOND, ErrorReason, Refusal
from cronoq_server.outbox.database import Database, Head, OutboxError, Position, Row
from cronoq_server.runtime.refusals import Refused

BATCH_MAX: Final = 1000
BATCH_MIN: Final = 16
QUERY_TIMEOUT_S: Final = 30.0
RECONNECT_S: Final = 1.0
SCAN_SPACING: Final = 10
"""The next scan waits this many times as long as the faster of the last two took."""
DEFERRED_ROW_S: Final = 0.002
"""Each deferred row delays its pool's next rewind by this, which bounds the cost of retries."""
GRACE_S: Final = 60.0
"""How long a row with an unknown pool, resource or dependency is retried."""
COUNT_EVERY_S: Final = 5.0
COUNT_MAX: Final = 100_000

_FULL: Final = (ErrorReason.QUEUE_FULL, ErrorReason.SHED_NONE)
_UNKNOWN: Final = (
    ErrorReason.POOL_UNKNOWN,
    ErrorReason.RESOURCE_UNKNOWN,
    ErrorReason.DEPENDENCY_UNKNOWN,
)

log = logging.getLogger(__name__)


class Rejection(NamedTuple):
    """Why a row was not admitted, and the keys that it depends on."""

    refusal: Refusal
    parents: tuple[str, ...] = ()


class Admission(Protocol):
    """What the relay needs of the server."""

    def queue_of(self, pool: str) -> tuple[str, ...] | None:
        """All names that rows use for this pool; () = it is unknown, None = another shard's."""

    async def admit(self, config: OutboxConfig, rows: Sequence[Row]) -> dict[int, Rejection]:
        """Submits rows durably and returns rejections by index; raises `Refused` to try later."""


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
        resume_at: No batch before this monotonic time.
        deferred: Since when each row has been retried, by id.
    """

    pools: Sequence[str] = ()
    cursor: Position = (0, 0)
    limit: int = BATCH_MAX
    is_empty: bool = False
    is_skipping: bool = False
    rewind_at: float = 0.0
    resume_at: float = 0.0
    deferred: dict[int, float] = field(default_factory=dict)


class Relay:
    """The loop of one outbox.

    Attributes:
        error: Why the outbox is down; empty while it is up.
        oldest_s: Age of the oldest row that is first in one of this shard's pools.
        refused: Refused rows in the database, up to `COUNT_MAX`.
        batch_lock: Held from the read of a batch to its delete.
    """

    def __init__(self, config: OutboxConfig, admission: Admission) -> None:
        self.error = ""
        self.oldest_s = 0.0
        self.refused = 0
        self.batch_lock = asyncio.Lock()
        self._config = config
        self._admission = admission
        self._database = Database(config.database(), QUERY_TIMEOUT_S)
        self._queues: dict[tuple[str, ...], _Queue] = {}
        self._admitted: list[Row] = []
        self._scan_at = self._count_at = 0.0
        self._scan_took = 0
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Starts the next round now."""
        self._woken.set()

    async def run(self) -> NoReturn:
        """Relays until it is cancelled."""
        with contextlib.closing(self._database):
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

    async def _round(self) -> bool:
        """Gives each pool a turn; returns whether the next round should follow at once."""
        await self._delete_admitted()
        now = time.monotonic()
        scans = now >= self._scan_at
        if scans:
            await self._scan()
        has_more = False
        for queue in self._queues.values():
            if now >= queue.resume_at and not (scans and queue.is_empty):
                async with self.batch_lock:
                    has_more |= await self._relay_batch(queue)
        if now >= self._count_at:
            self.refused = await self._database.count_refused(COUNT_MAX)
            self._count_at = now + COUNT_EVERY_S
        return has_more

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
                queue.is_skipping, queue.rewind_at = False, 0.0
                continue
            queue.pools = names or [head.pool for head in found[names][:BATCH_MAX]]
            if now >= queue.rewind_at and not queue.is_skipping:
                queue.cursor = min((head.tx, head.id) for head in found[names])

    async def _relay_batch(self, queue: _Queue) -> bool:
        rows = await self._database.rows(queue.pools, queue.cursor, queue.limit)
        if not rows:
            queue.is_skipping = False
            return False
        rejected = await self._admission.admit(self._config, rows)
        admitted = [row for index, row in enumerate(rows) if index not in rejected]
        self._admitted += admitted
        full = [rows[i] for i in sorted(rejected) if rejected[i].refusal.reason in _FULL]
        others = [(rows[i], why) for i, why in rejected.items() if why.refusal.reason not in _FULL]
        deferred = await self._defer_or_refuse(queue, others)
        await self._delete_admitted()
        if queue.deferred:
            for row in admitted:
                queue.deferred.pop(row.id, None)
        now, pause_s = time.monotonic(), min(self._config.poll_s, RECONNECT_S)
        queue.is_skipping = deferred == len(rows)
        if deferred:
            queue.rewind_at = max(queue.rewind_at, now + pause_s) + deferred * DEFERRED_ROW_S
        if full:
            queue.cursor, queue.resume_at = (full[0].tx, full[0].id), now + pause_s
            queue.limit = min(BATCH_MAX, max(BATCH_MIN, 2 * len(admitted)))
            return False
        queue.cursor = (rows[-1].tx, rows[-1].id + 1)
        queue.limit = min(BATCH_MAX, 2 * queue.limit)
        return True

    async def _delete_admitted(self) -> None:
        """They are kept across an outage, which may outlast the retention of their keys."""
        if self._admitted:
            await self._database.delete(self._admitted)
            self._admitted = []

    async def _defer_or_refuse(self, queue: _Queue, rejected: list[tuple[Row, Rejection]]) -> int:
        """Sets aside what a retry cannot help; returns how many rows stay."""
        parents = {key for _, rejection in rejected for key in rejection.parents}
        entries = await self._database.find(parents) if parents else []
        waiting = {entry.key: entry.id for entry in entries if not entry.reason}
        now, refused = time.monotonic(), []
        for row, (refusal, keys) in rejected:
            if any(self._may_come(waiting[key], row) for key in keys if key in waiting):
                queue.deferred[row.id] = now
            since = queue.deferred.setdefault(row.id, now)
            if refusal.reason not in _UNKNOWN or now - since > GRACE_S:
                refused.append((row, refusal))
                del queue.deferred[row.id]
        if refused:
            await self._database.refuse(refused)
            self._count_at = 0.0
            reasons = ", ".join(sorted({refusal.reason.name.lower() for _, refusal in refused}))
            text = f"refused {len(refused)} rows ({reasons}); see `cronoq outbox`"
            self._log(logging.WARNING, "outbox_rows_refused", text)
        return len(rejected) - len(refused)

    def _may_come(self, parent_id: int, child: Row) -> bool:
        """A later parent that is itself deferred does not count, or a cycle would wait forever."""
        queues = self._queues.values()
        return parent_id < child.id or not any(parent_id in queue.deferred for queue in queues)

    def _note_down(self, error: Exception) -> None:
        defect = None if isinstance(error, OutboxError) else error
        if not self.error:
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
