"""Finds waits that can never end because a test server's clock stands still.

A handler with a bug is retried after a backoff, which on such a clock never passes. Without this
check the test would hang instead of showing the bug.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import CronoqError, WaitTimeoutError
from cronoq.spec import TaskStatus
from cronoq.transport._calls import Caller
from cronoq.transport._endpoint import Endpoint
from cronoq.views import TaskInfo

from ._pages import TaskPages

# Real seconds for which neither the clock nor a task has moved before a wait is given up.
STALL_S = 5.0
_LIST_DEADLINE_S = 30.0


class FrozenClock:
    """The clock of one test server of this process."""

    def __init__(self) -> None:
        self.advances = 0
        self.cleanups = contextlib.AsyncExitStack()  # These run before the server stops.

    async def stalled(
        self, caller: Caller, awaited: Sequence[int]
    ) -> list[tuple[int, WaitTimeoutError]]:
        """Observes the server for a while; returns the tasks that only an advance could end."""
        await asyncio.sleep(STALL_S / 10)  # Most waits are over by then.
        before = self.advances, await _unfinished(caller)
        await asyncio.sleep(STALL_S)
        tasks = await _unfinished(caller)
        retrying = {task.id: task for task in tasks.values() if task.status is TaskStatus.RETRYING}
        if not retrying or (self.advances, tasks) != before:
            return []
        # A running task may be the one that the blocked ones wait for.
        is_idle = all(task.status is not TaskStatus.RUNNING for task in tasks.values())
        stuck = tasks if is_idle else retrying
        first = next(iter(retrying.values()))
        return [(task, _error(retrying.get(task, first))) for task in awaited if task in stuck]


FROZEN_CLOCKS: dict[Endpoint, FrozenClock] = {}


async def _unfinished(caller: Caller) -> dict[int, TaskInfo]:
    request = tasks_pb2.ListTasksRequest(
        statuses=[
            task_pb2.TASK_STATUS_BLOCKED,
            task_pb2.TASK_STATUS_RUNNING,
            task_pb2.TASK_STATUS_RETRYING,
        ]
    )
    try:
        return {task.id: task async for task in TaskPages(caller, request, _LIST_DEADLINE_S)}
    except CronoqError:
        return {}  # The wait itself reports what is wrong with the server.


def _error(task: TaskInfo) -> WaitTimeoutError:
    return WaitTimeoutError(
        f"task {task.id} ({task.kind}) failed: {task.message}; its retry waits for the test "
        "server's clock, which moves only by advance()"
    )
