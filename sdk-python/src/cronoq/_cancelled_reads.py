"""Lets an iterator outlive a cancelled read, such as a timeout around `anext`.

A generator that raises is finished. So it yields the cancellation, and a wrapper raises it.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from types import AsyncGeneratorType
from typing import Any, Self, TypeVar, cast

from cronoq._safe_logger import SafeLogger
from cronoq.errors import ClosedError

T = TypeVar("T")

logger = SafeLogger("cronoq.client")

_CLOSED = (
    "the iterator was closed because a read was cancelled; "
    "to time out one read, run it as a task and use asyncio.wait"
)


@dataclass(frozen=True)
class CancelledRead:
    """The arguments of a `CancelledError`. A generator must yield this before it awaits again.

    Closing the generator there must not wait for anything.
    """

    args: tuple[Any, ...]


async def or_cancelled[T](work: Awaitable[T]) -> T | CancelledRead:
    """Returns a cancellation instead of raising it."""
    try:
        return await work
    except asyncio.CancelledError as error:
        return CancelledRead(error.args)


class Requests:
    """A generator's requests. Once a read was cancelled, they run as tasks that outlive a read.

    Otherwise, short timeouts would restart a request, its backoff and its deadline for ever.
    """

    def __init__(self) -> None:
        self._was_cancelled = False
        self._task: asyncio.Task[Any] | None = None

    async def run(
        self, call: Callable[..., Coroutine[Any, Any, T]], *args: Any
    ) -> T | CancelledRead:
        """Makes a request. After a `CancelledRead`, the same one must follow."""
        if not self._was_cancelled:
            result = await or_cancelled(call(*args))
            self._was_cancelled = isinstance(result, CancelledRead)
            return result
        if self._task is None:
            self._task = asyncio.create_task(call(*args), name="cronoq-read")
            # Otherwise asyncio logs the error if the reader has left.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        if not self._task.done():
            waited = await or_cancelled(asyncio.wait([self._task]))
            if isinstance(waited, CancelledRead):
                return waited
        task, self._task = self._task, None
        if task.cancelled():  # With all tasks of its loop.
            raise ClosedError(_CLOSED)
        return cast("T", task.result())

    def close(self) -> None:
        """Cancels the pending request."""
        if self._task is not None and not self._task.get_loop().is_closed():
            self._task.cancel()


class _Paused:
    """A generator that has yielded a `CancelledRead`. It is closed if its owner fails.

    The owner's traceback, or an attribute, would keep its stream open for any length of time.
    """

    def __init__(self, generator: AsyncGenerator[Any], owner: asyncio.Task[Any] | None) -> None:
        self._generator: AsyncGenerator[Any] | None = generator
        self._loop = asyncio.get_running_loop()
        self._owner: asyncio.Task[Any] | None = None
        if owner is not None and not owner.done() and owner.get_loop() is self._loop:
            self._owner = owner
            owner.add_done_callback(self._owner_ended)

    def _owner_ended(self, owner: asyncio.Task[Any]) -> None:
        self._owner = None
        # Only a failed task has a stack. `exception()` would keep asyncio from logging the error.
        if owner.cancelled() or owner.get_stack(limit=1):
            self.close()

    def resume(self) -> AsyncGenerator[Any] | None:
        """Gives the generator back, unless it was closed."""
        if self._owner is not None:
            self._owner.remove_done_callback(self._owner_ended)
        generator, self._generator, self._owner = self._generator, None, None
        return generator

    def close(self) -> None:
        """Closes it at once. The loop would need a task for that, and may be about to stop."""
        if self._loop.is_running() and asyncio._get_running_loop() is not self._loop:
            with contextlib.suppress(RuntimeError):  # The loop has just been closed.
                self._loop.call_soon_threadsafe(self.close)
        elif (generator := self.resume()) is not None:
            with contextlib.suppress(StopIteration):
                generator.aclose().send(None)


class GuardedGenerator(AsyncGenerator[T]):
    """Raises `CancelledError` for each `CancelledRead` of a generator.

    If a cancellation has closed the generator instead, the next read raises `ClosedError`.
    An endless generator only warns: its end is unambiguous, and programs may reopen it then.
    """

    def __init__(
        self, generator: AsyncIterator[T | CancelledRead], *, is_endless: bool = False
    ) -> None:
        self._generator = cast("AsyncGenerator[T | CancelledRead]", generator)
        self._is_endless = is_endless
        self._is_cancelled = False
        self._paused: _Paused | None = None
        self._owner: weakref.ref[asyncio.Task[Any]] | None = None
        aiter(self)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Passes `inspect.isasyncgen`, by which some frameworks decide to iterate."""
        return AsyncGeneratorType

    def __getattr__(self, name: str) -> Any:
        """Has a native generator's attributes, such as `ag_running`."""
        return getattr(object.__getattribute__(self, "_generator"), name)

    def __aiter__(self) -> Self:
        """Makes the current task the owner. A single read may run in a task of its own."""
        task = asyncio.current_task() if asyncio._get_running_loop() else None
        self._owner = weakref.ref(task) if task else None
        return self

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._paused is not None and not is_finalizing():
            self._paused.close()

    async def asend(self, value: None = None) -> T:
        """Returns the next item."""
        if self._paused is not None:
            self._is_cancelled, self._paused = self._paused.resume() is None, None
        if self._is_cancelled:
            if not self._is_endless:
                raise ClosedError(_CLOSED)
            logger.warning(_CLOSED)
        try:
            item = await self._generator.asend(value)
        except asyncio.CancelledError:
            self._is_cancelled = True
            raise
        if isinstance(item, CancelledRead):
            self._paused = _Paused(self._generator, self._owner() if self._owner else None)
            del self  # The traceback must not keep an abandoned stream open.
            raise asyncio.CancelledError(*item.args)
        return item

    __anext__ = asend

    async def athrow(self, *error: Any) -> T:
        """Raises an error in the generator."""
        return cast("T", await self._generator.athrow(*error))

    async def aclose(self) -> None:
        """Closes the generator."""
        await self._generator.aclose()
