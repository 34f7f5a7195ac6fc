"""Procrastinate over PostgreSQL: `batch_defer_async` for many; it keeps a status, no results."""

from __future__ import annotations

import adapter
from procrastinate import App, PsycopgConnector

POOL = 32

app = App(connector=PsycopgConnector(conninfo=adapter.URL, min_size=4, max_size=POOL))


@app.task(name="job")
async def job(payload: str) -> str:
    """The work."""
    return adapter.work(payload)


class OverProcrastinate(adapter.Adapter):
    """One task in the queue `default`; the mix has four priorities."""

    packages = ("procrastinate", "psycopg")

    async def prepare(self) -> None:
        await app.open_async()
        await app.schema_manager.apply_schema_async()

    async def bulk(self, count: int, mixed: bool = False) -> None:
        for size in adapter.chunks(count):
            if mixed:
                for priority in range(4):
                    part = [{"payload": adapter.PLAIN}] * (size // 4 + (priority < size % 4))
                    await job.configure(priority=priority).batch_defer_async(*part)
            else:
                await job.batch_defer_async(*[{"payload": adapter.PLAIN}] * size)

    async def single(self, count: int) -> None:
        await adapter.by_tasks(lambda: job.defer_async(payload=adapter.PLAIN), count)

    async def probe(self) -> None:
        await job.defer_async(payload=adapter.probe())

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
