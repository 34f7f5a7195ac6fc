"""Holds what a connection receives while its request is blocked in a write."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cronoq_server.api.webhooks.budget import SMALL_BYTES


class EarlyReads:
    """The buffer of one connection, within the limits of its current request.

    Attributes:
        has_overflowed: Whether the response is too large, so that the request is given up.
        is_sending_stopped: Whether `stop_sending` has given it up.
        wake_writer: Ends the wait of a blocked write; None without one.
    """

    def __init__(self) -> None:
        self.has_overflowed = False
        self.is_sending_stopped = False
        self.wake_writer: Callable[[], None] | None = None
        self._data = bytearray()
        self._bytes_max = 0
        self._reserve: Callable[[int], Awaitable[None]] | None = None

    @property
    def is_clean(self) -> bool:
        """Whether the connection can take another request."""
        return not (self._data or self.has_overflowed or self.is_sending_stopped)

    def limit(self, bytes_max: int, reserve: Callable[[int], Awaitable[None]] | None) -> None:
        """Sets the largest output, and what makes room for a large one."""
        self._bytes_max, self._reserve = bytes_max, reserve

    async def add(self, received: bytes) -> None:
        """Keeps bytes; it may wait for room."""
        self._data += received
        if len(self._data) > SMALL_BYTES and self._reserve is not None:
            await self._reserve(self._bytes_max)
        # Headers, chunks and TLS records add to the output.
        self.has_overflowed = len(self._data) > 2 * self._bytes_max + SMALL_BYTES

    def stop_sending(self) -> bool:
        """Gives up a blocked write if bytes wait to be read; returns whether it did."""
        if self._data and self.wake_writer is not None:
            self.is_sending_stopped = True
            self.wake_writer()
        return self.is_sending_stopped

    def take(self, bytes_max: int) -> bytes:
        """Removes and returns the first bytes."""
        taken = bytes(self._data[:bytes_max])
        del self._data[:bytes_max]
        return taken
