"""The handlers that have outlasted a worker's stop; they keep their slots in its next start."""

from __future__ import annotations

import os
from collections.abc import Callable

# They may end on another thread or event loop, so the next start polls them; seconds.
CHECK_EVERY_S = 0.1


class Leftovers:
    """Counts one worker's leftover handlers."""

    def __init__(self) -> None:
        self._handlers: list[tuple[int, Callable[[], bool]]] = []

    def add(self, is_running: Callable[[], bool]) -> None:
        """Counts a handler for as long as `is_running` says so, but not in a forked child."""
        self._handlers.append((os.getpid(), is_running))

    def count(self) -> int:
        """How many still run."""
        pid = os.getpid()
        self._handlers = [(of, runs) for of, runs in self._handlers if of == pid and runs()]
        return len(self._handlers)
