"""Tasks that a released server left suspended or failed run to their end, repeating no step."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest

from cronoq import Client
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving
from tests.released.stores.conftest import STORES, Restored, cases
from tests.released.stores.workflows import SLEEP_S, Workflows

WITH_WORKFLOWS = [name for name in STORES if not name.endswith(("97c43b6", "20c6a8f"))]
pytestmark = pytest.mark.parametrize("restored", cases(WITH_WORKFLOWS), indirect=True)


class Upgraded(NamedTuple):
    """A client and a worker of the current server on a released store."""

    client: Client
    effects: list[str]


@pytest.fixture
async def upgraded(restored: Restored) -> AsyncIterator[Upgraded]:
    """The clock stands just after the recorded sleep."""
    clock = ManualClock(restored.expected["written_at"] + SLEEP_S * 10**9)
    async with serving(restored.config, clock=clock, grace_s=0) as edge, asyncio.timeout(90):
        flows = Workflows(str(edge.server.address))
        async with flows.worker, Client(str(edge.server.address)) as client:
            assert await client.result("asleep") == ["charge", "first", "second", "ship"]
            assert flows.effects.pop() == "asleep/ship"
            yield Upgraded(client, flows.effects)


async def test_suspended_tasks_finish(upgraded: Upgraded, restored: Restored) -> None:
    """Covers a sleep, unread signals, a live subtask, and both kinds of redrive marker."""
    client, effects = upgraded
    (slow,) = (
        int(task["task"]["id"])
        for task in restored.expected["http"]["tasks"].values()
        if task["spec"].get("payload") == "slow"
    )
    await client.signal(slow, "go")
    assert await client.result("awaits-subtask") == ["quick", "slow"]
    await client.signal("has-marker", "go", "gone")
    assert await client.result("has-marker") == ["charge", "ship", "gone"]
    await client.signal("has-named-marker", "count", 7)
    assert await client.result("has-named-marker") == 7
    assert effects == ["slow/ship"]


async def test_a_redrive_runs_only_the_failed_step(upgraded: Upgraded) -> None:
    """The failure was reported by a worker of the release."""
    client, effects = upgraded
    assert await client.retry("failed-step")
    assert await client.result("failed-step") == "failed-step"
    assert effects == ["failed-step/ship"]


async def test_a_redrive_keeps_handled_failures(upgraded: Upgraded) -> None:
    """The card is not charged on top of the invoice."""
    client, effects = upgraded
    assert await client.retry("failed-after-fallback")
    assert await client.result("failed-after-fallback") == ["invoice", "ship"]
    assert effects == ["failed-after-fallback/ship"]


async def test_a_redrive_continues_the_failed_subtask(upgraded: Upgraded) -> None:
    """Its charge is not repeated."""
    client, effects = upgraded
    assert await client.retry("failed-subtask")
    assert await client.result("failed-subtask") == ["whole", "broken"]
    assert effects == ["broken/ship"]


async def test_a_redrive_keeps_unread_signals(upgraded: Upgraded) -> None:
    """The release acknowledged three, and the task failed during the first."""
    client, effects = upgraded
    assert await client.retry("failed-with-signals")
    assert await client.result("failed-with-signals") == ["a", "b", "c"]
    assert effects == [f"failed-with-signals/file-{n}" for n in range(3)]
