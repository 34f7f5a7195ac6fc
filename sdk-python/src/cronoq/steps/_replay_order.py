"""Gives a handler the outcomes of concurrent steps in the order in which they were recorded.

Say a handler starts `slow` and `fast`, and mails each result as it arrives, in the steps `mail-0`
and `mail-1`. It crashes after mailing `fast`. If the replay answered in the order of the calls,
`slow` would come first and count as mailed, and `fast` would be mailed twice. So `slow` waits here
until `fast` has been answered.
"""

from __future__ import annotations

import asyncio
import heapq

# asyncio cannot tell when a handler has gone as far as it can. An entry that nobody has asked for
# within so many turns of the loop is passed over, as it must be if newer code lacks its step.
SKIP_AFTER_TURNS = 32


class ReplayOrder:
    """The order of one attempt's outcomes. It applies on the first event loop that asks."""

    def __init__(self) -> None:
        self._positions: dict[str, int] = {}
        self._end = self._next = 0
        self._queue: list[tuple[int, asyncio.Future[None]]] = []
        self._waiting = 0  # Includes those that have left the queue and have yet to resume.
        self._loop: asyncio.AbstractEventLoop | None = None

    def load(self, name: str) -> None:
        """Adds the journal's next outcome."""
        self._positions[name] = self._end
        self._end += 1

    @property
    def is_busy(self) -> bool:
        """Whether an outcome waits for its turn on the caller's loop."""
        return self._waiting > 0 and self._loop is asyncio.get_running_loop()

    async def turn(self, name: str) -> None:
        """Returns once the earlier outcomes have been delivered; at once in sequential code."""
        position = self._positions.pop(name, None)
        if position is None:
            if not self.is_busy:
                return
            position, self._end = self._end, self._end + 1
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            return
        if not self._waiting and position <= self._next:
            self._next = max(self._next, position + 1)
            return
        if not self._queue:
            loop.call_soon(self._release, 0)
        released: asyncio.Future[None] = loop.create_future()
        heapq.heappush(self._queue, (position, released))
        self._waiting += 1
        try:
            await released
        finally:
            self._waiting -= 1

    def _release(self, idle_turns: int) -> None:
        """Runs once in each turn of the loop while the queue has entries."""
        queue = self._queue
        if idle_turns >= SKIP_AFTER_TURNS:
            self._next = max(self._next, queue[0][0])
        while queue and queue[0][0] <= self._next:
            position, released = heapq.heappop(queue)
            self._next, idle_turns = max(self._next, position + 1), 0
            if not released.cancelled():
                released.set_result(None)
        if queue:
            asyncio.get_running_loop().call_soon(self._release, idle_turns + 1)
