"""Workers of release dea2698, which speak protocol version 5, keep working beside newer ones."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cronoq import Client, Priority, TaskStatus
from cronoq_server._proto import task_pb2, workers_pb2
from tests.api.conftest import Edge, serving

RELEASED = 5
NEW_FEATURES: dict[str, list[dict[str, Any]]] = {
    "first": [{"suspend": {"first": "race", "waits": [{"name": "nap", "limit_s": 0}]}}],
    "compensation": [
        {"record": {"name": "undo", "compensation": {"kind": "undo"}}},
        {"suspend": {}},
    ],
    "restart": [{"restart": {"payload": b"2"}}],
    "step retries": [
        {"record": {"name": "charge", "failure": "busy", "tries": 1, "will_retry": True}},
        {"fail": {"retry_after_s": 0, "step_retry": {"tries": 1}}},
    ],
}


class Session:
    """A worker with one slot that sends the given reports, and no field besides."""

    def __init__(self, edge: Edge, version: int) -> None:
        self._edge = edge
        self._version = version

    async def attempt(self, *reports: dict[str, Any]) -> workers_pb2.Lease:
        """Connects, ends the next lease with these reports, and leaves."""
        worker = await self._edge.worker(protocol_version=self._version)
        assert worker.registered.protocol_version == self._version
        (lease,) = await worker.leases(1)
        if lease.journal and not lease.entries:
            request = workers_pb2.GetJournalRequest(lease=lease.lease)
            async for part in self._edge.workers.GetJournal(request):
                lease.entries.extend(part.entries)
        await worker.say(set_slots=workers_pb2.SetSlots(slots=0))
        sent: Any = [
            {kind: {"lease": lease.lease, **fields} for kind, fields in report.items()}
            for report in reports
        ]
        await worker.say(reports=workers_pb2.Reports(number=1, reports=sent))
        await worker.receipt(1)
        await worker.close()
        return lease


@pytest.fixture
async def edge() -> AsyncIterator[Edge]:
    """The current server."""
    async with serving() as made, asyncio.timeout(60):
        yield made


@pytest.fixture
async def client(edge: Edge) -> AsyncIterator[Client]:
    """A current client of it."""
    async with Client(str(edge.server.address)) as made:
        yield made


def states(lease: workers_pb2.Lease) -> dict[str, int]:
    """The journal of a lease."""
    return {entry.name: entry.state for entry in lease.entries}


async def test_a_task_with_steps_moves_between_old_and_new_workers(edge, client):
    """Ordinary steps and waits bind a task to no version."""
    task = await client.submit("order")
    old, new = Session(edge, RELEASED), Session(edge, RELEASED + 1)
    await old.attempt(
        {"record": {"name": "a"}}, {"suspend": {"waits": [{"name": "b", "limit_s": 0}]}}
    )
    await new.attempt({"record": {"name": "c", "duration_s": 1}}, {"suspend": {}})
    lease = await old.attempt({"complete": {}})
    assert states(lease) == dict.fromkeys("abc", task_pb2.ENTRY_STATE_DONE)
    assert (await task.wait()).status == TaskStatus.SUCCEEDED


async def test_a_redrive_keeps_the_failure_that_an_old_worker_handled(edge, client):
    """The worker lists no unhandled failures, so the server goes by the order of the entries."""
    task = await client.submit("order")
    old = Session(edge, RELEASED)
    await old.attempt(
        {"record": {"name": "card", "failure": "declined"}},
        {"record": {"name": "invoice"}},
        {"record": {"name": "ship", "failure": "down"}},
        {"fail": {"permanent": True, "message": "down"}},
    )
    assert await client.retry(task.id)
    assert states(await old.attempt({"complete": {}})) == {
        "card": task_pb2.ENTRY_STATE_FAILED,
        "invoice": task_pb2.ENTRY_STATE_DONE,
    }


async def test_a_redrive_drops_the_signal_that_an_old_worker_could_not_decode(edge, client):
    """The worker names it only in its message."""
    task = await client.submit("order")
    await task.signal("count", "seven")
    old = Session(edge, RELEASED)
    await old.attempt({"suspend": {"waits": [{"name": "count", "signal": "count"}]}})
    message = "the signal for 'count' is not decodable: not a number"
    await old.attempt({"fail": {"permanent": True, "message": message}})
    assert await client.retry(task.id)
    assert states(await old.attempt({"complete": {}})) == {}


@pytest.mark.parametrize("feature", NEW_FEATURES)
async def test_an_old_worker_gets_no_task_that_has_used_a_new_feature(feature, edge, client):
    """It takes a later task of lower priority instead."""
    task = await client.submit("order", priority=Priority.HIGH)
    old, new = Session(edge, RELEASED), Session(edge, RELEASED + 1)
    await new.attempt(*NEW_FEATURES[feature])
    while (await client.get(task.id)).status != TaskStatus.READY:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    plain = await client.submit("order", priority=Priority.LOW)
    assert (await old.attempt({"complete": {}})).task_id == plain.id
    assert (await new.attempt({"complete": {}})).task_id == task.id
