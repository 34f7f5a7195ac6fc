"""Lets many followers of live output share `PollLive` calls, instead of one call per part each.

Polling only continues or ends an output. Whatever else happens, a failed call included, the
follower gets None and asks `ReadFeed`, so gaps, errors and retries are handled in one place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeAlias

import msgspec

from cronoq._proto import tasks_pb2
from cronoq.errors import CronoqError
from cronoq.transport._calls import Caller
from cronoq.transport._connection import Method

POLL_LIVE = Method("Tasks", "PollLive", tasks_pb2.PollLiveResponse)

FOLLOWERS_MIN = 8
PART_BYTES_MAX = 16 * 1024
POSITIONS_MAX = 1000
POLL_EVERY_S = 0.05
TIMEOUT_S = 15.0


class Part(msgspec.Struct, gc=False):
    """Consecutive entries of one attempt; cheaper to make and to read than a `FeedPart`."""

    attempt: int
    first: int
    count: int
    entries: bytes
    is_last: bool
    missed: int = 0
    restarts: bool = False


_Polled: TypeAlias = asyncio.Future[Part | None]
_Waiting: TypeAlias = tuple[int, int, int, _Polled]


class Poller:
    """Polls for the followers of one client on one event loop while any of them waits."""

    def __init__(self, caller: Caller) -> None:
        self.followers = 0
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        self._polled_at = self._loop.time()
        self._waiting: list[_Waiting] = []
        self._task: asyncio.Task[None] | None = None

    async def next(self, task_id: int, last: Part) -> Part | None:
        """The part that directly follows another; None = use `ReadFeed`."""
        if self.followers < FOLLOWERS_MIN or len(last.entries) > PART_BYTES_MAX:
            return None
        polled: _Polled = self._loop.create_future()
        self._waiting.append((task_id, last.attempt, last.first + last.count - 1, polled))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="cronoq-follow")
        return await polled

    def close(self) -> None:
        """Stops polling; no follower is left."""
        if self._task is not None and not self._loop.is_closed():
            self._task.cancel()

    async def _run(self) -> None:
        while self._waiting:
            await asyncio.sleep(self._polled_at + POLL_EVERY_S - self._loop.time())
            self._polled_at = self._loop.time()
            waiting, self._waiting = self._waiting, []
            for start in range(0, len(waiting), POSITIONS_MAX):
                await self._poll(waiting[start : start + POSITIONS_MAX])
            # In front, because a full answer leaves out the last positions.
            self._waiting[:0] = [one for one in waiting if not one[3].done()]

    async def _poll(self, waiting: list[_Waiting]) -> None:
        ids, attempts, afters, futures = zip(*waiting, strict=True)
        request = tasks_pb2.PollLiveRequest(task_ids=ids, attempts=attempts, afters=afters)
        try:
            answer = await self._caller.connection.channel().unary(POLL_LIVE, request, TIMEOUT_S)
        except CronoqError, OSError:
            answer = tasks_pb2.PollLiveResponse(declined=range(len(waiting)))
        for index in answer.declined:
            if not futures[index].done():
                futures[index].set_result(None)
        rows = zip(answer.counts[:], answer.entries[:], strict=True)
        chunks = dict(zip(answer.indexes[:], rows, strict=True))
        for index in answer.ended:
            chunks.setdefault(index, (0, b""))
        ended = set(answer.ended)
        for index, (count, entries) in chunks.items():
            _, attempt, after, polled = waiting[index]
            if not polled.done():
                polled.set_result(Part(attempt, after + 1, count, entries, index in ended))


_pollers: dict[tuple[Caller, asyncio.AbstractEventLoop], Poller] = {}


@contextmanager
def following(caller: Caller) -> Iterator[Poller]:
    """The poller of a client on the running loop, for as long as one follower reads."""
    key = (caller, asyncio.get_running_loop())
    if key not in _pollers:
        _pollers[key] = Poller(caller)
    poller = _pollers[key]
    poller.followers += 1
    try:
        yield poller
    finally:
        poller.followers -= 1
        if not poller.followers:
            _pollers.pop(key).close()
