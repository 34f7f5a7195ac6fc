"""RQ over Redis: jobs and results as hashes; `enqueue_many` sends one pipeline."""

from __future__ import annotations

import adapter
from redis import Redis
from rq import Queue


class OverRq(adapter.Adapter):
    """The queue `default`, and `urgent` before it for the higher priorities."""

    packages = ("rq", "redis", "hiredis")

    def __init__(self) -> None:
        self._redis = Redis.from_url(adapter.URL, max_connections=2 * adapter.CALLERS)
        self._queue = Queue("default", connection=self._redis)
        self._urgent = Queue("urgent", connection=self._redis)

    def _enqueue(self, jobs: list[adapter.Job]) -> None:
        for queue, is_urgent in ((self._urgent, True), (self._queue, False)):
            part = [job for job in jobs if (job.priority >= 2) == is_urgent]
            if part:
                queue.enqueue_many([Queue.prepare_data(adapter.work, (j.payload,)) for j in part])

    async def bulk(self, count: int, workload: str) -> None:
        for jobs in adapter.chunks(count, workload):
            self._enqueue(jobs)

    async def single(self, count: int) -> None:
        adapter.by_threads(lambda: self._enqueue([adapter.job()]), count)

    async def probe(self) -> None:
        self._queue.enqueue(adapter.work, adapter.probe())

    async def left(self, submitted: int) -> int:
        queues = (self._queue, self._urgent)
        ended = (each.finished_job_registry.get_job_count(cleanup=False) for each in queues)
        return submitted - sum(ended)


if __name__ == "__main__":
    adapter.run(OverRq)
