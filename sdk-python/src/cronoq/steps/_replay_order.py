"""Gives a handler the outcomes of concurrent steps in the order in which they were recorded.

Say a handler starts `slow` and `fast`, and mails each result as it arrives, in the steps `mail-0`
and `mail-1`. It crashes after mailing `fast`. If the replay answered in the order of the calls,
`slow` would come first and count as mailed, and `fast` would be mailed twice. So `slow` waits here
until `fast` has been answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import Iterator
from dataclasses import dataclass, field

# asyncio cannot tell when a handler has gone as far as it can. An entry that nobody has asked for
# within so many turns of the loop is passed over, as it must be if newer code lacks its step.
SKIP_AFTER_TURNS = 32


@dataclass
class _Queue:
    """The outcomes that wait for their turn on one event loop."""

    heap: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    waiting: int = 0  # Includes those that have left the heap and have yet to resume.
    drained: asyncio.Event = field(default_factory=asyncio.Event)


class ReplayOrder:
    """The order of one attempt's outcomes. A sync handler may ask on several event loops."""

    def __init__(self) -> None:
        self._positions: dict[str, int] = {}
        self._end = self._next = 0
        self._queues: dict[asyncio.AbstractEventLoop, _Queue] = {}

    def load(self, name: str) -> None:
        """Adds the journal's next outcome."""
        self._positions[name] = self._end
        self._end += 1

    @property
    def is_busy(self) -> bool:
        """Whether outcomes are being delivered on the caller's loop."""
        return asyncio._get_running_loop() in self._queues

    async def drained(self) -> None:
        """Returns once the outcomes that wait now, and those that they lead to, are delivered."""
        if queue := self._queues.get(asyncio.get_running_loop()):
            await queue.drained.wait()

    @property
    def delays_new_calls(self) -> bool:
        """Whether the replay may still cancel the caller, or has deferred its cancellation."""
        task = asyncio.current_task()
        return self.is_busy or bool(task and task.cancelling())

    async def caught_up(self) -> None:
        """Like `drained`, but recorded waits and deferred cancellations go first."""
        while True:
            await self.drained()
            await asyncio.sleep(0)
            if not self.is_busy:
                return

    async def turn(self, name: str) -> None:
        """Returns once the earlier outcomes have been delivered; at once in sequential code."""
        position = self._positions.pop(name, None)
        if position is None:
            if not self.is_busy:
                return
            position, self._end = self._end, self._end + 1
        loop = asyncio.get_running_loop()
        queue = self._queues.get(loop)
        if position <= self._next and not (queue and queue.waiting):
            self._next = max(self._next, position + 1)
            return
        if queue is None:
            queue = self._queues[loop] = _Queue()
            loop.call_soon(self._release, loop, 0)
        released: asyncio.Future[None] = loop.create_future()
        heapq.heappush(queue.heap, (position, released))
        queue.waiting += 1
        try:
            with deferring_cancellation():
                await released
        finally:
            queue.waiting -= 1

    def _release(self, loop: asyncio.AbstractEventLoop, idle_turns: int) -> None:
        """Runs once in each turn of the loop, after those that it released in the turn before."""
        heap = self._queues[loop].heap
        if not heap:
            self._queues.pop(loop).drained.set()
            return
        if idle_turns >= SKIP_AFTER_TURNS:
            self._next = max(self._next, heap[0][0])
        while heap and heap[0][0] <= self._next:
            position, released = heapq.heappop(heap)
            self._next, idle_turns = max(self._next, position + 1), 0
            if not released.cancelled():
                released.set_result(None)
        loop.call_soon(self._release, loop, idle_turns + 1)


@contextlib.contextmanager
def deferring_cancellation() -> Iterator[None]:
    """Moves a cancellation to the task's next `await`, unless it is withdrawn by then.

    A recorded outcome is never hidden from the handler: a timeout around a step that once finished
    in time must not expire because the replay is long.
    """
    task = asyncio.current_task()
    earlier = task.cancelling() if task else 0
    try:
        yield
    except asyncio.CancelledError as error:
        if task is None:
            raise
        earlier = min(earlier, task.cancelling() - 1)  # This one may have been deferred before.
        task.get_loop().call_soon(_cancel_again, task, earlier, *error.args[:1])


def _cancel_again(task: asyncio.Task[object], earlier: int, message: object = None) -> None:
    if task.cancelling() > earlier and task.cancel(message):
        task.uncancel()  # It is still the same request.
