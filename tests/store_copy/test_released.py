"""Stores of every released format move whole, or are refused as targets."""

from __future__ import annotations

import asyncio
from typing import Any

import asyncpg
import pytest

from cronoq import Client
from cronoq_server.stores.base import Unusable
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.released.stores.conftest import STORES, Restored, cases
from tests.released.stores.snapshot import HERE, SCHEMA, read_http, read_rows
from tests.released.stores.test_released_stores import differences
from tests.released.stores.test_released_workflows import WITH_WORKFLOWS
from tests.released.stores.workflows import SLEEP_S, Workflows
from tests.store_copy.conftest import Move
from tests.stores.pg import Cluster

FILES = [name for name in STORES if name.startswith("sqlite")]


async def moved(restored: Restored, move: Move) -> str:
    """Moves a released store, and returns the configuration of its new server."""
    await Move(restored.config, move.target).run()
    return move.target + (HERE / "cronoq.toml").read_text()


def without_positions(value: Any) -> Any:
    """The target numbers its batches anew, and so returns finished tasks in another order."""
    if isinstance(value, dict):
        kept = {name: without_positions(item) for name, item in value.items() if name != "position"}
        for name in kept.keys() & {"finished", "parents"}:
            kept[name].sort(key=lambda task: task["task_id"])
        return kept
    return [without_positions(item) for item in value] if isinstance(value, list) else value


@pytest.mark.parametrize("restored", cases(FILES), indirect=True)
async def test_everything_arrives(restored: Restored, move: Move) -> None:
    """Rows, outputs, logs and schedules read as the release recorded them."""
    target = await moved(restored, move)
    before, after = without_positions(restored.expected["rows"]), await read_rows(target)
    (epoch, _, highest), marks = before.pop("marks"), after["marks"]
    assert marks[0] > epoch
    assert marks[2] == highest
    assert differences(before, without_positions(after)) == []
    clock = ManualClock(restored.expected["written_at"])
    async with serving(target, clock=clock, grace_s=0) as edge, browsing(edge) as web:
        shown = await read_http(web)
    assert shown["tasks"].keys() == restored.expected["http"]["tasks"].keys()
    recorded = {name: part for name, part in restored.expected["http"].items() if name != "tasks"}
    assert differences(recorded, shown) == []


@pytest.mark.parametrize("restored", cases({*FILES} & {*WITH_WORKFLOWS}), indirect=True)
async def test_sleeping_and_failed_tasks_go_on(restored: Restored, move: Move) -> None:
    """No step runs again."""
    target = await moved(restored, move)
    clock = ManualClock(restored.expected["written_at"] + SLEEP_S * 10**9)
    async with serving(target, clock=clock, grace_s=0) as edge, asyncio.timeout(90):
        flows = Workflows(str(edge.server.address))
        async with flows.worker, Client(str(edge.server.address)) as client:
            assert await client.result("asleep") == ["charge", "first", "second", "ship"]
            assert await client.retry("failed-step")
            await client.result("failed-step")
    assert [one for one in flows.effects if one.startswith(("asleep", "failed-step"))] == [
        "asleep/ship",
        "failed-step/ship",
    ]


@pytest.mark.parametrize("restored", cases({*STORES} - {*FILES}), indirect=True)
async def test_a_released_database_is_refused_and_not_migrated(
    restored: Restored, move: Move, cluster: Cluster
) -> None:
    """Its own servers can still start, and so can the source's."""
    async with serving(move.source) as edge:
        task = await edge.submit()
    db = await asyncpg.connect(cluster.url)
    state = f"SELECT version, epoch FROM {SCHEMA}.cronoq_schema_version, {SCHEMA}.cronoq_leader"
    before = await db.fetch(state)
    with pytest.raises(Unusable, match="not empty"):
        await Move(move.source, restored.config).run()
    assert await db.fetch(state) == before
    await db.close()
    async with serving(move.source) as edge:
        await edge.status(task)
