"""Runs blocking work in a pool whose threads may not start, as at a container's process limit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future

from cronoq_server.stores.base import Unavailable


def in_thread[T](work: Callable[[], T], pool: Executor | None = None) -> asyncio.Future[T]:
    """Starts work in a pool, by default the event loop's.

    Raises:
        Unavailable: No thread could be started, and the work will not run.
    """
    result: Future[T] = Future()
    try:
        asyncio.get_running_loop().run_in_executor(pool, _run, work, [result])
    except RuntimeError as error:
        # The pool has queued it already, so one of its other threads may have begun.
        if result.cancel():
            raise Unavailable(f"no thread for the store: {error}") from error
    return asyncio.wrap_future(result)


async def in_thread_if_possible[T](work: Callable[[], T]) -> T:
    """Runs work in a thread, or on the event loop if none can be started."""
    try:
        running = in_thread(work)
    except Unavailable:
        return work()
    try:
        return await running
    finally:
        del running  # see `_run`


def _run[T](work: Callable[[], T], results: list[Future[T]]) -> None:
    """Lets go of the future, which would form a cycle with its error and so hold payloads."""
    if results[0].set_running_or_notify_cancel():
        try:
            value = work()
        except BaseException as error:  # noqa: BLE001 - raised in the caller
            results.pop().set_exception(error)
        else:
            results.pop().set_result(value)
