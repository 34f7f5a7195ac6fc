"""Cancels an async task when its attempt has to stop.

Django runs the coroutine on a loop in another thread, while the attempt's own thread serves its
`sync_to_async` calls. That thread must go on doing so until the coroutine has cleaned up.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import signal
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from types import FrameType
from typing import Any

from asgiref.sync import SyncToAsync  # type: ignore[import-not-found,unused-ignore]

from cronoq import Attempt, Cancel, Permanent, Reject, Snooze
from cronoq._frozen_errors import KeepingErrors
from cronoq._safe_logger import SafeLogger
from cronoq.steps._meaning import meaning_of
from cronoq.transport._connection import post
from cronoq.worker import Interrupted
from cronoq.worker.processes._host import ChildHost
from cronoq.worker.processes._messages import INTERRUPT_SIGNAL

from ._connections import ClosingExecutor

logger = SafeLogger("cronoq.worker")

_ON_THREADS: dict[object, Future[None]] = {}
"""For each running attempt of an async task, a future whose cancellation reaches the coroutine."""


def on_abort(attempt: Attempt, _reason: str) -> None:
    """The worker's hook; in a child process, a signal takes its place."""
    if (stop := _ON_THREADS.get(attempt._run)) is not None:
        stop.cancel()


def call_task(attempt: Attempt, task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Calls a task; raises `Interrupted` if a stop has ended it."""
    if not inspect.iscoroutinefunction(task.func):
        try:
            return task.call(*args, **kwargs)
        except Exception as error:
            if attempt.is_cancelled and not _is_meant(error):  # as from a `finally` block
                raise _interrupted(attempt, error) from error
            raise
    stop: Future[None] = Future()
    executor = ClosingExecutor()

    @functools.wraps(task.func)
    async def cancellable(*args: Any, **kwargs: Any) -> Any:
        loop, current = asyncio.get_running_loop(), asyncio.current_task()
        assert current is not None
        if stop.cancelled():
            raise asyncio.CancelledError
        stop.add_done_callback(lambda _: post(loop, current.cancel))
        loop.set_default_executor(executor)  # The loop exists for this call alone.
        return await task.func(*args, **kwargs)

    watching = _watching_signal if isinstance(attempt._host, ChildHost) else _watching_hook
    try:
        with KeepingErrors(watching(attempt, stop)), executor:
            return dataclasses.replace(task, func=cancellable).call(*args, **kwargs)
    except BaseException as error:
        # WP-42: libraries turn the cancellation into exceptions of their own.
        if stop.cancelled() and not _is_meant(error):
            raise _interrupted(attempt, error) from error
        raise


def _interrupted(attempt: Attempt, error: BaseException) -> Interrupted:
    if isinstance(error, Exception):
        logger.warning("task %d raised while it stopped", attempt.task_id, exc_info=error)
    return Interrupted(attempt.cancel_reason)


def _is_meant(error: BaseException) -> bool:
    return isinstance(meaning_of(error), Permanent | Cancel | Reject | Snooze)


@contextlib.contextmanager
def _watching_hook(attempt: Attempt, stop: Future[None]) -> Iterator[None]:
    _ON_THREADS[attempt._run] = stop
    try:
        if attempt.is_cancelled:
            stop.cancel()
        yield
    finally:
        del _ON_THREADS[attempt._run]


@contextlib.contextmanager
def _watching_signal(attempt: Attempt, stop: Future[None]) -> Iterator[None]:
    """Lets a child's `Interrupted` end a `sync_to_async` call, but not the wait for the loop."""
    interrupt: Any = signal.getsignal(INTERRUPT_SIGNAL)

    def on_signal(number: int, frame: FrameType | None) -> None:
        if attempt._run.stop is not None:
            stop.cancel()
        try:
            interrupt(number, frame)
        except Interrupted:
            callers = (caller.f_code for caller, _ in traceback.walk_stack(frame))
            if SyncToAsync.thread_handler.__code__ in callers:
                raise

    signal.signal(INTERRUPT_SIGNAL, on_signal)
    try:
        yield
    finally:
        signal.signal(INTERRUPT_SIGNAL, interrupt)
