"""The shards of one WaitMany stream, and how long they may keep it open once it is replaced."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final

from cronoq_server._proto import tasks_pb2
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import Shard

SILENCE_MAX_S: Final = 1.0
"""A replaced stream gives up on a shard that sends nothing for this long.

Until that stream ends, the client holds back its successor's answers, from all shards.
"""

HUNG_SILENCE_MAX_S: Final = 0.2
"""The limit from then on, until the shard answers. Giving up on a slow shard can lose an end."""

REOPEN_AFTER_S: Final = 1.0
"""The least time from a shard's loss to the notice, since its last probe may be out of date."""

REOPEN_GRACE_S: Final = 5.0
"""How long the client then has to replace the stream. One that met an older server does not."""


class WaitRoute:
    """The parts of one stream. All routes share the set of hung shards."""

    def __init__(self, shards: list[str], hung_shards: set[str]) -> None:
        self.shards = shards
        self._hung_shards = hung_shards
        self._is_replaced = False
        self._reads: dict[str, asyncio.Timeout] = {}
        self._lost: list[Shard] = []
        self._has_lost = asyncio.Event()

    def mark_lost(self, shard: Shard) -> None:
        """Notes that the stream no longer covers its tasks in a shard."""
        if shard not in self._lost:
            self._lost.append(shard)
            self._has_lost.set()

    async def expire_on_return(
        self, until_back: Callable[[list[Shard]], Awaitable[object]]
    ) -> AsyncGenerator[tasks_pb2.TaskResults]:
        """Ends the stream early once a lost shard is back: SDKs retry tasks only on a new one."""
        await self._has_lost.wait()
        await asyncio.sleep(REOPEN_AFTER_S)
        await until_back(self._lost)
        yield tasks_pb2.TaskResults(expiring=True)
        await asyncio.sleep(REOPEN_GRACE_S)
        if not self._is_replaced:
            text = "a shard is available again: repeat the wait"
            raise Refused(Refusal(ErrorReason.SHARD_UNAVAILABLE, text))

    def mark_replaced(self) -> None:
        """Limits the silence of all parts from now on."""
        if not self._is_replaced:
            self._is_replaced = True
            for shard, read in self._reads.items():
                read.reschedule(self._deadline(shard))

    def _deadline(self, shard: str) -> float | None:
        if not self._is_replaced:
            return None
        limit_s = HUNG_SILENCE_MAX_S if shard in self._hung_shards else SILENCE_MAX_S
        return asyncio.get_running_loop().time() + limit_s

    async def follow(
        self, shard: str, part: AsyncGenerator[tasks_pb2.TaskResults]
    ) -> AsyncGenerator[tasks_pb2.TaskResults]:
        """One shard's messages. Time that the client takes to read them is not silence."""
        async with aclosing(part):
            while True:
                read = self._reads[shard] = asyncio.timeout_at(self._deadline(shard))
                try:
                    async with read:
                        message = await anext(part, None)
                except TimeoutError:
                    self._hung_shards.add(shard)
                    return
                finally:
                    del self._reads[shard]
                if message is None or not message.expiring:  # a notice needs no store
                    self._hung_shards.discard(shard)
                if message is None:
                    return
                yield message
                del message  # the next one may take long
