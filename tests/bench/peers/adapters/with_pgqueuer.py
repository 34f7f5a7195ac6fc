"""PgQueuer on PostgreSQL.

Its own limit on handlers is at least two, and allows batches of only half that many. So a semaphore
sets the limit here, which lets it fetch ahead as graphile-worker and cronoq do.
"""

from __future__ import annotations

import asyncio
from importlib.metadata import version

import adapter
import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver, AsyncpgPoolDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

BATCH = 2000


class Client:
    """Submits with `enqueue` and lists."""

    async def prepare(self) -> str:
        self._pool = await asyncpg.create_pool(adapter.URL, min_size=2)
        self._queries = Queries(AsyncpgPoolDriver(self._pool))
        if not await self._queries.has_table("pgqueuer"):
            await self._queries.install()
        return version("pgqueuer")

    async def submit(self, tasks: list[adapter.Task]) -> None:
        await self._queries.enqueue(
            [task.kind for task in tasks],
            [task.payload for task in tasks],
            [task.priority for task in tasks],
            dedupe_key=[task.key for task in tasks],
            headers=[{"order": task.key} for task in tasks],
        )

    async def probe(self, payload: bytes) -> None:
        await self._queries.enqueue(adapter.KINDS[0], payload)

    async def left(self) -> int:
        return int(await self._pool.fetchval("SELECT count(*) FROM pgqueuer"))


async def work(handler: adapter.Handler) -> None:
    """Runs a worker."""
    worker = PgQueuer(AsyncpgDriver(await asyncpg.connect(adapter.URL)))
    slots = asyncio.Semaphore(adapter.HANDLERS)

    async def run(job: Job) -> None:
        assert job.payload is not None
        async with slots:
            await handler.run(job.payload)

    for kind in adapter.KINDS:
        worker.entrypoint(kind)(run)
    await worker.run(batch_size=BATCH)


if __name__ == "__main__":
    adapter.run(Client, work)
