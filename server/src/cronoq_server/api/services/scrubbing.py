"""`Scrub`, which completes an erasure on the disk of this server's own shard."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from cronoq_server._proto import admin_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation
from cronoq_server.api.call_context import caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.feeds.service import Feeds
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.refusals import NOT_LEADER, Refused
from cronoq_server.stores.base import StoreError


class ScrubCalls:
    """One scrub at a time; none outlasts its leadership."""

    def __init__(self, engine: EngineClient, feeds: Feeds) -> None:
        self._engine = engine
        self._feeds = feeds
        self._lock = asyncio.Lock()
        self._rewrite: Callable[[], Awaitable[None]] | None = None
        self._running: set[asyncio.Task[list[str]]] | None = None

    @asynccontextmanager
    async def leading(self, rewrite: Callable[[], Awaitable[None]] | None) -> AsyncIterator[None]:
        """Serves for a leadership; `rewrite` is None if the store has no file to rewrite."""
        running: set[asyncio.Task[list[str]]] = set()
        self._rewrite, self._running = rewrite, running
        try:
            yield
        finally:
            self._running = None
            await cancel_and_wait(*running)

    async def scrub(self, request: admin_pb2.ScrubRequest) -> admin_pb2.ScrubResponse:
        """Does every part that it can, and names the others."""
        self._engine.leader()
        if (running := self._running) is None:
            raise Refused(NOT_LEADER)
        audit.record(caller(), Operation.SCRUB, skip_rewrite=request.skip_rewrite)
        work = asyncio.create_task(self._scrub(rewrite=not request.skip_rewrite), name="scrub")
        running.add(work)
        work.add_done_callback(running.discard)
        try:
            await asyncio.wait({work})
        finally:
            work.cancel()
        if work.cancelled():
            raise Refused(NOT_LEADER)
        return admin_pb2.ScrubResponse(left=work.result())

    async def _scrub(self, *, rewrite: bool) -> list[str]:
        left = []
        async with self._lock:
            try:
                await self._feeds.scrub(rewrite=rewrite)
            except StoreError as error:
                left.append(f"logs: {error}")
            if rewrite and self._rewrite is not None:
                try:
                    await self._rewrite()
                except StoreError as error:
                    left.append(f"stale bytes in the store: {error}")
        return left
