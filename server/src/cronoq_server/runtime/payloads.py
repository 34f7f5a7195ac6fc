"""Reads the evicted payloads of one session's leases from the store.

One read is under way at a time, for about one message, so a worker with many slots takes little
memory. A lease is given up after a third of its TTL, which runs from its release: the worker must
still have time for a heartbeat.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.effects import Lease
from cronoq_server.engine.model import MILLISECOND, Instant, Now
from cronoq_server.runtime.clock import Alarm, Clock, after
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

READ_BYTES: Final = 2 * 1024 * 1024
"""A read is full with this many bytes."""

FAILURE_PAUSE: Final = 250 * MILLISECOND
"""How long leases are kept after a failed read, since the engine offers them again at once."""


class Read(NamedTuple):
    """What became of some leases.

    Attributes:
        payloads: By lease.
        missing: Leases whose payloads the store has lost.
        failed: Leases whose payloads could not be read in time.
    """

    payloads: dict[int, bytes]
    missing: tuple[int, ...] = ()
    failed: tuple[int, ...] = ()


class PayloadReader:
    """The queued leases of a session that lack their payloads, in lease order.

    Attributes:
        bytes_max: Larger payloads are not read.
    """

    __slots__ = (
        "_alarm",
        "_asked",
        "_clock",
        "_loader",
        "_reading",
        "_unread",
        "_wake",
        "bytes_max",
    )

    def __init__(self, loader: Loader, clock: Clock, wake: Callable[[], None]) -> None:
        """`wake` is called when `poll` has something to return."""
        self.bytes_max = sys.maxsize
        self._loader = loader
        self._clock = clock
        self._wake = wake
        self._unread: dict[int, tuple[Lease, Instant]] = {}  # each with its deadline
        self._asked: list[Lease] = []
        self._reading: asyncio.Task[dict[int, bytes] | None] | None = None
        self._alarm: Alarm | None = None

    def __len__(self) -> int:
        """How many leases lack their payloads."""
        return len(self._unread)

    def add(self, leases: Iterable[Lease]) -> None:
        """Notes those of these leases that lack their payloads."""
        if evicted := [lease for lease in leases if 0 < lease.evicted_bytes <= self.bytes_max]:
            mono = self._clock.now().mono
            self._unread |= {lease.lease: (lease, mono + lease.ttl // 3) for lease in evicted}

    def discard(self, leases: Iterable[int]) -> None:
        """Forgets leases that will not be sent."""
        for lease in leases:
            self._unread.pop(lease, None)
        if not self._unread:
            self.close()

    def close(self) -> None:
        """Forgets all leases."""
        self._unread.clear()
        self._stop()

    def poll(self) -> Read | None:
        """Takes the outcome for the first leases, or has them read if there is none."""
        read = self._outcome()
        if read is not None:
            self._stop()
            self.discard([*read.payloads, *read.missing, *read.failed])
        elif self._reading is None:
            self._begin()
        return read

    def _outcome(self) -> Read | None:
        mono = self._clock.now().mono
        if next(iter(self._unread.values()))[1] <= mono:
            late = tuple(lease for lease, (_, until) in self._unread.items() if until <= mono)
            _warn("it took too long")
            return Read({}, failed=late)
        if self._reading is None or not self._reading.done():
            return None
        found = self._reading.result()
        asked = [lease for lease in self._asked if lease.lease in self._unread]
        if found is None:
            return Read({}, failed=tuple(lease.lease for lease in asked))
        return Read(
            {lease.lease: found[lease.task_id] for lease in asked if lease.task_id in found},
            tuple(lease.lease for lease in asked if lease.task_id not in found),
        )

    def _begin(self) -> None:
        size = 0
        for lease, _ in self._unread.values():
            self._asked.append(lease)
            size += lease.evicted_bytes
            if size >= READ_BYTES:
                break
        lengths = {lease.task_id: lease.evicted_bytes for lease in self._asked}
        self._reading = asyncio.create_task(self._read(lengths), name="reading payloads")
        self._reading.add_done_callback(lambda _: self._wake())
        self._arm()

    def _arm(self) -> None:
        """Wakes the writer at the first deadline; that lease may be gone by then."""
        _, until = next(iter(self._unread.values()))
        if until > self._clock.now().mono:
            self._alarm = self._clock.call_at(Now(NEVER, until), self._arm)
        else:
            self._wake()

    async def _read(self, lengths: dict[int, int]) -> dict[int, bytes] | None:
        try:
            return await self._loader.payloads(lengths)
        except Refused as refused:
            _warn(refused.refusal.message)
        await self._clock.sleep_until(after(self._clock.now(), FAILURE_PAUSE))
        return None

    def _stop(self) -> None:
        for running in (self._reading, self._alarm):
            if running is not None:
                running.cancel()
        self._reading = self._alarm = None
        self._asked = []


def _warn(why: str) -> None:
    text = "payloads could not be read, their tasks are offered again: %s"
    log.warning(text, why, extra={"action": "store_late"})
