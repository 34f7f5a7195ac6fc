"""Lets the live streams of one credential share `PollLive` calls, as the SDKs' followers do.

The poller writes to the sockets itself: waking each stream's task would cost more than the write.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, TypeAlias

from cronoq_server._proto import tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Backend
from cronoq_server.api.call_context import CallContext, call_context, current
from cronoq_server.api.http.chunk_events import Part
from cronoq_server.feeds.throttle import slices
from cronoq_server.runtime.refusals import Refused

STREAMS_MIN: Final = 8
"""Fewer streams wait with `ReadFeed`, which has no delay."""

POLL_EVERY_S: Final = 0.05
POSITIONS_PER_CALL: Final = 200
"""Few enough that an answer is still fresh when its last stream is written."""

WRITES_PER_STEP: Final = 12

Render: TypeAlias = Callable[[list[Part]], list[bytes]]


@dataclass(slots=True, eq=False)
class _Stream:
    task_id: int
    attempt: int
    after: int
    try_write: Callable[[bytes], bool]
    released: asyncio.Future[int]
    written_at: float = 0.0

    def write(self, count: int, content: bytes) -> None:
        if self.released.done():
            return
        if self.try_write(content):
            self.after += count
            self.written_at = time.monotonic()
        else:
            self.release()

    def release(self, ended: int = 0) -> None:
        if not self.released.done():
            self.released.set_result(ended)


class Poller:
    """Polls for the streams of one credential while any of them waits."""

    def __init__(self, backend: Backend, context: CallContext, render: Render) -> None:
        self._render = render
        self.streams = 0
        self._backend = backend
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[_Stream, None] = {}
        self._task: asyncio.Task[None] | None = None

    async def forward(
        self, request: tasks_pb2.ReadFeedRequest, try_write: Callable[[bytes], bool]
    ) -> int:
        """Writes chunks until a poll or a write is declined, and moves the request past them.

        Returns:
            The task's final status if nothing follows, or else 0.
        """
        if self.streams < STREAMS_MIN:
            return 0
        position = (request.task.id, request.attempt, request.after)
        stream = _Stream(*position, try_write, self._loop.create_future())
        self._waiting[stream] = None
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="feed poller")
        try:
            return await stream.released
        finally:
            del self._waiting[stream]
            request.after = stream.after

    def close(self) -> None:
        """Stops polling; no stream is left."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        current.set(self._context)
        due = self._loop.time() + POLL_EVERY_S
        try:
            while self._waiting:
                await asyncio.sleep(due - self._loop.time())
                due = self._loop.time() + POLL_EVERY_S
                streams = list(self._waiting)
                async for some in slices(len(streams), POSITIONS_PER_CALL):
                    await self._poll(streams[some])
        except Refused:
            pass  # `ReadFeed` tells each stream why
        finally:
            for stream in self._waiting:
                stream.release()

    async def _poll(self, streams: list[_Stream]) -> None:
        streams.sort(key=attrgetter("written_at"))  # a full answer leaves out the last positions
        request = tasks_pb2.PollLiveRequest(
            task_ids=[one.task_id for one in streams],
            attempts=[one.attempt for one in streams],
            afters=[one.after for one in streams],
        )
        answer = await self._backend[calls.POLL_LIVE](request)
        for index in answer.declined:
            streams[index].release()
        found = map(streams.__getitem__, answer.indexes[:])
        rows = list(zip(found, answer.counts[:], answer.entries[:], strict=True))
        async for some in slices(len(rows), WRITES_PER_STEP):
            parts = [(one.attempt, one.after + 1, count, raw) for one, count, raw in rows[some]]
            for (stream, count, _), content in zip(rows[some], self._render(parts), strict=True):
                stream.write(count, content)
        for index, status in zip(answer.ended, answer.statuses, strict=True):
            streams[index].release(status)


class Pollers:
    """One poller for each credential and format that has streams."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._pollers: dict[Hashable, Poller] = {}

    @contextmanager
    def joined(self, render: Render) -> Iterator[Poller]:
        """The poller of the current caller, for the duration of a stream."""
        who, authorization = call_context().who, call_context().authorization
        key = (who.name, who.pools, who.tenant, authorization, render)
        if key not in self._pollers:
            self._pollers[key] = Poller(self._backend, CallContext(who, authorization), render)
        poller = self._pollers[key]
        poller.streams += 1
        try:
            yield poller
        finally:
            poller.streams -= 1
            if not poller.streams:
                self._pollers.pop(key).close()
