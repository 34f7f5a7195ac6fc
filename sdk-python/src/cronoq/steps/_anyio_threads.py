"""Keeps track of `anyio.to_thread.run_sync`, whose thread an asyncio cancellation abandons.

AnyIO has no hook for its threads, so only a call that is itself a step can be waited for.
"""

from __future__ import annotations

import concurrent.futures
import functools
import inspect
import logging
import sys
import traceback
import types
from collections.abc import Awaitable, Mapping
from typing import Any

from ._attempt_threads import fulfil, track_thread
from ._lease import LeaseState

logger = logging.getLogger("cronoq.worker")


def tracked_anyio_call(run: LeaseState, value: object) -> Awaitable[Any] | None:
    """Replaces a `run_sync` that has not been awaited yet by one that counts toward the attempt."""
    if type(value) is not types.CoroutineType or not _is_run_sync(value.cr_code):
        return None
    given = dict(inspect.getcoroutinelocals(value))
    if not _needs_tracking(given):
        return None
    value.close()
    return _call_tracked(run, functools.partial(given.pop("func"), *given.pop("args")), given)


def warn_if_abandoned(run: LeaseState, cancellation: BaseException) -> None:
    """Warns if a cancellation came through a `run_sync` whose thread nobody waits for."""
    for frame, _ in traceback.walk_tb(cancellation.__traceback__):
        if _is_run_sync(frame.f_code) and _needs_tracking(frame.f_locals):
            logger.warning(
                "task %d: a cancelled anyio.to_thread call may still be running when the next try "
                "or task starts; use asyncio.to_thread, or step(name, run_sync, function)",
                run.task_id,
            )
            return


async def _call_tracked(
    run: LeaseState, call: functools.partial[Any], options: dict[str, Any]
) -> Any:
    future: concurrent.futures.Future[Any] = concurrent.futures.Future()
    track_thread(run, future)
    try:
        await _run_sync()(fulfil, future, call, **options)
    finally:
        future.cancel()  # It has an effect only if the call has not begun.
    return future.result()


def _run_sync() -> Any:
    return getattr(sys.modules.get("anyio.to_thread"), "run_sync", None)


def _is_run_sync(code: types.CodeType) -> bool:
    """A wrapper that has replaced the function does not count: its parameters may differ."""
    return code.co_qualname == "run_sync" and code == getattr(_run_sync(), "__code__", None)


def _needs_tracking(given: Mapping[str, Any]) -> bool:
    may_abandon = given.get("abandon_on_cancel") or given.get("cancellable")
    return {"func", "args", "limiter"} <= set(given) and given["func"] != fulfil and not may_abandon
