"""A bulk cancel that crosses shards starts none of the tasks that it selects."""

import logging

from cronoq_server._proto import needs, task_pb2, tasks_pb2
from tests.sharding.conftest import by_id, get
from tests.sharding.test_http import submit, web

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


async def test_a_cancel_by_ids_changes_only_those_tasks(cluster, caplog) -> None:
    """Their shard cancels and audits them; an empty or invalid selection changes nothing."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    async with web(cluster, "web") as client:
        ids = [await submit(client, pool=pool) for pool in ("llm", "llm", "default")]
        order = {"action": "cancel", "ids": [str(ids[0])]}
        for wrong in (
            {"ids": list(map(str, ids))},
            {"ids": [str(ids[0])] * 101},
            {"action": "delete"},
            {"filter": {"kinds": ["other"]}},
            {"dry_run": True},
            {"force": True},
            {"limit": 1},
            {"after": "1"},
        ):
            assert (await client.post("/v1/bulk", json=order | wrong)).status_code == 400, wrong
        for empty in ({"ids": []}, {"ids": None}):
            assert (await client.post("/v1/bulk", json=order | empty)).json()["matched"] == 0

        done = (await client.post("/v1/bulk", json=order)).json()
        assert (done["cancelled_ids"], done["next_after"]) == (order["ids"], None)
        statuses = [(await client.get(f"/v1/tasks/{each}")).json()["status"] for each in ids]
    assert statuses == ["cancelled", "ready", "ready"]
    assert [line.on_ids for line in caplog.records if hasattr(line, "on_ids")] == [[], [], ids[:1]]


def test_even_an_empty_selection_is_kept_from_older_servers() -> None:
    """They would cancel every task."""
    request = tasks_pb2.BulkRequest(selection=tasks_pb2.TaskSelection())
    assert needs.of_bulk_request(request) == needs.Need(8, "selection")
