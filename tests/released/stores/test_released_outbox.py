"""An outbox that a release installed is relayed as it is, without new SQL."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest

from cronoq import Attempt, Client, Worker, outbox_text
from cronoq_server.outbox.schema import VERSION
from tests.api.conftest import serving
from tests.released.stores.conftest import load_dump
from tests.released.stores.record_outbox import SUBMIT, outbox_configuration
from tests.released.stores.snapshot import HERE
from tests.stores.pg import Cluster

OUTBOXES = sorted(directory.name for directory in HERE.glob("outbox-*"))


def test_the_current_version_has_an_outbox() -> None:
    """A new version of the schema comes with a recording."""
    assert any(name.startswith(f"outbox-{VERSION}-") for name in OUTBOXES)


@pytest.mark.parametrize("name", OUTBOXES)
async def test_stored_and_new_rows_become_tasks(name: str, cluster: Cluster) -> None:
    """The refused row stays, with its reason."""
    await load_dump(cluster.url, "cronoq_outbox", HERE / name)
    db = await asyncpg.connect(cluster.url)
    keyless = await db.fetchval("SELECT key FROM cronoq_outbox.tasks WHERE key LIKE 'ob-%'")
    await db.execute(SUBMIT, outbox_text("invoice", 4, key="new"))

    async def echo(_: object, task: Attempt) -> str:
        return task.payload.decode()

    async with serving(outbox_configuration(cluster.url)) as edge, asyncio.timeout(90):
        worker = Worker(endpoint=str(edge.server.address))
        worker.default_handler(echo)
        async with worker, Client(str(edge.server.address)) as client:
            results = [await client.result(key) for key in ("parent", "child", keyless, "new")]
    refused = await db.fetch("SELECT key, reason FROM cronoq_outbox.refused")
    await db.close()
    assert results == ['{"city":"Zürich"}', "", "3", "4"]
    assert [tuple(row) for row in refused] == [("refused", "invalid_field")]
