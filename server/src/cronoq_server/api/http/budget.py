"""Bounds the bytes of large HTTP messages that are in memory at once."""

from __future__ import annotations

from typing import Final

from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused

SMALL_BYTES_MAX: Final = 64 * 1024
"""Messages up to this size are not counted, so that large ones cannot lock them out."""

EXHAUSTED: Final = Refusal(
    ErrorReason.TOO_MANY_REQUESTS,
    "the server has too many large messages in flight; try again later",
)


class Budget:
    """Bytes that requests share. A message that is alone always fits."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0


class Reservation:
    """One request's part of a budget."""

    __slots__ = ("_budget", "_size")

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._size = 0

    def take(self, size: int, *, may_refuse: bool = True) -> None:
        """Counts a message until `release`.

        Raises:
            Refused: It does not fit.
        """
        if size <= SMALL_BYTES_MAX:
            return
        budget = self._budget
        if may_refuse and budget.used_bytes and budget.used_bytes + size > budget.bytes_max:
            raise Refused(EXHAUSTED)
        budget.used_bytes += size
        self._size += size

    def release(self) -> None:
        """Returns what was taken."""
        self._budget.used_bytes -= self._size
        self._size = 0
