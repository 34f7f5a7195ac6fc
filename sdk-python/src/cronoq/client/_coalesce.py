"""Coalesces concurrent submits: hands each task of a call to the batcher of its pool.

Tasks of different pools share no request and do not wait for each other, since they may be of
different shards, one of which is slow or gone.

A sequence may come from a task's kind. The server keeps the order within a request, so a list
looks up the declarations only when its tasks are about to part.
"""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Iterable

from cronoq._proto import task_pb2
from cronoq.errors import (
    CronoqError,
    TooLargeError,
)
from cronoq.options import MESSAGE_ROOM
from cronoq.spec import TaskSpec
from cronoq.transport._calls import (
    Caller,
)

from ._batch import Member, SubmitCall
from ._columns import SpecEncoder
from ._gaps import SequencePlaces
from ._pool_batcher import PoolBatcher
from ._snapshots import NextChunk

# Pools beyond which those are forgotten for which nothing is under way.
BATCHERS_KEPT = 64


class SubmitCoalescer:
    """Joins the submits of one event loop into requests, those to each pool by themselves."""

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        self._caller = caller
        self._loop = loop
        self._batchers: dict[str, PoolBatcher] = {}
        self._task_size_max = caller.options.max_message_bytes - MESSAGE_ROOM
        self.encoder = SpecEncoder(caller.options.codec)

    async def submit_all(
        self,
        specs: Iterable[TaskSpec | NextChunk],
        ends_at: float,
        sequences: SequencePlaces | None = None,
    ) -> list[Member | CronoqError]:
        """Takes specs as fast as requests leave, and returns when each has its outcome.

        A spec that does not fit the wire has its error in its place. A list needs `sequences`.
        """
        call = SubmitCall(loop=self._loop)
        call.ends_at, call.open = ends_at, 1  # One more, until all are queued.
        places: list[Member | CronoqError] = []
        encode = self.encoder.encode
        timer = None
        late: CronoqError | None = None
        crowded: PoolBatcher | None = None
        options = self._caller.options
        # Held back while the list may still fit one request.
        first: list[Member] | None = None if sequences is None else []
        count_max, room = options.max_tasks_per_batch, options.max_message_bytes // 2
        try:
            for spec in specs:
                if type(spec) is NextChunk:
                    await spec.wait()
                    continue
                if crowded is not None:
                    await crowded.wait_for_room(ends_at)
                    if self._loop.time() >= ends_at:
                        late = crowded.out_of_time(may_exist=False)
                    crowded = None
                if late is not None:
                    places.append(late)
                    continue
                place = None if sequences is None else sequences.add(spec)
                try:
                    member = Member(*encode(spec), call)
                    if member.size > self._task_size_max:
                        self._check_size(member)
                except CronoqError as error:
                    if place is not None:
                        place.note_failure(error)
                    places.append(error)
                    continue
                member.place = place
                call.open += 1
                places.append(member)
                if first is not None:
                    room -= member.size
                    if len(first) < count_max and room >= 0:
                        first.append(member)
                        continue
                    for earlier in first:
                        await earlier.find_order(self._caller)
                    self._enqueue_together(first)
                    first = None
                if place is not None and not member.is_sequenced:
                    await member.find_order(self._caller)
                pool = member.template.pool
                batcher = self._batchers.get(pool) or self._add_batcher(pool)
                crowded = batcher if batcher.enqueue(member) else None
            if first:
                self._enqueue_together(first)
            call.open -= 1
            if call.open:
                timer = self._loop.call_at(ends_at, self._expire, places)
                await call
        finally:
            call.cancel()
            if timer is not None:
                timer.cancel()
        return places

    def _check_size(self, member: Member) -> None:
        message = task_pb2.TaskSpec()
        member.fill(message)
        if (exact := message.ByteSize()) > self._task_size_max:
            raise TooLargeError(f"task too large ({exact} > {self._task_size_max} bytes)")

    def _enqueue_together(self, members: list[Member]) -> None:
        by_pool: dict[str, list[Member]] = collections.defaultdict(list)
        for member in members:
            by_pool[member.template.pool].append(member)
        for pool, group in by_pool.items():
            (self._batchers.get(pool) or self._add_batcher(pool)).enqueue_together(group)

    def _add_batcher(self, pool: str) -> PoolBatcher:
        if len(self._batchers) >= BATCHERS_KEPT:
            self._batchers = {name: one for name, one in self._batchers.items() if not one.is_idle}
        batcher = self._batchers[pool] = PoolBatcher(self._caller, self._loop)
        return batcher

    def _expire(self, places: list[Member | CronoqError]) -> None:
        for member in places:
            if isinstance(member, Member) and member.outcome is None:
                pool = member.template.pool
                (self._batchers.get(pool) or self._add_batcher(pool)).expire(member)

    async def close(self) -> None:
        """Ends all that is under way."""
        await asyncio.gather(*(batcher.close() for batcher in self._batchers.values()))
