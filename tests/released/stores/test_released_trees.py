"""Sequences, holds, races, compensations and schedules that a release stored go on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise

import pytest

from cronoq import Client, TaskFilter, TaskStatus
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving
from tests.api.webhooks.servers import eventually
from tests.released.stores.conftest import STORES, Restored, cases
from tests.released.stores.record_trees import read_previews, suspended
from tests.released.stores.trees import Trees
from tests.released.stores.workflows import SLEEP_S

EARLIER = ("97c43b6", "20c6a8f", "dea2698", "bbf8b3b", "72d0c2b", "3ae96a2")
WITH_TREES = [name for name in STORES if not name.endswith(EARLIER)]
pytestmark = pytest.mark.parametrize("restored", cases(WITH_TREES), indirect=True)


class Upgraded:
    """A client and a worker of the current server on a released store.

    Attributes:
        ids: The stored tasks by their payloads.
    """

    def __init__(self, client: Client, trees: Trees, restored: Restored) -> None:
        self.client = client
        self._trees = trees
        self.ids = {
            task["spec"]["payload"]: int(task["task"]["id"])
            for task in restored.expected["http"]["tasks"].values()
            if task["task"]["pool"] == "trees"
        }

    def effects(self) -> list[str]:
        """The effects since the last call."""
        taken, self._trees.effects = self._trees.effects, []
        return taken

    async def go(self, name: str) -> None:
        """Lets a task pass its signal."""
        await self.client.signal(self.ids.get(name) or await suspended(self.client, name), "go")

    async def end(self, name: str) -> TaskStatus:
        """Waits for a stored task."""
        return (await self.client.wait(self.ids[name])).status


@pytest.fixture
async def upgraded(restored: Restored) -> AsyncIterator[Upgraded]:
    """The clock stands just after the delay of the debounced task, which has run."""
    clock = ManualClock(restored.expected["written_at"] + SLEEP_S * 10**9)
    async with serving(restored.config, clock=clock, grace_s=0) as edge, asyncio.timeout(90):
        trees = Trees(str(edge.server.address))
        async with trees.worker, Client(str(edge.server.address)) as client:
            made = Upgraded(client, trees, restored)
            assert await client.result("index-2") == "index-2"
            assert (await client.wait("index-1")).superseded_by == made.ids["index-2"]
            assert made.effects() == ["index-2"]
            yield made


async def test_sequences_keep_their_order_and_holds(upgraded: Upgraded) -> None:
    """Newcomers join behind the stored members, and the failed head runs first."""
    client = upgraded.client
    chat = await client.submit("entry", "chat-4", pool="trees", sequence="chat")
    await upgraded.go("chat-1")
    await chat.result()
    assert upgraded.effects() == ["chat-1", "chat-2", "chat-3", "chat-4"]

    (held,) = await client.held_sequences()
    assert (held.sequence, held.tenant, held.waiting) == ("ledger", "bank", 2)
    assert await client.retry("ledger-1")
    await client.result("ledger-3")
    assert upgraded.effects() == ["ledger-1", "ledger-2", "ledger-3"]


async def test_compensations_run_once_and_in_order(upgraded: Upgraded) -> None:
    """Covers registered ones, a tree that was compensating, and one whose root had ended."""
    await upgraded.client.cancel("registered")
    await upgraded.go("registered/site/down")
    assert await upgraded.end("registered") is TaskStatus.CANCELLED
    undone = ["site/unlist", "site/down", "notify", "refund"]
    assert upgraded.effects() == [f"registered/{name}" for name in undone]

    await upgraded.go("compensating/site/down")
    assert await upgraded.end("after-compensating") is TaskStatus.SUCCEEDED
    assert await upgraded.end("compensating") is TaskStatus.CANCELLED
    rest = [f"compensating/{name}" for name in undone[1:]]
    assert upgraded.effects() == [*rest, "after-compensating"]

    await upgraded.go("abandoned/site/down")
    assert await upgraded.end("abandoned/site") is TaskStatus.CANCELLED
    assert upgraded.effects() == ["abandoned/site/down"]


async def test_the_subtask_wins_an_open_first(upgraded: Upgraded) -> None:
    """A decided one keeps its winner, and a restarted task its recorded change."""
    for name in ("open-first/site", "open-first", "decided-first", "restarted"):
        await upgraded.go(name)
    assert await upgraded.client.result("open-first") == "site"
    assert await upgraded.client.result("decided-first") == "withdrawn"
    assert await upgraded.client.result("restarted") == [True, "restarted+"]
    assert upgraded.effects() == ["restarted+"]


async def test_the_subtask_loses_an_open_first(upgraded: Upgraded) -> None:
    """It is cancelled and compensates."""
    await upgraded.client.signal("open-first", "withdrawn")
    await upgraded.go("open-first/site/down")
    await upgraded.go("open-first")
    assert await upgraded.end("open-first/site") is TaskStatus.CANCELLED
    assert await upgraded.client.result("open-first") == "withdrawn"
    assert upgraded.effects() == ["open-first/site/unlist", "open-first/site/down"]


async def test_schedules_keep_their_timing(restored: Restored) -> None:
    """They fire when the release said they would, and no occurrence is repeated or lost."""
    previews = restored.expected["previews"]
    before = [task["task"].get("schedule") for task in restored.expected["http"]["tasks"].values()]
    clock = ManualClock(restored.expected["written_at"])
    async with serving(restored.config, clock=clock, grace_s=0) as edge:
        assert await read_previews(str(edge.server.address)) == previews
    later = restored.expected["written_at"] + 2 * 86_400 * 10**9
    async with (
        serving(restored.config, clock=ManualClock(later), grace_s=0) as edge,
        Client(str(edge.server.address)) as client,
    ):
        for name, instants in previews.items():
            due = sum(datetime.fromisoformat(at).timestamp() <= later / 10**9 for at in instants)
            # SC-32: catching up waits for a read of the store.
            await eventually(
                partial(client.schedule, name),
                lambda detail: detail.schedule.next_at.timestamp() > later / 10**9,
            )
            keys = [task.key async for task in client.list(TaskFilter(schedule=name))]
            assert len(keys) == before.count(name) + due > due > 0
            nominal = [datetime.fromisoformat(key.partition("@")[2]) for key in keys]
            interval = timedelta(days=0.9 if name == "interval" else 1)
            assert {b - a for a, b in pairwise(nominal)} == {interval}
