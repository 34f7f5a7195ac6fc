"""Finished tasks that released servers stored expire like any others."""

from __future__ import annotations

from contextlib import closing

import asyncpg

from cronoq_server import config
from cronoq_server.assembly import store_settings
from cronoq_server.engine.model import YEAR
from cronoq_server.engine.mutations import TasksPruned
from cronoq_server.stores import open_store
from cronoq_server.stores.sqlite.file import connect
from cronoq_server.testing.builders import batch
from cronoq_server.testing.store_suite import ids, lead, recovered
from tests.released.stores.snapshot import SCHEMA
from tests.stores.raw import VIEW, as_in_view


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


async def test_the_view_has_a_row_for_each_task(restored):
    """On SQLite also before a takeover has moved the live tasks to the new tables."""
    settings = store_settings(config.parse(restored.config))
    before = None
    if settings.sqlite is not None:
        with closing(connect(settings.sqlite)) as db:
            before = db.execute(VIEW).fetchall()
    store = open_store(settings)
    try:
        found = await recovered(store, await lead(store))
    finally:
        await store.close()
    expected = as_in_view([*found.live, *found.finished])
    if settings.sqlite is not None:
        with closing(connect(settings.sqlite)) as db:
            assert db.execute(VIEW).fetchall() == before == expected
    else:
        db = await asyncpg.connect(settings.postgres.url, server_settings={"search_path": SCHEMA})
        assert list(map(tuple, await db.fetch(VIEW))) == expected
        await db.close()
