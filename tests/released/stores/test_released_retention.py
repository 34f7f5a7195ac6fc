"""Finished tasks that released servers stored expire like any others."""

from __future__ import annotations

from cronoq_server import config
from cronoq_server.assembly import store_settings
from cronoq_server.engine.model import YEAR
from cronoq_server.engine.mutations import TasksPruned
from cronoq_server.stores import open_store
from cronoq_server.testing.builders import batch
from cronoq_server.testing.store_suite import ids, lead, recovered


async def test_finished_tasks_expire_and_live_ones_stay_whole(restored):
    """None of them counts as damaged before."""
    store = open_store(store_settings(config.parse(restored.config)))
    try:
        term = await lead(store)
        before = await recovered(store, term)
        ended = await store.load_tasks(ids(before.finished))
        assert {task.damage for task in ended} == {0}
        step = TasksPruned(restored.expected["written_at"] + YEAR, 1000)
        await store.commit(term, batch(term.position + 1, step))
        assert await store.load_tasks(ids(ended)) == []
        assert (await recovered(store, term)).live == before.live
    finally:
        await store.close()
