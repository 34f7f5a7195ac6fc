"""Warns of a handler that waits for a task which does not start.

A waiting handler keeps its slot, its permits and its turn in a sequence. If the awaited task needs
one of those, both wait for ever, and the server cannot see why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Coroutine, Sequence
from typing import Any, NamedTuple

from cronoq._proto import task_pb2, tasks_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError
from cronoq.transport._calls import GET, Caller

CHECK_EVERY_S = 30.0
_GET_DEADLINE_S = 30.0
_HELD_UP = (task_pb2.TASK_STATUS_READY, task_pb2.TASK_STATUS_BLOCKED)


class HandlerWait(NamedTuple):
    """The handler of task `own_id` waits for the tasks `awaited`."""

    own_id: int
    awaited: Sequence[int]
    ended: Container[int]


_Waits = dict[asyncio.Future[None], HandlerWait]


class StalledHandlers:
    """Checks only the oldest wait of each kind of handler, and warns once for a kind.

    There may be thousands of waits, and a backlog looks the same as a deadlock.
    """

    def __init__(
        self, caller: Caller, spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    ) -> None:
        self._caller = caller
        self._spawn = spawn
        self._watched: dict[str, tuple[_Waits, asyncio.Task[None]]] = {}
        self._warned: set[str] = set()

    def watch(self, kind: str, waiter: asyncio.Future[None], wait: HandlerWait) -> None:
        """Includes a wait until `waiter` is done."""
        if kind in self._warned:
            return
        if kind in self._watched:
            self._watched[kind][0][waiter] = wait
        else:
            waits = {waiter: wait}
            self._watched[kind] = waits, self._spawn(self._check(kind, waits))
        waiter.add_done_callback(lambda _: self._forget(kind, waiter))

    def _forget(self, kind: str, waiter: asyncio.Future[None]) -> None:
        waits, check = self._watched[kind]
        del waits[waiter]
        if not waits:
            check.cancel()
            del self._watched[kind]

    async def _check(self, kind: str, waits: _Waits) -> None:
        while waits:
            waiter, wait = next(iter(waits.items()))
            target = next((one for one in wait.awaited if one not in wait.ended), 0)
            await asyncio.sleep(CHECK_EVERY_S)
            if waiter.done() or target in wait.ended:
                continue
            request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=target))
            ends_at = asyncio.get_running_loop().time() + _GET_DEADLINE_S
            try:
                task = await self._caller.call(GET, request, idempotent=True, ends_at=ends_at)
            except CronoqError:
                continue  # The wait itself reports what is wrong with the server.
            if task.status in _HELD_UP:
                self._warned.add(kind)
                SafeLogger("cronoq.worker").warning(
                    "the handler of task %d waits for task %d, which has not started (%s). This is "
                    "a deadlock if that task needs the handler's slot, permits or sequence",
                    wait.own_id,
                    target,
                    "; ".join(task.waiting_for) or "other tasks go first",
                )
                return
