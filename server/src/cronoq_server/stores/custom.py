"""A base class for custom stores, which supplies every part of `Store` except the log itself."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from copy import copy
from itertools import groupby
from operator import attrgetter
from typing import Any, Self

from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import Output, RecoveredChunk, StoredTask, TaskInserted
from cronoq_server.stores.base import (
    Batch,
    Capabilities,
    FinishedPage,
    FinishedQuery,
    Leadership,
    Rejected,
    TimeBase,
)
from cronoq_server.stores.memory_disk import MemoryDisk


class BaseStore(ABC):
    """A store that needs only `acquire_leadership`, `commit` and `recover`.

    Lookups are answered from an index in memory, which follows what those three methods return and
    commit. It has the memory store's default bounds, and after a takeover it knows only the tasks
    that `recover` yielded, so those must include their payloads.
    """

    capabilities = Capabilities(
        survives_restart=True, spans_hosts=False, remembers=False, searches=True
    )
    __index: _Index

    def __new__(cls, *_args: Any, **_options: Any) -> Self:
        """Routes the three methods through the index, so that a subclass has nothing to call."""
        store = super().__new__(cls)
        store.__index = index = _Index(store)
        vars(store).update(
            acquire_leadership=index.acquire_leadership, commit=index.commit, recover=index.recover
        )
        return store

    @abstractmethod
    async def acquire_leadership(
        self, holder: str, now: Instant, time_base: TimeBase
    ) -> Leadership | None:
        """See `Store.acquire_leadership`."""

    @abstractmethod
    async def commit(self, leadership: Leadership, batch: Batch) -> None:
        """See `Store.commit`."""

    @abstractmethod
    def recover(self, leadership: Leadership, horizon: Instant) -> AsyncIterator[RecoveredChunk]:
        """See `Store.recover`."""

    async def release_leadership(self, leadership: Leadership) -> None:  # noqa: B027
        """Ends the term at once. Unless it is overridden, the next leader waits for its expiry."""

    async def load_output(self, task_id: int) -> Output | None:  # noqa: ARG002
        """Returns an output that is not in memory. Unless it is overridden, a takeover loses it."""
        return None

    async def load_outputs(self, ids: Sequence[int]) -> dict[int, Output]:
        """See `Store.load_outputs`."""
        found = {i: self.__index.disk.output(i) or await self.load_output(i) for i in ids}
        return {i: output for i, output in found.items() if output is not None}

    async def find_finished(self, query: FinishedQuery) -> FinishedPage:
        """See `Store.find_finished`."""
        return self.__index.disk.find_finished(query)

    async def load_tasks(self, ids: Sequence[int]) -> list[StoredTask]:
        """See `Store.load_tasks`."""
        return self.__index.disk.tasks(dict.fromkeys(ids))

    async def close(self) -> None:  # noqa: B027
        """See `Store.close`."""


class _Index:
    """Calls a store's own methods, and keeps the tasks that pass through them."""

    def __init__(self, store: BaseStore) -> None:
        self.disk = MemoryDisk()
        self._acquire = store.acquire_leadership
        self._commit = store.commit
        self._recover = store.recover

    async def acquire_leadership(
        self, holder: str, now: Instant, time_base: TimeBase
    ) -> Leadership | None:
        leadership = await self._acquire(holder, now, time_base)
        if leadership is not None and leadership.position != self.disk.position:
            self.disk = MemoryDisk()
        return leadership

    async def commit(self, leadership: Leadership, batch: Batch) -> None:
        await self._commit(leadership, batch)
        if batch.position > max(self.disk.position, leadership.position):
            try:
                self.disk.write(batch)
            except Rejected:  # A redriven task was evicted meanwhile; keep the rest of the batch.
                rest, new = copy(batch), {row.task_id for row in batch.inserted}
                changes = batch.changed.items()
                rest.changed = {i: c for i, c in changes if i in new or self.disk.task(i)}
                self.disk.write(rest)

    async def recover(
        self, leadership: Leadership, horizon: Instant
    ) -> AsyncIterator[RecoveredChunk]:
        tasks: dict[int, StoredTask] = {}
        async for chunk in self._recover(leadership, horizon):
            tasks.update((t.task_id, t) for t in (*chunk.live, *chunk.parents, *chunk.finished))
            yield chunk
        if self.disk.position < leadership.position:  # Another process wrote the last batch.
            self.disk = _restored([tasks[i] for i in sorted(tasks)], leadership, horizon)


def _restored(tasks: list[StoredTask], leadership: Leadership, horizon: Instant) -> MemoryDisk:
    disk, batch = MemoryDisk(), Batch(0)
    batch.add([TaskInserted(task.task_id, task.created_at, task.spec) for task in tasks])
    disk.write(batch)
    by_position = attrgetter("position")
    for position, group in groupby(sorted(tasks, key=by_position), by_position):
        batch = Batch(position)
        batch.add([task.change for task in group if task.change is not None])
        disk.write(batch)
    disk.position = leadership.position
    # A watch that resumes from before the horizon must learn that it has missed ends.
    recent = (t.position for t in tasks if t.position and t.change and t.change.at >= horizon)
    disk.forgotten = max(disk.forgotten, min(recent, default=leadership.position) - 1)
    return disk
