"""Tells a generator that a cancelled read has closed from one that has reached its end."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, TypeVar, cast

from cronoq.errors import ClosedError

T = TypeVar("T")

logger = logging.getLogger("cronoq.client")

_CLOSED = (
    "the iterator was closed because a read was cancelled; "
    "to time out one read, run it as a task and use asyncio.wait"
)


class GuardedGenerator(AsyncGenerator[T, None]):
    """Raises `ClosedError` at a read that follows a cancelled one.

    An endless generator only warns: its end is unambiguous, and programs may reopen it then.
    """

    def __init__(self, generator: AsyncIterator[T], *, is_endless: bool = False) -> None:
        self._generator = cast("AsyncGenerator[T, None]", generator)
        self._is_endless = is_endless
        self._is_cancelled = False

    async def asend(self, value: None = None) -> T:
        """Returns the next item."""
        if self._is_cancelled:
            if not self._is_endless:
                raise ClosedError(_CLOSED)
            logger.warning(_CLOSED)
        try:
            return await self._generator.asend(value)
        except asyncio.CancelledError:
            self._is_cancelled = True
            raise

    __anext__ = asend

    async def athrow(self, *error: Any) -> T:
        """Raises an error in the generator."""
        return await self._generator.athrow(*error)

    async def aclose(self) -> None:
        """Closes the generator."""
        await self._generator.aclose()
