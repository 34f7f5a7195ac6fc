"""Stops the event loop of a plain handler when an interruption strikes one of its tasks.

`Interrupted` cancels that task alone. A `TaskGroup` ignores a cancelled member, so its owner would
go on without a part of its work. Therefore the loop's main task and the owners of groups are
cancelled too. They pass it on to the others as usual, so that `shield` holds.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from typing import Any


def pass_on_cancellation(struck: asyncio.Task[Any], error: BaseException) -> None:
    """Is called within a task, in which the error is about to be raised."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    frames = [frame for frame in frames if frame.f_globals.get("__package__") == "asyncio"]
    runners = [frame for frame in frames if frame.f_code.co_name in ("run", "run_until_complete")]
    named = [value for frame in runners for value in frame.f_locals.values()]
    main = [task for task in asyncio.all_tasks() if any(task is value for value in named)]

    def cancel() -> None:
        for task in asyncio.all_tasks():
            is_wanted = not main or task in main or _may_own_group(task)
            if is_wanted and task is not struck and not task.cancelling():
                task.cancel()

    # An eager task runs within `create_task`, and its group can end before any callback.
    is_eager = any(frame.f_code.co_name == "create_task" for frame in frames)
    if is_eager and isinstance(error, asyncio.CancelledError):
        cancel()
    else:
        struck.add_done_callback(lambda _: cancel() if struck.cancelled() else None)


def _may_own_group(task: asyncio.Task[Any]) -> bool:
    """Looks at the variables of its coroutines; by name, so that anyio's groups count too."""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        names = {type(value).__name__ for value in frame.f_locals.values()}
        if "TaskGroup" in names or coroutine.cr_running:
            return True
        coroutine = coroutine.cr_await
    return False
