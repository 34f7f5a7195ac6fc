"""Bounds the bytes of the single deletes that are under way, since they may share one commit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from cronoq_server.api.engine_client import EngineClient
from cronoq_server.runtime.refusals import STORE_LATE, Refused
from cronoq_server.stores.base import MeasuringStore, StoreError
from cronoq_server.stores.deletion_budget import budget_bytes


@dataclass(eq=False)
class _Deletion:
    task_id: int
    size: int = 0


class DeletionGate:
    """Admits deletes in order of arrival. One query measures all that wait."""

    def __init__(self, engine: EngineClient) -> None:
        self._engine = engine
        self._turn = asyncio.Lock()
        self._unmeasured: set[_Deletion] = set()
        self._bytes = 0
        self._has_released = asyncio.Event()

    @asynccontextmanager
    async def admit(self, task_id: int) -> AsyncIterator[None]:
        """Holds a task's bytes of the budget. Raises `Refused` if no room comes in time."""
        deletion = _Deletion(task_id)
        with self._engine.limiter.request():
            await self._wait_for_room(deletion)
        self._bytes += deletion.size
        try:
            yield
        finally:
            self._bytes -= deletion.size
            self._has_released.set()

    async def _wait_for_room(self, deletion: _Deletion) -> None:
        self._unmeasured.add(deletion)
        try:
            async with asyncio.timeout(self._engine.limits.request_timeout_s), self._turn:
                if deletion in self._unmeasured:
                    await self._measure(list(self._unmeasured))
                while self._bytes >= budget_bytes():
                    self._has_released.clear()
                    await self._has_released.wait()
        except TimeoutError as error:
            raise Refused(STORE_LATE) from error
        finally:
            self._unmeasured.discard(deletion)

    async def _measure(self, deletions: list[_Deletion]) -> None:
        store = self._engine.leader().store
        if isinstance(store, MeasuringStore):
            with suppress(StoreError):  # They wait for the store, and then take one commit.
                sizes = await store.measure_stored(sorted({one.task_id for one in deletions}))
                for one in deletions:
                    one.size = sizes.get(one.task_id, 0)
        self._unmeasured.difference_update(deletions)
