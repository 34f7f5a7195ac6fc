"""Runs an attempt's `asyncio.to_thread` calls in daemon threads that count toward its slot.

Cancelling `to_thread` abandons its thread. Without this, the next attempt would run beside it under
the same permit, and the interpreter would wait for it at exit.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import os
import types
import weakref
from collections.abc import Callable
from typing import Any

from cronoq import _forks

from ._lease import FIRST_USE, LeaseState
from ._running_steps import INSIDE, RunningStep, Wake, waker
from ._threads import HandlerThreads

# As many as asyncio's default executor has.
THREADS_MAX = min(32, (os.cpu_count() or 1) + 4)
_TO_THREAD = asyncio.to_thread.__code__
_POOLS: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, HandlerThreads] = (
    weakref.WeakKeyDictionary()
)


def thread_call_of(value: object) -> functools.partial[Any] | None:
    """Takes over the call of an `asyncio.to_thread` that has not been awaited yet."""
    if type(value) is not types.CoroutineType or value.cr_code is not _TO_THREAD:
        return None
    given = dict(inspect.getcoroutinelocals(value))
    value.close()
    return functools.partial(given["func"], *given["args"], **given["kwargs"])


def start_in_thread[T](run: LeaseState, call: Callable[[], T]) -> concurrent.futures.Future[T]:
    """Starts a call in a copy of the current context; needs a running loop."""
    loop = asyncio.get_running_loop()
    future: concurrent.futures.Future[T] = concurrent.futures.Future()
    with FIRST_USE:
        if (pool := _POOLS.get(loop)) is None:
            # asyncio has no getter for what `set_default_executor` has set.
            wanted = getattr(getattr(loop, "_default_executor", None), "_max_workers", 0)
            pool = _POOLS[loop] = HandlerThreads(max(THREADS_MAX, wanted))
            weakref.finalize(loop, pool.close)
    track_thread(run, future)
    try:
        pool.submit(functools.partial(fulfil, future, call))
    except RuntimeError as error:
        future.set_exception(error)
    return future


def track_thread(run: LeaseState, future: concurrent.futures.Future[Any]) -> None:
    """Counts a call in a thread toward the attempt, and toward the step that the caller is in."""
    with FIRST_USE:
        if run.threads is None:
            run.threads = {}
    run.threads[future] = INSIDE.get()
    future.add_done_callback(run.threads.pop)


def fulfil[T](future: concurrent.futures.Future[T], call: Callable[[], T]) -> None:
    """Makes a call for its future, unless that is cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            with _forks.boundary:
                value = call()
            future.set_result(value)
        except BaseException as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)


async def threads_ended(run: LeaseState, step: RunningStep | None = None) -> None:
    """Waits for the threads of one step, or of all steps; after a stop, for the others too."""
    for future, owner in (run.threads or {}).copy().items():
        if owner is step if step else owner or run.stop:
            await future_ended(future)


async def future_ended(future: concurrent.futures.Future[Any]) -> None:
    """Waits for a future; a cancellation leaves it alone."""
    ended, wake = waker()
    future.add_done_callback(functools.partial(_call, wake))
    await ended


def _call(wake: Wake, _future: object) -> None:
    wake()
