"""Lets the live streams of one credential share `PollLive` calls, as the SDKs' followers do."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.backend import Call
from cronoq_server.api.call_context import CallContext, call_context, current
from cronoq_server.feeds.pacing import slices
from cronoq_server.runtime.refusals import Refused

STREAMS_MIN: Final = 8
"""Fewer streams wait with `ReadFeed`, which has no delay."""

POLL_EVERY_S: Final = 0.05
POSITIONS_PER_CALL: Final = 200
"""Few enough that an answer is still fresh when its last stream is written."""

WRITE_COST_S: Final = 35e-6

Polled: TypeAlias = asyncio.Future[tuple[int, bytes] | None]
_Waiting: TypeAlias = tuple[int, int, int, Polled]


class Poller:
    """Polls for the streams of one credential while any of them waits."""

    def __init__(self, poll_live: Call, context: CallContext) -> None:
        self.streams = 0
        self._poll_live = poll_live
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._waiting: list[_Waiting] = []
        self._task: asyncio.Task[None] | None = None

    def next(self, task_id: int, attempt: int, after: int) -> Polled:
        """The count and the entries that directly follow a position; None = use `ReadFeed`."""
        polled: Polled = self._loop.create_future()
        if self.streams < STREAMS_MIN:
            polled.set_result(None)
        else:
            self._waiting.append((task_id, attempt, after, polled))
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._run(), name="feed poller")
        return polled

    def close(self) -> None:
        """Stops polling; no stream is left."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        current.set(self._context)
        due = self._loop.time() + POLL_EVERY_S
        while self._waiting:
            await asyncio.sleep(due - self._loop.time())
            due = self._loop.time() + POLL_EVERY_S
            waiting, self._waiting = self._waiting, []
            for start in range(0, len(waiting), POSITIONS_PER_CALL):
                await self._poll(waiting[start : start + POSITIONS_PER_CALL])
            self._waiting[:0] = [one for one in waiting if not one[3].done()]

    async def _poll(self, waiting: list[_Waiting]) -> None:
        ids, attempts, afters, futures = zip(*waiting, strict=True)
        request = tasks_pb2.PollLiveRequest(task_ids=ids, attempts=attempts, afters=afters)
        try:
            answer = await self._poll_live(request)
        except Refused:
            answer = tasks_pb2.PollLiveResponse(declined=range(len(waiting)))
        results: list[tuple[int, object]] = [(index, None) for index in answer.declined]
        results += zip(answer.indexes, zip(answer.counts, answer.entries, strict=True), strict=True)
        async for some in slices(len(results), WRITE_COST_S):
            for index, result in results[some]:
                if not futures[index].done():
                    futures[index].set_result(result)
        await asyncio.sleep(0)  # the last slice is written before the next call


class Pollers:
    """One poller for each credential that has streams."""

    def __init__(self, poll_live: Call) -> None:
        self._poll_live = poll_live
        self._pollers: dict[Hashable, Poller] = {}

    @contextmanager
    def joined(self) -> Iterator[Poller]:
        """The poller of the current caller, for the duration of a stream."""
        who, authorization = call_context().who, call_context().authorization
        key = (who.name, who.pools, who.tenant, authorization)
        if key not in self._pollers:
            self._pollers[key] = Poller(self._poll_live, CallContext(who, authorization))
        poller = self._pollers[key]
        poller.streams += 1
        try:
            yield poller
        finally:
            poller.streams -= 1
            if not poller.streams:
                self._pollers.pop(key).close()
