"""Keeps handlers from ending the worker's process, and from holding up its end."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
import traceback

from cronoq.attempt import CURRENT

logger = logging.getLogger("cronoq.worker")

THREADS_GRACE_S = 15.0
"""Less than the default lease TTL, after which an abandoned handler's sequence goes on."""

HANDLER_ABANDONED = threading.Event()
"""Set once a drain has handed back a task whose handler did not end."""


def contain_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Leaves a `sys.exit` in an asyncio task of a running handler to whoever awaits that task.

    asyncio makes it the task's exception, but then raises it out of the loop as well.
    """
    run_once = getattr(loop, "_run_once", None)  # There is no public hook, and uvloop has none.
    if run_once is None:
        return

    def contained() -> None:
        try:
            run_once()
        except SystemExit as error:
            if not _ended_task_of_handler(error):
                raise

    loop._run_once = contained  # type: ignore[attr-defined]


def _ended_task_of_handler(error: SystemExit) -> bool:
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals is vars(asyncio.events) and frame.f_code.co_name == "_run":
            handle = frame.f_locals.get("self")
            task = getattr(getattr(handle, "_callback", None), "__self__", None)
            if handle is None or not isinstance(task, asyncio.Task) or not task.done():
                return False
            attempt = handle._context.get(CURRENT)
            return attempt is not None and bool(attempt._run.is_in_async_handler)
    return False


def watch_exit() -> None:
    """Names the threads that hold up Python's exit, and ends it if a drain has run out of time."""
    exiting, joined = threading.Event(), threading.Event()

    def watch() -> None:
        exiting.wait()
        if joined.wait(THREADS_GRACE_S):
            return
        if HANDLER_ABANDONED.is_set():
            logger.error("exiting: threads still run after the drain's timeout")
            os._exit(1)
        names = ", ".join(thread.name for thread in threading.enumerate())
        logger.warning("the worker's exit waits for some of these threads: %s", names)

    atexit.register(joined.set)
    threading._register_atexit(exiting.set)  # type: ignore[attr-defined]
    threading.Thread(target=watch, name="cronoq-exit", daemon=True).start()
