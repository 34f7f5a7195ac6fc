"""Runs blocking work in a pool whose threads may not start, as at a container's process limit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import TypeVar

from cronoq_server.stores.base import Unavailable

T = TypeVar("T")


def in_thread(work: Callable[[], T], pool: Executor | None = None) -> asyncio.Future[T]:
    """Starts work in a pool, by default the event loop's.

    Raises:
        Unavailable: No thread could be started, and the work will not run.
    """
    result: Future[T] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(work())
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                result.set_exception(error)

    try:
        asyncio.get_running_loop().run_in_executor(pool, run)
    except RuntimeError as error:
        # The pool has queued it already, so one of its other threads may have begun.
        if result.cancel():
            raise Unavailable(f"no thread for the store: {error}") from error
    return asyncio.wrap_future(result)


async def in_thread_if_possible(work: Callable[[], T]) -> T:
    """Runs work in a thread, or on the event loop if none can be started."""
    try:
        running = in_thread(work)
    except Unavailable:
        return work()
    return await running
