"""Reschedules through a shard that owns none of the tasks."""

from cronoq_server._proto import task_pb2, tasks_pb2
from tests.sharding.conftest import Cluster, by_id, get


async def test_tasks_of_other_shards_run_now(cluster: Cluster) -> None:
    """By key, and page by page; each shard's causes come along."""
    late = []
    for shard, pool in (("cpu", "default"), ("gpu", "llm")):
        edge = cluster.edges[shard]
        late.append(await edge.submit(pool=pool, sequence="s", delay_s=3600, key=shard))
        await edge.submit(pool=pool, sequence="s")
    tasks = cluster.edges["web"].tasks
    one = tasks_pb2.RescheduleRequest(task=task_pb2.TaskRef(key="gpu"))
    assert (await tasks.Reschedule(one)).changed
    wanted = tasks_pb2.TaskFilter(
        statuses=[
            task_pb2.TASK_STATUS_SCHEDULED,
            task_pb2.TASK_STATUS_BLOCKED,
            task_pb2.TASK_STATUS_READY,
        ]
    )
    pages = [await tasks.RescheduleMany(tasks_pb2.RescheduleManyRequest(filter=wanted))]
    while after := pages[-1].next_after:
        pages.append(
            await tasks.RescheduleMany(tasks_pb2.RescheduleManyRequest(filter=wanted, after=after))
        )

    assert sum(page.changed for page in pages) == sum(page.unchanged for page in pages) == 1
    assert sum(page.refused_by_cause["sequence"] for page in pages) == 2
    for task_id in late:
        assert (await tasks.Get(get(by_id(task_id)))).status == task_pb2.TASK_STATUS_READY
