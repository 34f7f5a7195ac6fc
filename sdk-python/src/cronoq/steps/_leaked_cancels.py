"""Withdraws the cancellation that a task group leaves behind before Python 3.13.

If a member fails while the group waits at the end of its block, the group cancels its own task and
never calls `uncancel`. A step's timeout would then pass for a cancellation from outside. Running
the function in another task would avoid that, but sessions and locks are bound to the caller's.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any

# Neither version gets further changes, so the private attribute below is stable.
_GROUPS_LEAK = sys.version_info < (3, 13)
_GROUP_EXIT = asyncio.TaskGroup.__aexit__.__code__
# How their types' names begin.
_OPAQUE_AWAITABLES = ("anext_awaitable", "async_generator_", "coroutine_wrapper")


def without_leaks(awaitable: Awaitable[Any]) -> Awaitable[Any]:
    """Returns an equivalent whose task groups leave `Task.cancelling` as they found it."""
    if _GROUPS_LEAK and isinstance(awaitable, types.CoroutineType):
        return _drive(awaitable)
    return awaitable


@types.coroutine
def _drive(coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
    task, error = asyncio.current_task(), None
    assert task is not None
    while True:
        try:
            awaited = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration as end:
            return end.value
        finally:
            error = None
        group = _waiting_group(coroutine)
        may_leak = group is not None and not group._parent_cancel_requested
        try:
            yield awaited
        except GeneratorExit:
            coroutine.close()
            raise
        except BaseException as thrown:  # noqa: BLE001 - passed on to the coroutine
            error = thrown
        if may_leak and group._parent_cancel_requested:
            task.uncancel()


def _waiting_group(link: Any) -> Any:
    """The task group at whose end a suspended coroutine waits, or None."""
    while link is not None:
        if isinstance(link, types.CoroutineType):
            if link.cr_code is _GROUP_EXIT and link.cr_frame is not None:
                return link.cr_frame.f_locals["self"]
            link = link.cr_await
        elif isinstance(link, types.AsyncGeneratorType):
            link = link.ag_await
        elif type(link).__name__.startswith(_OPAQUE_AWAITABLES):
            link = gc.get_referents(link)[0]  # It has no attribute for what it runs.
        else:
            link = getattr(link, "gi_yieldfrom", None)
    return None
