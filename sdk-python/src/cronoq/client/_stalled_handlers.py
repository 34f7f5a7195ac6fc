"""Warns of a handler that waits for a task which does not start.

A waiting handler keeps its slot, its permits and its turn in a sequence. If the awaited task needs
one of those, both wait for ever, and the server cannot see why.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Sequence

from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import CronoqError
from cronoq.transport._calls import GET, Caller

CHECK_EVERY_S = 30.0
_GET_DEADLINE_S = 30.0
_HELD_UP = (task_pb2.TASK_STATUS_READY, task_pb2.TASK_STATUS_BLOCKED)


async def warn_if_stalled(
    caller: Caller, own_id: int, awaited: Sequence[int], ended: Container[int]
) -> None:
    """Checks the first unfinished one of the awaited tasks from time to time, and warns once."""
    for target in awaited:
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=target))
        while target not in ended:
            await asyncio.sleep(CHECK_EVERY_S)
            ends_at = asyncio.get_running_loop().time() + _GET_DEADLINE_S
            try:
                task = await caller.call(GET, request, idempotent=True, ends_at=ends_at)
            except CronoqError:
                continue  # The wait itself reports what is wrong with the server.
            if task.status in _HELD_UP:
                logging.getLogger("cronoq.worker").warning(
                    "the handler of task %d waits for task %d, which cannot start (%s). This is a "
                    "deadlock if that task needs the handler's slot, permits or sequence",
                    own_id,
                    target,
                    "; ".join(task.waiting_for) or "other tasks go first",
                )
                return
