"""Tells a client that has stopped reading from one that reads slowly.

The kernel queues megabytes, and accepts more only once a third of them are gone. So a transport
can be blocked for minutes while its client reads steadily.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable


class StallTimer:
    """Calls `on_stall` after a period in which nothing has left for the client."""

    def __init__(
        self, transport: asyncio.WriteTransport, period_s: float, on_stall: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._period_s = period_s
        self._on_stall = on_stall
        self._begin(_queued_bytes(transport))

    def cancel(self) -> None:
        """Stops it."""
        self._handle.cancel()

    def _begin(self, queued: tuple[bytes, int]) -> None:
        self._handle = asyncio.get_running_loop().call_later(self._period_s, self._check, queued)

    def _check(self, before: tuple[bytes, int]) -> None:
        queued = _queued_bytes(self._transport)
        if queued[0] == before[0] and queued[1] >= before[1]:  # padding makes the second grow
            self._on_stall()
        else:
            self._begin(queued)


def _queued_bytes(transport: asyncio.WriteTransport) -> tuple[bytes, int]:
    """The sizes of the kernel's queue and of the transport's, which may have refilled it."""
    if sys.platform != "linux":
        return b"", 0
    import fcntl
    import termios

    try:
        number = transport.get_extra_info("socket").fileno()
        return fcntl.ioctl(number, termios.TIOCOUTQ, bytes(4)), transport.get_write_buffer_size()
    except AttributeError, OSError, ValueError:  # the socket is closed
        return b"", 0
