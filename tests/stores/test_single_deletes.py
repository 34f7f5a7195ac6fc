"""Concurrent deletes of single tasks, as `cronoq erase` sends them, share a commit's budget."""

from __future__ import annotations

import asyncio

from cronoq import Client
from cronoq_server.api.services.tasks import TaskCalls
from cronoq_server.engine.mutations import TaskDeleted
from tests.api.conftest import serving
from tests.stores.test_deletion_budget import TASKS, filled, small_budget  # noqa: F401 (fixtures)


async def test_concurrent_deletes_take_several_commits(filled, monkeypatch):  # noqa: F811
    """ST-76. The third task exhausts the budget."""
    commit, deleted = filled.commit, []
    own_id, arrived = TaskCalls._own_id, asyncio.Barrier(len(TASKS))

    async def counting(term, batch):
        deleted.append(sum(isinstance(row, TaskDeleted) for row in batch.others))
        await commit(term, batch)

    async def together(calls, task):
        await arrived.wait()
        return await own_id(calls, task)

    monkeypatch.setattr(TaskCalls, "_own_id", together)
    monkeypatch.setattr(filled, "commit", counting)
    async with serving(store=filled) as edge, Client(str(edge.server.address)) as client:
        assert all(await asyncio.gather(*map(client.delete, TASKS)))
    assert sum(deleted) == len(TASKS)
    assert max(deleted) <= 3
