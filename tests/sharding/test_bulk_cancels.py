"""A bulk cancel that crosses shards starts none of the tasks that it selects."""

from cronoq_server._proto import task_pb2, tasks_pb2
from tests.sharding.conftest import by_id, get

THEIRS = {"customer": "acme"}


async def test_no_selected_task_starts_on_any_shard(shards) -> None:
    """EN-240: pages of one task go through a third shard, while workers have slots to spare."""
    cluster = await shards("[limits]\nmax_list = 1\n")
    selected, workers = [], {}
    for shard, pool in (("cpu", "default"), ("gpu", "llm")):
        edge = cluster.edges[shard]
        worker = await edge.worker(pool=pool, slots=9)
        fields = {"pool": pool, "tags": THEIRS}
        head = await edge.submit(sequence="s", delay_s=3600, **fields)
        after_head = task_pb2.Dep(target=by_id(head), cond=task_pb2.EDGE_COND_ON_COMPLETE)
        selected += [head, await edge.submit(deps=[after_head], **fields)]
        selected += [await edge.submit(sequence="s", **fields) for _ in range(2)]
        workers[await edge.submit(pool=pool, sequence="s")] = worker
    tasks = cluster.edges["web"].tasks
    request = tasks_pb2.BulkRequest(
        filter=tasks_pb2.TaskFilter(tags=THEIRS), action=tasks_pb2.BULK_ACTION_CANCEL
    )
    while after := (await tasks.Bulk(request)).next_after:
        request.after = after

    for task_id in selected:
        info = await tasks.Get(get(by_id(task_id)))
        assert (info.status, info.attempt) == (task_pb2.TASK_STATUS_CANCELLED, 0)
    for unselected, worker in workers.items():
        assert [lease.task_id for lease in await worker.leases(1)] == [unselected]
