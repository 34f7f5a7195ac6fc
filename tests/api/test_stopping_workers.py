"""A real worker's stop uses no attempts, also if its stream fails it."""

import asyncio
import threading

import pytest

from cronoq import Backoff, Worker
from cronoq.worker import _run
from cronoq_server._proto import task_pb2
from tests.api.conftest import Edge
from tests.relay import Link, Relay

ONCE = {"kind": "work", "retry": {"max_attempts": 1}}
NEVER_AGAIN = Backoff(initial=86400, maximum=86400)


@pytest.fixture(autouse=True)
def _short_graces(monkeypatch):
    monkeypatch.setattr(_run, "STOP_GRACE_S", 0.05)


def relay_to(edge: Edge) -> Relay:
    """A relay whose faults affect only the connections that it has by then."""
    return Relay([str(edge.server.address)])


async def settled_status(edge: Edge, task_id: int) -> int:
    """The status once the end of a session that has just closed is committed."""
    await edge.submit(kind="other")
    return await edge.status(task_id)


@pytest.mark.parametrize("is_break_noticed", [True, False])
async def test_a_lease_in_a_broken_stream_goes_back_unused(edge, is_break_noticed):
    """WP-46: it would expire, and dead-letter a task that never ran."""
    async with relay_to(edge) as relay:
        disconnected = asyncio.Event()
        worker = Worker(
            endpoint=relay.address,
            backoff=NEVER_AGAIN,
            on_disconnect=lambda *_: disconnected.set(),
        )
        worker.handler("work")(lambda: None)
        async with worker:
            await worker.wait_ready()
            relay.requests.pause()
            relay.responses.pause()
            task_id = await edge.submit(**ONCE)
            assert await edge.status(task_id) == task_pb2.TASK_STATUS_RUNNING
            relay.requests, relay.responses = Link(), Link()
            if is_break_noticed:
                relay.cut()
                await disconnected.wait()
    assert await settled_status(edge, task_id) == task_pb2.TASK_STATUS_READY
    (lease,) = await (await edge.worker(kinds=["work"])).leases(1)
    assert lease.attempt == 1


async def test_a_drain_that_ends_during_an_upload_uses_no_attempt(edge):
    """WP-46: neither SetSlots nor any report gets past the upload."""
    async with relay_to(edge) as relay:
        worker = Worker(endpoint=relay.address, slots=2, drain_timeout=0)
        started = asyncio.Barrier(3)

        @worker.handler
        async def work(is_large: bool) -> bytes:
            await started.wait()
            if not is_large:
                await asyncio.Event().wait()
            return bytes(3_000_000)

        async with worker:
            await worker.wait_ready()
            relay.requests.pause()
            relay.requests = Link()
            json = {"content_type": "application/json"}
            ids = [
                await edge.submit(payload=one, kind="work", **json) for one in (b"true", b"false")
            ]
            await started.wait()
    assert [await settled_status(edge, one) for one in ids] == [task_pb2.TASK_STATUS_READY] * 2


async def test_a_lease_whose_nack_is_behind_an_upload_goes_back_unused(edge):
    """WP-46: the server has not learnt of the drain, and a task that never ran would be dead."""
    async with relay_to(edge) as relay:
        worker = Worker(endpoint=relay.address, slots=2, drain_timeout=86400)
        started = asyncio.Event()

        @worker.handler
        async def work() -> None:
            started.set()
            await asyncio.Event().wait()

        async with worker:
            running_id = await edge.submit(kind="work")
            await started.wait()
            relay.requests.pause()
            relay.requests = Link()
            stop = asyncio.create_task(worker.stop())
            while worker.is_ready:
                await edge.status(running_id)
            task_id = await edge.submit(**ONCE)
            while task_id not in worker._here().session.unconfirmed_tasks():
                await edge.status(task_id)
            await asyncio.gather(stop, worker.stop(drain_timeout=0))
    assert await settled_status(edge, task_id) == task_pb2.TASK_STATUS_READY


async def test_a_handler_that_never_returns_leaves_the_next_start_a_slot(edge, monkeypatch):
    """WP-11: a program may start its worker again to get past such a handler."""
    monkeypatch.setattr(_run, "HANDLER_ABANDONED", threading.Event())
    worker = Worker(endpoint=str(edge.server.address), slots=1, drain_timeout=0)
    started, release, has_run = threading.Event(), threading.Event(), asyncio.Event()

    @worker.handler
    def hangs() -> None:
        started.set()
        release.wait()

    @worker.handler
    async def work() -> None:
        has_run.set()

    try:
        async with worker:
            await edge.submit(kind="hangs", sequence="holds back its retry")
            await asyncio.to_thread(started.wait)
        async with worker:
            await worker.wait_ready()
            (listed,) = (await edge.admin.ListWorkers(task_pb2.Empty())).workers
            assert listed.slots == 1
            await edge.submit(kind="work")
            await has_run.wait()
    finally:
        release.set()


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_leftover_handler_keeps_its_slot_in_the_next_start(edge, is_async, monkeypatch):
    """WP-11: or more handlers would run than the worker has slots."""
    monkeypatch.setattr(_run, "HANDLER_ABANDONED", threading.Event())
    worker = Worker(endpoint=str(edge.server.address), slots=2, drain_timeout=0)
    started, release = threading.Event(), threading.Event()

    def blocks() -> None:
        started.set()
        release.wait()

    async def stubborn() -> None:
        try:
            await asyncio.to_thread(blocks)
        except asyncio.CancelledError:
            await asyncio.to_thread(blocks)

    async def slots() -> int:
        (listed,) = (await edge.admin.ListWorkers(task_pb2.Empty())).workers
        return listed.slots

    worker.handler("work")(stubborn if is_async else blocks)
    try:
        async with worker:
            await edge.submit(kind="work", sequence="holds back its retry")
            await asyncio.to_thread(started.wait)
        async with worker:
            await worker.wait_ready()
            assert await slots() == 1
            release.set()
            while await slots() != 2:
                pass
    finally:
        release.set()
