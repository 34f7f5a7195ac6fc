"""Bounds the bytes of the large bodies that deliveries have in memory.

A pool gets at most half of the room that the others leave, but always one body. So a slow endpoint
holds up only its own pool, and a body that exceeds the whole budget still passes.

Nothing deadlocks, since a reservation holds nothing while it waits. Requests and responses need
separate budgets: an endpoint may read no further request until its response has been taken.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

SMALL_BYTES: Final = 256 * 1024
"""A body up to this size is not counted, and never waits."""

BUDGET_BYTES: Final = 64 * 1024 * 1024


class Withdrawn(Exception):
    """There is no room, and the delivery must not wait for it."""


class Budget:
    """The room that all pools share for one direction. Each pool is served in order."""

    def __init__(self) -> None:
        self._free = BUDGET_BYTES
        self._used: Counter[str] = Counter()
        self._waiting: dict[str, dict[Reservation, int]] = {}

    def _fits(self, reservation: Reservation, size: int) -> bool:
        others = self._used[reservation.pool] - reservation.size
        return not others or others + size <= self._free + reservation.size - size

    def _set(self, reservation: Reservation, size: int) -> None:
        self._free -= size - reservation.size
        self._used[reservation.pool] += size - reservation.size
        reservation.size = size

    def _admit(self) -> None:
        for waiting in self._waiting.values():
            while waiting:
                reservation, size = next(iter(waiting.items()))
                if not self._fits(reservation, size):
                    break
                del waiting[reservation]
                self._set(reservation, size)
                reservation._wake()


class Reservation:
    """The room for one body; its owner must `release` it, also after a cancellation.

    Attributes:
        pool: Whose share it counts toward.
        size: The bytes that it holds.
        was_short: Whether `acquire` has ever found no room.
    """

    __slots__ = ("_budget", "_is_withdrawn", "_turn", "pool", "size", "was_short")

    def __init__(self, budget: Budget, pool: str) -> None:
        self.pool = pool
        self.size = 0
        self.was_short = False
        self._budget = budget
        self._is_withdrawn = False
        self._turn: asyncio.Event | None = None

    def resize(self, size: int) -> bool:
        """Holds room for exactly this size, if that needs no wait; returns whether it does."""
        budget, before = self._budget, self.size
        if size <= SMALL_BYTES:
            size = 0
        if size > before:
            is_behind = not before and budget._waiting.get(self.pool)
            if is_behind or not budget._fits(self, size):
                return False
        if size != before:
            budget._set(self, size)
            budget._admit()
        return True

    def try_acquire(self, size: int) -> bool:
        """Like `resize`, but it never shrinks."""
        return size <= self.size or self.resize(size)

    async def acquire(self, size: int) -> None:
        """Waits until it holds room for at least this size.

        Raises:
            Withdrawn: It has to wait, and `withdraw` was called.
        """
        if self.try_acquire(size):
            return
        self.was_short = True
        self.release()
        if not self._is_withdrawn:
            waiting = self._budget._waiting.setdefault(self.pool, {})
            waiting[self], self._turn = size, asyncio.Event()
            try:
                self._budget._admit()
                await self._turn.wait()
            finally:
                waiting.pop(self, None)
                self._budget._admit()
        if self._is_withdrawn:
            raise Withdrawn

    def release(self) -> None:
        """Frees its room."""
        self.resize(0)

    def withdraw(self) -> None:
        """Ends its present wait and any later one."""
        self._is_withdrawn = True
        self._wake()

    def _wake(self) -> None:
        if self._turn is not None:
            self._turn.set()
