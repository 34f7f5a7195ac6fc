"""Lets an iterator outlive a cancelled read, such as a timeout around `anext`.

A generator that raises is finished. So it yields the cancellation, and a wrapper raises it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from cronoq.errors import ClosedError

T = TypeVar("T")

logger = logging.getLogger("cronoq.client")

_CLOSED = (
    "the iterator was closed because a read was cancelled; "
    "to time out one read, run it as a task and use asyncio.wait"
)


@dataclass(frozen=True)
class CancelledRead:
    """The arguments of a `CancelledError`. A generator must yield this before it awaits again."""

    args: tuple[Any, ...]


async def or_cancelled(work: Awaitable[T]) -> T | CancelledRead:
    """Returns a cancellation instead of raising it."""
    try:
        return await work
    except asyncio.CancelledError as error:
        return CancelledRead(error.args)


class GuardedGenerator(AsyncGenerator[T, None]):
    """Raises `CancelledError` for each `CancelledRead` of a generator.

    If a cancellation has closed the generator instead, the next read raises `ClosedError`.
    An endless generator only warns: its end is unambiguous, and programs may reopen it then.
    """

    def __init__(
        self, generator: AsyncIterator[T | CancelledRead], *, is_endless: bool = False
    ) -> None:
        self._generator = cast("AsyncGenerator[T | CancelledRead, None]", generator)
        self._is_endless = is_endless
        self._is_cancelled = False

    async def asend(self, value: None = None) -> T:
        """Returns the next item."""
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
