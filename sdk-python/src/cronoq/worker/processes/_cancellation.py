"""Stops the event loop of a plain handler when an interruption strikes one of its tasks.

`Interrupted` cancels that task alone. A `TaskGroup` ignores a cancelled member, so its owner would
go on without a part of its work. Therefore the cancellation goes up from owner to owner, and at
last to the loop's main task. These pass it on as usual, so that `shield` holds.

The main task may still end first, as when it joins a queue whose consumer was struck, or suppress
the cancellation. Its result must not count then, so the error is raised again before a step or the
handler reports.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import traceback
from collections.abc import Iterable
from typing import Any


class TaskInterruption:
    """Is created within a task, in which the error is about to be raised."""

    def __init__(self, struck: asyncio.Task[Any], error: BaseException) -> None:
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
        frames = [frame for frame in frames if frame.f_globals.get("__package__") == "asyncio"]
        runners = [one for one in frames if one.f_code.co_name in ("run", "run_until_complete")]
        named = [value for frame in runners for value in frame.f_locals.values()]
        tasks = asyncio.all_tasks() | {struck}
        self.error = error
        self._struck = struck
        self._main = [task for task in tasks if any(task is value for value in named)]
        self._owners = {task: _group_owners(task) for task in tasks}
        self._awaiters: dict[object, list[asyncio.Task[Any]]] = {}
        self._cancelled = {struck}
        for task in tasks:
            self._awaiters.setdefault(getattr(task, "_fut_waiter", None), []).append(task)
            task.add_done_callback(self._follow)
        # An eager task runs within `create_task`, and its group can end before any callback.
        is_eager = any(frame.f_code.co_name == "create_task" for frame in frames)
        if is_eager and isinstance(error, asyncio.CancelledError):
            self._cancel(task for task in tasks if getattr(task.get_coro(), "cr_running", False))
            self._cancel(self._main or tasks)

    def is_unnoticed(self) -> bool:
        """Whether the caller, which is the main task or comes after it, has missed the error."""
        if not self._struck.cancelled() or not self._main:
            return False
        if asyncio._get_running_loop() is not None and asyncio.current_task() not in self._main:
            return False
        return not any(task.cancelled() for task in self._main)

    def _cancel(self, chosen: Iterable[asyncio.Task[Any]]) -> None:
        for task in chosen:
            if task is not self._struck and not task.cancelling() and task.cancel():
                self._cancelled.add(task)

    def _follow(self, member: asyncio.Task[Any]) -> None:
        if not (member.cancelled() and self._struck.cancelled()):
            return
        owners = self._owners[member]
        # One level at a time, or a second cancel would cut its cleanup.
        if member in self._cancelled:
            awaiters = self._awaiters.get(member, ())  # They have the error already.
            self._cancelled.update(awaiters)
            self._cancel(owners if owners or awaiters else self._main or asyncio.all_tasks())
        elif not member.cancelling():  # Otherwise the program has cancelled it itself.
            self._cancel(owners)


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
