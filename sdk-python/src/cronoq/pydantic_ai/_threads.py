"""Makes the threads of plain tools, validators and hooks count toward their attempt.

Pydantic AI abandons such a thread when it is cancelled. The attempt would then end beside it, and a
compensation or the next try could overtake its effect.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
from collections.abc import Callable
from typing import Any, TypeVar

import anyio.to_thread
from pydantic_ai import Agent
from pydantic_ai._utils import _thread_executor

from cronoq.attempt import CURRENT
from cronoq.steps._attempt_threads import fulfil, track_thread
from cronoq.steps._lease import LeaseState

from ._observer import HOOKS_OBSERVER

T = TypeVar("T")

_STARTERS: set[asyncio.Task[None]] = set()


class _TrackingExecutor(concurrent.futures.Executor):
    """Runs calls where Pydantic AI would: in the program's executor, or in AnyIO's threads."""

    def __init__(self, run: LeaseState, inner: concurrent.futures.Executor | None) -> None:
        self._run = run
        self._inner = inner
        self._of_tools: set[concurrent.futures.Future[Any]] = set()

    def submit(
        self, fn: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> concurrent.futures.Future[T]:
        call: Callable[[], T] = functools.partial(fn, *args, **kwargs)
        observer = HOOKS_OBSERVER.get()
        is_hook = observer is not None and observer.is_in_hooks()
        if observer is not None and is_hook:
            call = observer.holding(call, lambda: all(one.done() for one in self._of_tools))
        if self._inner is not None:
            future = self._inner.submit(call)
        else:
            future = concurrent.futures.Future()
            # A task of its own, which the caller's cancellation does not reach.
            starter = asyncio.create_task(anyio.to_thread.run_sync(fulfil, future, call))
            _STARTERS.add(starter)
            starter.add_done_callback(_STARTERS.discard)
        if not is_hook:
            self._of_tools = {one for one in self._of_tools if not one.done()} | {future}
        if observer is not None:
            observer.note_thread(future)
        track_thread(self._run, future)
        return future


def tracking_threads() -> contextlib.AbstractContextManager[None]:
    """Surrounds an agent's run."""
    attempt, executor = CURRENT.get(), _thread_executor.get()
    if attempt is None or isinstance(executor, _TrackingExecutor):
        return contextlib.nullcontext()
    tracking: contextlib.AbstractContextManager[None]
    tracking = Agent.using_thread_executor(_TrackingExecutor(attempt._run, executor))
    return tracking
