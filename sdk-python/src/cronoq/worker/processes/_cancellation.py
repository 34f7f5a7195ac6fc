"""Stops the event loop of a plain handler when an interruption strikes one of its tasks.

`Interrupted` cancels that task alone. A `TaskGroup` ignores a cancelled member, so its owner would
go on without a part of its work. Therefore the cancellation goes up from owner to owner, and at
last to the loop's main task. These pass it on as usual, so that `shield` holds.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import traceback
from collections.abc import Iterable
from typing import Any


def pass_on_cancellation(struck: asyncio.Task[Any], error: BaseException) -> None:
    """Is called within a task, in which the error is about to be raised."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    frames = [frame for frame in frames if frame.f_globals.get("__package__") == "asyncio"]
    runners = [frame for frame in frames if frame.f_code.co_name in ("run", "run_until_complete")]
    named = [value for frame in runners for value in frame.f_locals.values()]
    tasks = asyncio.all_tasks() | {struck}
    main = [task for task in tasks if any(task is value for value in named)]
    owners = {task: _group_owners(task) for task in tasks}

    cancelled = {struck}

    def cancel(chosen: Iterable[asyncio.Task[Any]]) -> None:
        for task in chosen:
            if task is not struck and not task.cancelling():
                cancelled.add(task)
                task.cancel()

    def follow(member: asyncio.Task[Any]) -> None:
        if not (member.cancelled() and struck.cancelled()):
            return
        if member in cancelled:  # One level at a time, or a second cancel would cut its cleanup.
            cancel(owners[member] or main or asyncio.all_tasks())
        elif not member.cancelling():  # Otherwise the program has cancelled it itself.
            cancel(owners[member])

    for task in tasks:
        task.add_done_callback(follow)
    # An eager task runs within `create_task`, and its group can end before any callback.
    is_eager = any(frame.f_code.co_name == "create_task" for frame in frames)
    if is_eager and isinstance(error, asyncio.CancelledError):
        cancel(task for task in tasks if getattr(task.get_coro(), "cr_running", False))
        cancel(main or tasks)


def _group_owners(task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
    """Only a member's callback knows its group: as its `self`, or with anyio in its closure."""
    found = []
    for callback, _ in getattr(task, "_callbacks", None) or ():
        known = [getattr(callback, "__self__", None)]
        for cell in getattr(callback, "__closure__", None) or ():
            with contextlib.suppress(ValueError):  # It is empty.
                known.append(cell.cell_contents)
        for group in known:
            if isinstance(group, asyncio.TaskGroup):
                found.append(getattr(group, "_parent_task", None))
            elif type(group).__name__ == "TaskGroup":
                found.append(getattr(getattr(group, "cancel_scope", None), "_host_task", None))
    return [owner for owner in found if owner is not None]
