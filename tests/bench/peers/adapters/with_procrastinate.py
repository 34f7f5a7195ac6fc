"""Procrastinate over PostgreSQL: jobs are deferred in batches; it keeps a status, no results."""

from __future__ import annotations

import adapter
from procrastinate import App, PsycopgConnector

POOL = 32

app = App(connector=PsycopgConnector(conninfo=adapter.URL, min_size=4, max_size=POOL))


async def work(payload: str) -> str:
    """The work."""
    return adapter.work(payload)


tasks = {kind: app.task(name=kind)(work) for kind in adapter.KINDS}


class OverProcrastinate(adapter.Adapter):
    """A task for each kind, in the queue `default`."""

    packages = ("procrastinate", "psycopg")

    async def prepare(self) -> None:
        await app.open_async()
        await app.schema_manager.apply_schema_async()

    async def _defer(self, jobs: list[adapter.Job]) -> None:
        await app.job_manager.batch_defer_jobs_async(
            [
                tasks[job.kind]
                .configure(priority=job.priority, queueing_lock=job.key)
                .make_new_job(payload=job.payload)
                for job in jobs
            ]
        )

    async def bulk(self, count: int, workload: str) -> None:
        for jobs in adapter.chunks(count, workload):
            await self._defer(jobs)

    async def single(self, count: int) -> None:
        await adapter.by_tasks(lambda: self._defer([adapter.job()]), count)

    async def probe(self) -> None:
        await tasks[adapter.KINDS[0]].defer_async(payload=adapter.probe())

    async def left(self, _: int) -> int:
        found = await app.connector.execute_query_one_async(
            "SELECT count(*) AS jobs FROM procrastinate_jobs WHERE status IN ('todo', 'doing')"
        )
        return int(found["jobs"])


async def serve() -> None:
    """Runs a worker until it is stopped."""
    async with app.open_async():
        await app.run_worker_async(concurrency=adapter.SLOTS)


if __name__ == "__main__":
    adapter.run(OverProcrastinate, worker=lambda: adapter.run_loop(serve()))
