"""Tells whether a handler waits for the first of several tasks, so that their order matters."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from collections.abc import Callable


def is_racing(is_handlers: Callable[[contextvars.Context], bool]) -> bool:
    """Whether `asyncio.wait` or `as_completed` does so in one of the handler's contexts."""
    # asyncio has no public list of a task's callbacks.
    return any(
        is_handlers(context) and _ends_race(callback)
        for task in asyncio.all_tasks()
        for callback, context in getattr(task, "_callbacks", None) or ()
    )


def _ends_race(callback: Callable[..., object]) -> bool:
    if getattr(callback, "__module__", None) != "asyncio.tasks":
        return False
    owner = getattr(callback, "__qualname__", "").partition(".")[0]
    if owner == "_wait":
        awaited = inspect.getclosurevars(callback).nonlocals.get("return_when")
        return awaited == asyncio.FIRST_COMPLETED
    return owner in ("as_completed", "_AsCompletedIterator")
