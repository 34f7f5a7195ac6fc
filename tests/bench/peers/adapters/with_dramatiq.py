"""Dramatiq over Redis: acknowledged after the work, results in a database of their own; no bulk."""

from __future__ import annotations

import adapter
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend as ResultsBackend
from redis import Redis

SERVER = adapter.URL.removesuffix("/0")

broker = RedisBroker(url=adapter.URL)
broker.add_middleware(Results(backend=ResultsBackend(url=f"{SERVER}/1")))
dramatiq.set_broker(broker)
# Priority belongs to an actor, not to a message.
actors = {
    kind: dramatiq.actor(adapter.work, actor_name=kind, priority=index % 4, store_results=True)
    for index, kind in enumerate(adapter.KINDS)
}


def send(workload: str) -> None:
    """Sends the next job of a workload."""
    job = adapter.job(workload)
    actors[job.kind].send(job.payload)


class OverDramatiq(adapter.Adapter):
    """One queue."""

    packages = ("dramatiq", "redis", "hiredis")

    def __init__(self) -> None:
        self._results = Redis.from_url(f"{SERVER}/1")

    async def bulk(self, count: int, workload: str) -> None:
        adapter.by_threads(lambda: send(workload), count)

    async def single(self, count: int) -> None:
        await self.bulk(count, "application")

    async def probe(self) -> None:
        actors[adapter.KINDS[0]].send(adapter.probe())

    async def left(self, submitted: int) -> int:
        return submitted - self._results.dbsize()


if __name__ == "__main__":
    adapter.run(OverDramatiq)
