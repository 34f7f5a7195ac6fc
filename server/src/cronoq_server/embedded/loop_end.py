"""Lets the scheduler shut down in order when `asyncio.run` ends around it.

`asyncio.run` stops the loop, calls `cancel` on every task, and runs the loop until they have ended.
It has no hook before that, and a cancelled commit cannot be resumed. So the scheduler's tasks defer
a `cancel` that comes while the loop is stopped. Its own cancellations come while the loop runs.

Those tasks are created all over the server and in store drivers. They are recognized by a task
factory that is installed only while one of them runs, so the application never sees it.
"""

from __future__ import annotations

import asyncio
import functools
import os
import weakref
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

from cronoq_server.runtime.clock import cancel_and_wait

T = TypeVar("T")
Work = Coroutine[Any, Any, T]


class LoopEnd:
    """Protects one scheduler's tasks.

    Attributes:
        has_come: Whether the loop is ending.
        pid: The process that runs the scheduler. A forked child leaves its store alone.
    """

    def __init__(self) -> None:
        self.has_come = False
        self.pid = 0
        self._is_deferring = False
        self._deferred: list[asyncio.Task[Any]] = []
        self._has_deferred_own = False
        self._watcher: asyncio.Task[None] | None = None

    def watch(
        self, interrupt: Callable[[], None], close: Callable[[], asyncio.Task[None]], limit_s: float
    ) -> None:
        """Begins the protection.

        Args:
            interrupt: Called at the loop's end, before any task runs again.
            close: Starts the shutdown.
            limit_s: How long that may take; then the deferred cancellations are made.
        """
        self.pid = os.getpid()
        self._watcher = watcher = asyncio.create_task(self._close_at_end(close, limit_s))

        def cancel(msg: Any = None) -> bool:
            # Nothing but a sweep of all tasks reaches this one from outside.
            if self._defers(watcher):
                self.has_come, self._is_deferring = True, False
                try:
                    interrupt()
                finally:
                    self._is_deferring = True
            return type(watcher).cancel(watcher, msg)

        watcher.cancel = cancel  # type: ignore[method-assign]

    async def unwatch(self) -> None:
        """Ends the protection after a shutdown."""
        watcher, self._watcher, self._is_deferring = self._watcher, None, False
        if watcher is not None:
            del watcher.cancel
            if not self.has_come:
                await cancel_and_wait(watcher)

    def start(self, work: Work[T], name: str | None = None) -> asyncio.Task[T]:
        """Starts a task that is protected, as are all tasks that it creates."""
        return self._protect(asyncio.create_task(_Adopting(self, work), name=name))

    def start_alone(self, work: Work[T]) -> asyncio.Task[T]:
        """Starts a protected task for the application's code, whose own tasks are not protected."""
        loop = asyncio.get_running_loop()
        factory = loop.get_task_factory()
        if not isinstance(factory, _Factory):
            return self._protect(loop.create_task(work), is_own=False)
        loop.set_task_factory(factory.outer)
        try:
            return self._protect(loop.create_task(work), is_own=False)
        finally:
            loop.set_task_factory(factory)

    async def _close_at_end(self, close: Callable[[], asyncio.Task[None]], limit_s: float) -> None:
        # Not earlier: cancelled before its first step, this would never enforce the limit.
        self._is_deferring = True
        try:
            await asyncio.get_running_loop().create_future()
        except asyncio.CancelledError:
            self._is_deferring = False
            if self.has_come:
                closing = close()
                try:
                    await asyncio.wait({closing}, timeout=limit_s)
                finally:
                    deferred, self._deferred = self._deferred, []
                    await cancel_and_wait(closing, *deferred)
                    _keep_unreported(deferred)
            raise

    def _protect(self, task: asyncio.Task[T], *, is_own: bool = True) -> asyncio.Task[T]:
        # A strong reference would leave every task to the cycle collector.
        task.cancel = functools.partial(self._cancel, weakref.ref(task), is_own)  # type: ignore[method-assign]
        return task

    def _defers(self, task: asyncio.Task[Any]) -> bool:
        loop = task.get_loop()
        is_stopped = not (loop.is_running() or loop.is_closed())
        return self._is_deferring and is_stopped and self.pid == os.getpid()

    def _cancel(
        self, reference: weakref.ref[asyncio.Task[Any]], is_own: bool, msg: Any = None
    ) -> bool:
        if (task := reference()) is None or task.done():
            return False
        if not self._defers(task):
            return type(task).cancel(task, msg)
        self._deferred.append(task)
        self._has_deferred_own |= is_own
        task.get_loop().call_soon(self._cancel_unless_ending)
        return True

    def _cancel_unless_ending(self) -> None:
        """A manual clock's alarms, for example, may also ring while the loop is stopped.

        So may a program cancel its tasks one by one. If one is the scheduler's own, a shutdown
        would wait for it in vain, so the protection ends.
        """
        while self._deferred and not self.has_come:
            self._is_deferring &= not self._has_deferred_own
            self._deferred.pop().cancel()


def _keep_unreported(ended: list[asyncio.Task[Any]]) -> None:
    """`asyncio.run` would log errors that the tasks' owners expect, as gRPC's server does."""
    failed = [task for task in ended if not task.cancelled() and task.exception()]
    loop = asyncio.get_running_loop()
    outer = loop.get_exception_handler()

    def report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if context.get("task") in failed:
            return
        if outer is None:
            loop.default_exception_handler(context)
        else:
            outer(loop, context)

    if failed:
        loop.set_exception_handler(report)


class _Factory:
    """Creates tasks with the application's factory, if it has one, and protects them."""

    __slots__ = ("_end", "outer")

    def __init__(self, end: LoopEnd, outer: Any) -> None:
        self._end = end
        self.outer: Any = outer.outer if isinstance(outer, _Factory) else outer

    def __call__(self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> Any:
        adopting = _Adopting(self._end, work)
        if self.outer is None:
            return self._end._protect(asyncio.Task(adopting, loop=loop, **options))
        return self._end._protect(self.outer(loop, adopting, **options))


class _Adopting(Coroutine[Any, Any, T]):
    """A coroutine that has `_Factory` installed during each of its steps."""

    __slots__ = ("_end", "_work")

    def __init__(self, end: LoopEnd, work: Work[T]) -> None:
        self._end, self._work = end, work

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        loop = asyncio.get_running_loop()
        outer = loop.get_task_factory()
        loop.set_task_factory(_Factory(self._end, outer))
        try:
            return resume(*arguments)
        finally:
            loop.set_task_factory(outer)

    def send(self, value: Any = None, /) -> Any:
        return self._step(self._work.send, value)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._step(self._work.throw, *error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    __iter__ = __await__  # for a wrapper's `yield from work.__await__()`

    def __getattr__(self, name: str) -> Any:
        """Debuggers and a task's `repr` read the coroutine's name and frame."""
        return getattr(self._work, name)
