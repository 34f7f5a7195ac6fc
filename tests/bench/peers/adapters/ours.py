"""The adapter for cronoq's Python SDK, also used for the published crate's server."""

from __future__ import annotations

import asyncio
import os

import adapter

import cronoq
from tests.bench import workloads

POOL = os.environ["PEER_POOL"]
IN_FLIGHT = 3
SHARE = 5_000


class OverCronoq(adapter.Adapter):
    """One client; it fetches and verifies every result."""

    def __init__(self) -> None:
        self._client = cronoq.Client(adapter.URL)

    async def bulk(self, count: int, workload: str) -> None:
        await self._submit(workloads.specs(workload, count))

    async def _submit(self, specs: list[cronoq.TaskSpec]) -> list[cronoq.TaskHandle]:
        handles = []
        for answer in await self._client.submit_many(specs):
            if not isinstance(answer, cronoq.TaskHandle):
                raise answer
            handles.append(answer)
        return handles

    async def single(self, count: int) -> None:
        specs = iter(workloads.specs("application", count))
        await adapter.by_tasks(lambda: self._client.submit(next(specs)), count)

    async def probe(self) -> None:
        await self._client.submit(workloads.KINDS[0], adapter.probe().encode(), pool=POOL)

    async def through(self, count: int, how: str, done: int) -> None:
        if how == "single":
            await super().through(count, how, done)
            return
        gate = asyncio.Semaphore(IN_FLIGHT)

        async def share(size: int) -> None:
            async with gate:
                specs = workloads.specs(how, size)
                results = await self._client.wait_many(await self._submit(specs))
                for spec, result in zip(specs, results, strict=True):
                    if result.output != spec.payload[: workloads.MARK_BYTES]:
                        raise RuntimeError(f"a task came back as {result}")

        shares = (min(SHARE, count - first) for first in range(0, count, SHARE))
        await asyncio.gather(*map(share, shares))

    async def left(self, submitted: int) -> int:
        totals = (await self._client.snapshot()).totals
        return submitted - totals.succeeded


async def job(payload: bytes) -> bytes:
    """The work."""
    return adapter.work(payload.decode()).encode()


def serve() -> None:
    """Runs a worker until it is stopped."""
    worker = cronoq.Worker(endpoint=adapter.URL, slots=adapter.SLOTS, pool=POOL)
    for kind in workloads.KINDS:
        worker.handler(kind)(job)
    worker.run_forever()


if __name__ == "__main__":
    adapter.run(OverCronoq, worker=serve)
