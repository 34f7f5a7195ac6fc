"""Lets attempts wait for their executor calls, on the event loops that the SDK runs."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from cronoq._safe_logger import SafeLogger
from cronoq.attempt import CURRENT
from cronoq.steps._attempt_threads import future_ended, start_in_thread, track_thread
from cronoq.steps._lease import LeaseState

P = ParamSpec("P")
T = TypeVar("T")

logger = SafeLogger("cronoq.worker")

OWN_EXECUTOR_WAIT_S = 30.0
"""Bounded, since programs rely on a timeout to get past a call that hangs in their own executor."""


def observe_executors(loop: asyncio.AbstractEventLoop) -> None:
    """Makes `to_thread` and `run_in_executor` on this loop count toward the calling attempt."""
    loop.set_default_executor(own := AttemptExecutor())
    run_in_executor, set_default_executor = loop.run_in_executor, loop.set_default_executor

    def set_default(executor: Any) -> None:
        set_default_executor(executor)
        vars(loop)["_default_executor"] = executor  # as asyncio does; uvloop hides it

    def observed(executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        if (attempt := CURRENT.get()) is None:
            return run_in_executor(executor, func, *args)
        if executor is None:
            # asyncio has no getter for what `set_default_executor` has set.
            default = getattr(loop, "_default_executor", None)
            if default is not own and default is not None:
                executor = _ReplacedDefault(default, attempt._run)
            return run_in_executor(executor, func, *args)
        call = _OwnExecutorCall(executor, attempt._run)
        waiter = run_in_executor(call, func, *args)
        waiter.add_done_callback(call.forget_if_abandoned)
        return waiter

    loop.run_in_executor = observed  # type: ignore[assignment,method-assign]
    loop.set_default_executor = set_default  # type: ignore[method-assign]


class _ReplacedDefault(concurrent.futures.Executor):
    """Counts a call toward its attempt after the application has set another default executor."""

    def __init__(self, executor: concurrent.futures.Executor, run: LeaseState) -> None:
        self._executor = executor
        self._run = run

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Submits the call."""
        future = self._executor.submit(function, *args, **kwargs)
        track_thread(self._run, future)
        return future


class _OwnExecutorCall(concurrent.futures.Executor):
    """Passes one call to the application's executor, and keeps the future that asyncio hides."""

    def __init__(self, executor: concurrent.futures.Executor, run: LeaseState) -> None:
        self._executor = executor
        self._run = run
        if run.executor_calls is None:
            run.executor_calls = set()
        self._calls = run.executor_calls

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Submits the call."""
        self._future = future = self._executor.submit(function, *args, **kwargs)
        self._calls.add(future)
        future.add_done_callback(self._calls.discard)
        return future

    def forget_if_abandoned(self, waiter: asyncio.Future[Any]) -> None:
        """A call that the handler has given up by itself holds nothing."""
        if self._run.stop is None and waiter.cancelled():
            self._calls.discard(self._future)


async def own_executor_calls_ended(run: LeaseState) -> None:
    """Waits for the calls that a stopped attempt has left in the application's executors."""
    if run.stop is None or not (calls := tuple(run.executor_calls or ())):
        return
    try:
        async with asyncio.timeout(OWN_EXECUTOR_WAIT_S):
            for call in calls:
                await future_ended(call)
    except TimeoutError:
        logger.warning(
            "task %d: a call in the application's executor still runs %g s after its attempt was "
            "stopped, and may overlap what follows; use asyncio.to_thread",
            run.task_id,
            OWN_EXECUTOR_WAIT_S,
        )


class AttemptExecutor(concurrent.futures.ThreadPoolExecutor):
    """The default executor of a loop that the SDK runs, which sees every `to_thread` on it."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._runs: dict[concurrent.futures.Future[Any], LeaseState] = {}

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Warns of calls that the exit cuts off. It cannot wait for them, since they may hang."""
        runs, self._runs = self._runs.copy(), {}
        if ids := sorted({run.task_id for run in runs.values() if run.stop is None}):
            logger.warning(
                "the exit cuts off calls in threads that outlived the handlers of tasks %s; "
                "await such calls",
                ", ".join(map(str, ids[:10])),
            )
        super().shutdown(wait, cancel_futures=cancel_futures)

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Gives the calls of attempts to their own threads."""
        if (attempt := CURRENT.get()) is None or asyncio._get_running_loop() is None:
            return super().submit(function, *args, **kwargs)
        future = start_in_thread(attempt._run, functools.partial(function, *args, **kwargs))
        self._runs[future] = attempt._run
        future.add_done_callback(self._runs.pop)
        return future
