"""Reads the process's real memory for the engine, and logs when memory runs short."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from cronoq_server.engine.events import MemoryRead
from cronoq_server.engine.memory.pressure import HIGH_PERCENT
from cronoq_server.engine.model import MILLISECOND, SECOND, Duration, Instant
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

Gauge: TypeAlias = Callable[[], tuple[int, int, int] | None]
"""Returns the bytes that the process takes, that it may take, and that its cgroup charges to
others; None if the system does not say."""

READ_EVERY: Final[Duration] = 50 * MILLISECOND
LOGGED_EVERY: Final[Duration] = 60 * SECOND

RESERVE_MAX: Final = 64 * 1024 * 1024
"""Others, such as a store on a tmpfs, are left room to grow by an eighth, up to this much."""


class MemoryWatch:
    """Reads when the engine steps, so an idle server needs no timer for it."""

    def __init__(self, gauge: Gauge | None) -> None:
        self._gauge = gauge
        self._read_at: Instant | None = None
        self._logged_at: Instant | None = None
        self._shortage_due: Instant | None = None

    def log_shortage(self, mono: Instant, shortage: Callable[[], str]) -> None:
        """Leaves a trace of refused submits, whose attention item ends with the shortage."""
        if self._shortage_due is not None and mono < self._shortage_due:
            return
        text = shortage()
        self._shortage_due = mono + (LOGGED_EVERY if text else READ_EVERY)
        if text:
            log.warning("memory is short. %s", text, extra={"action": "memory_full"})

    def read(self, mono: Instant) -> MemoryRead | None:
        """A new reading, if one is due."""
        if self._gauge is None or (self._read_at is not None and mono < self._read_at + READ_EVERY):
            return None
        self._read_at = mono
        if (reading := self._gauge()) is None:
            return None
        taken, cap, others = reading
        cap = max(min(taken, cap), cap - min(others // 8, RESERVE_MAX))
        is_due = self._logged_at is None or mono >= self._logged_at + LOGGED_EVERY
        if 100 * taken >= HIGH_PERCENT * cap and is_due:
            self._logged_at = mono
            log.warning(
                "the process takes %d of the %d bytes that it may, and the rest of its cgroup %d: "
                "it evicts what it can, and refuses submits that would make it grow",
                taken,
                cap,
                others,
                extra={"action": "memory_pressure"},
            )
        return MemoryRead(taken, cap)
