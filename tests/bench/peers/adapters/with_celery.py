"""Celery over Redis: late acknowledgement, results in a database of their own; a group for many."""

from __future__ import annotations

import adapter
from celery import Celery, Signature, group
from redis import Redis

RESULTS = adapter.URL.removesuffix("/0") + "/1"

app = Celery("peer", broker=adapter.URL, backend=RESULTS)
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=adapter.SLOTS,
    broker_pool_limit=adapter.CALLERS,
    broker_connection_retry_on_startup=True,
    broker_transport_options={"queue_order_strategy": "priority"},
    redis_max_connections=2 * adapter.CALLERS,
)


tasks = {kind: app.task(name=kind)(adapter.work) for kind in adapter.KINDS}


def signature(job: adapter.Job) -> Signature:
    """Returns the call of a job."""
    return tasks[job.kind].s(job.payload).set(priority=3 * job.priority)


class OverCelery(adapter.Adapter):
    """One queue."""

    packages = ("celery", "kombu", "redis", "hiredis")

    def __init__(self) -> None:
        self._results = Redis.from_url(RESULTS)

    async def bulk(self, count: int, workload: str) -> None:
        for jobs in adapter.chunks(count, workload):
            group(list(map(signature, jobs))).apply_async()

    async def single(self, count: int) -> None:
        adapter.by_threads(lambda: signature(adapter.job()).apply_async(), count)

    async def probe(self) -> None:
        tasks[adapter.KINDS[0]].delay(adapter.probe())

    async def left(self, submitted: int) -> int:
        return submitted - self._results.dbsize()


if __name__ == "__main__":
    adapter.run(OverCelery)
