"""The shards of one WaitMany stream, and how long they may keep it open once it is replaced."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from cronoq_server._proto import tasks_pb2

SILENCE_MAX_S: Final = 0.2
"""A replaced stream gives up on a shard that sends nothing for this long.

Until that stream ends, the client holds back its successor's answers, from all shards.
"""


class WaitRoute:
    """The parts of one stream."""

    def __init__(self, shards: list[str]) -> None:
        self.shards = shards
        self._silence_max_s: float | None = None
        self._reads: set[asyncio.Timeout] = set()

    def mark_replaced(self) -> None:
        """Limits the silence of all parts from now on."""
        if self._silence_max_s is None:
            self._silence_max_s = SILENCE_MAX_S
            for read in self._reads:
                read.reschedule(asyncio.get_running_loop().time() + SILENCE_MAX_S)

    async def follow(
        self, part: AsyncGenerator[tasks_pb2.TaskResults, None]
    ) -> AsyncGenerator[tasks_pb2.TaskResults, None]:
        """One shard's messages. Time that the client takes to read them is not silence."""
        async with aclosing(part):
            while True:
                read = asyncio.timeout(self._silence_max_s)
                self._reads.add(read)
                try:
                    async with read:
                        message = await anext(part)
                except (StopAsyncIteration, TimeoutError):
                    return
                finally:
                    self._reads.remove(read)
                yield message
                del message  # the next one may take long
