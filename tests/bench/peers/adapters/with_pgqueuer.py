"""PgQueuer over PostgreSQL: `enqueue` takes many at once; ended jobs go to its log, no results."""

from __future__ import annotations

import adapter
import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver, AsyncpgPoolDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

POOL = 32


class OverPgQueuer(adapter.Adapter):
    """An entrypoint for each kind."""

    packages = ("pgqueuer", "asyncpg")

    async def prepare(self) -> None:
        self._pool = await asyncpg.create_pool(adapter.URL, min_size=4, max_size=POOL)
        self._queries = Queries(AsyncpgPoolDriver(self._pool))
        await self._queries.install()

    async def _enqueue(self, jobs: list[adapter.Job]) -> None:
        await self._queries.enqueue(
            [job.kind for job in jobs],
            [job.payload.encode() for job in jobs],
            [job.priority for job in jobs],
            dedupe_key=[job.key for job in jobs],
            headers=[{"tag": job.tag} if job.tag else None for job in jobs],
        )

    async def bulk(self, count: int, workload: str) -> None:
        for jobs in adapter.chunks(count, workload):
            await self._enqueue(jobs)

    async def single(self, count: int) -> None:
        await adapter.by_tasks(lambda: self._enqueue([adapter.job()]), count)

    async def probe(self) -> None:
        await self._queries.enqueue(adapter.KINDS[0], adapter.probe().encode())

    async def left(self, _: int) -> int:
        return int(await self._pool.fetchval("SELECT count(*) FROM pgqueuer"))


async def serve() -> None:
    """Works until it is ended."""
    worker = PgQueuer(AsyncpgDriver(await asyncpg.connect(adapter.URL)))

    async def work(job: Job) -> None:
        assert job.payload is not None
        adapter.work(job.payload.decode())

    for kind in adapter.KINDS:
        worker.entrypoint(kind)(work)
    await worker.run(batch_size=adapter.SLOTS)


if __name__ == "__main__":
    adapter.run(OverPgQueuer, worker=lambda: adapter.run_loop(serve()))
