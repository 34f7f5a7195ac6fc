"""Moves calls from other threads to the scheduler's event loop, the only one that may touch it."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any, Protocol, cast

from cronoq._embedding import GuardedGenerator
from cronoq_server.embedded.errors import scheduler_error
from cronoq_server.engine import ErrorReason


class _Owner(Protocol):
    _running: asyncio.Task[Any] | None
    _thread: threading.Thread | None

    def _runs_here(self) -> bool: ...


def cancellations() -> int:
    """How often the current task was cancelled; cleanup code runs with a count above 0."""
    task = asyncio.current_task()
    # One that is requested while the task runs counts only once it has been delivered.
    return 0 if task is None else task.cancelling() - getattr(task, "_must_cancel", False)


def _moved(owner: _Owner, work: Coroutine[Any, Any, Any]) -> Awaitable[Any]:
    running = owner._running
    if running is not None and not owner._runs_here():
        work.close()
        raise RuntimeError(
            "this Scheduler was entered before a fork, and runs only in the parent; "
            "fork first, then enter it in each process with forward=True"
        )
    if running is None or running.done() or running.get_loop() is asyncio.get_running_loop():
        return work
    if owner._thread is threading.current_thread() and not running.get_loop().is_running():
        work.close()
        raise RuntimeError(
            "this Scheduler was entered on another event loop of this thread, which cannot run "
            "now; use one loop, as with the same loop_scope for a fixture and its tests"
        )
    return _run_on(running.get_loop(), work)


async def _run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """A loop that ends cancels its tasks, which must not cancel their callers on other loops."""
    before = cancellations()
    try:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))
    except asyncio.CancelledError:
        if cancellations() > before:
            raise
        # `STOPPING` would promise that nothing was executed.
        text = "the scheduler stopped during the call, which may have been executed"
        raise scheduler_error(ErrorReason.STORE_UNAVAILABLE, text) from None


def on_own_loop[Call: Callable[..., Coroutine[Any, Any, Any]]](method: Call) -> Call:
    """Lets any event loop await a method of the scheduler."""

    @functools.wraps(method)
    async def call(self: _Owner, *args: Any, **kwargs: Any) -> Any:
        return await _moved(self, method(self, *args, **kwargs))

    return cast(Call, call)


def stream_on_own_loop[Stream: Callable[..., AsyncGenerator[Any]]](method: Stream) -> Stream:
    """Lets any event loop iterate over a method of the scheduler, which must not yield None."""

    async def stream(self: _Owner, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        items = method(self, *args, **kwargs)

        async def take() -> Any:
            if cast(Any, items).ag_frame is None:  # closed with its loop: it would seem complete
                raise scheduler_error(ErrorReason.STOPPING, "the scheduler has stopped")
            return await anext(items, None)

        async def close() -> None:
            if not cast(Any, items).ag_running:  # else a cancelled `take` is ending it
                await items.aclose()

        try:
            while (item := await _moved(self, take())) is not None:
                yield item
        finally:
            await _moved(self, close())

    @functools.wraps(method)
    def guarded(*args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        return GuardedGenerator(stream(*args, **kwargs), is_endless=method.__name__ == "watch")

    return cast(Stream, guarded)
