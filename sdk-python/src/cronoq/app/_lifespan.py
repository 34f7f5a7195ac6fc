"""Runs an app's workers for the length of a `with` block."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._safe_logger import SafeLogger
from cronoq.worker import Worker
from cronoq.worker._group import until_available

logger = SafeLogger("cronoq.worker")

STARTUP_MAX_S = 10.0
"""Well below the 30 s after which gunicorn gives up on a process."""


@contextlib.asynccontextmanager
async def draining(workers: Sequence[Worker]) -> AsyncIterator[None]:
    """Stops all together after the block, and then raises a fatal error of one."""
    try:
        yield
    finally:
        exits = (worker.__aexit__(None, None, None) for worker in workers)
        with ignoring_repeated_cancellation():
            # A further cancellation must not reach the exits before they have begun.
            errors = await asyncio.shield(asyncio.gather(*exits, return_exceptions=True))
    for error in errors:
        if error is not None:
            raise error


@contextlib.asynccontextmanager
async def starting(
    prepare: Callable[[], Awaitable[None]], workers: Sequence[Worker]
) -> AsyncIterator[bool]:
    """Starts workers once they are prepared, during the block if no server answers in time.

    Yields:
        Whether they have started.
    """

    async def start() -> None:
        try:
            await until_available(prepare)
        except Exception:
            if not is_late:
                raise
            logger.exception("the workers start, but not all schedules are saved")
        for worker in workers:
            worker.start()

    is_late, task = False, asyncio.create_task(start())
    try:
        await asyncio.wait([task], timeout=STARTUP_MAX_S)
        if is_late := not task.done():
            logger.warning("the application starts now, and its workers once a server answers")
        else:
            task.result()
        yield not is_late
    finally:
        task.cancel()
        await asyncio.wait([task])
    if not task.cancelled():
        task.result()
