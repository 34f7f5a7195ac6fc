"""Looks for a mark in all shards, without letting one that is down hold up a task."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time

from cronoq import Client as AsyncClient
from cronoq import TaskFilter, TaskInfo
from cronoq.blocking import Client
from cronoq.errors import (
    InvalidRequestError,
    PermissionDeniedError,
    PoolNotAllowedError,
    PoolUnknownError,
)

from ._marks import LOOKUP_S
from ._outages import OUTAGES

_SHARD_SHIFT = 56
_DEADLINE_S = 2.0
_PAUSE_S = 10.0


def shard_of(task_id: int) -> int:
    """0 means that there are no shards, but a server without them may use these bits too."""
    return task_id >> _SHARD_SHIFT


class Shards:
    """What a process knows of the shards behind the broker URL."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._exist: bool | None = None
        self._refusal: str | None = None
        self._paused_until = 0.0

    def find(self, key: str, pools: set[str]) -> tuple[list[TaskInfo], str]:
        """Returns the tasks with a key, and why one in `pools` may be missing, if so.

        Without shards, nothing is looked for.
        """
        if self._exist is False:
            return [], ""
        if time.monotonic() >= self._paused_until:
            try:
                if self._exist is None:
                    channel = self._client._client._caller.connection.channel()
                    self._exist = channel.is_sharded(LOOKUP_S)
                if self._exist is False:
                    return [], ""
                return self._client._thread.run(self._list(self._client._client, key, pools))
            except PermissionDeniedError as error:
                return [], str(error)
            except (TimeoutError, *OUTAGES):  # The URL may lead to another shard than the task's.
                self._paused_until = time.monotonic() + _PAUSE_S
        return [], "the server of the broker URL does not answer"

    async def _list(
        self, client: AsyncClient, key: str, pools: set[str]
    ) -> tuple[list[TaskInfo], str]:
        async with asyncio.timeout(_DEADLINE_S):
            if self._refusal is None:
                self._refusal = await _refusal(client, key, pools)
            # A listing, since a look-up would wait for every shard that is down.
            pages = client.list(TaskFilter(keys=[key]))._without_warnings()
            tasks = [task async for task in pages]
        down = ", ".join(sorted(pages.unavailable_shards))
        return tasks, f"unavailable shards: {down}" if down else self._refusal


async def _refusal(client: AsyncClient, key: str, pools: set[str]) -> str:
    """A listing omits the pools that its token may not read in silence, unless it names them."""
    try:
        with contextlib.suppress(InvalidRequestError, PoolUnknownError):  # unusable queues
            await (
                client.list(TaskFilter(keys=[key], pools=sorted(pools)))._without_warnings().first()
            )
    except PoolNotAllowedError as error:
        return str(error)
    return ""


@functools.lru_cache(maxsize=64)
def shards_of(client: Client, _shard: int) -> Shards:
    """Ids with another shard number may come from a new layout, so it is looked at again."""
    return Shards(client)
