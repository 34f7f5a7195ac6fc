"""Warns of `anyio.to_thread.run_sync`, whose thread a cancellation abandons before AnyIO 4.17.

The worker does not wait for such a thread: programs rely on a timeout to get past one that hangs.
"""

from __future__ import annotations

import functools
import sys
import traceback
import types

from cronoq._safe_logger import SafeLogger

from ._lease import LeaseState

logger = SafeLogger("cronoq.worker")


def warn_if_abandoned(run: LeaseState, cancellation: BaseException) -> None:
    """Warns if a cancellation came through a `run_sync` whose thread nobody waits for."""
    for frame, _ in traceback.walk_tb(cancellation.__traceback__):
        if _is_run_sync(frame.f_code) and not _is_meant_to_abandon(frame) and not _waits():
            logger.warning(
                "task %d: a cancelled anyio.to_thread call may still be running when the next try "
                "or task starts; use asyncio.to_thread, or AnyIO 4.17 or newer",
                run.task_id,
            )
            return


@functools.cache
def _waits() -> bool:
    """Whether the installed AnyIO waits for the thread itself."""
    from importlib import metadata

    try:
        major, minor = map(int, metadata.version("anyio").split(".")[:2])
    except metadata.PackageNotFoundError, ValueError:
        return False
    return (major, minor) >= (4, 17)


def _is_run_sync(code: types.CodeType) -> bool:
    """A wrapper that has replaced the function does not count: its parameters may differ."""
    run_sync = getattr(sys.modules.get("anyio.to_thread"), "run_sync", None)
    return code.co_qualname == "run_sync" and code == getattr(run_sync, "__code__", None)


def _is_meant_to_abandon(frame: types.FrameType) -> bool:
    return any(frame.f_locals.get(option) for option in ("abandon_on_cancel", "cancellable"))
