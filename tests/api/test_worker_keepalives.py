"""How a worker and the server tell a broken stream from a silent or finished one."""

from __future__ import annotations

import pytest

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.api.grpc import keepalive

READY = task_pb2.TASK_STATUS_READY
RUNNING = task_pb2.TASK_STATUS_RUNNING


async def test_keepalives_go_only_to_a_worker_that_asks(edge, monkeypatch):
    """WP-37; they need nothing from the engine."""
    monkeypatch.setattr(keepalive, "KEEPALIVES_PER_TIMEOUT", 3000)
    older = await edge.worker(slots=1)
    stream = edge.workers.Work()
    await stream.write(workers_pb2.WorkerMessage(register={"keepalives": True}))
    first = await stream.read()
    assert (first.WhichOneof("message"), first.silence_timeout_ms) == ("registered", 15_000)
    for _ in range(3):
        assert await stream.read() == workers_pb2.ServerMessage(silence_timeout_ms=15_000)
    stream.cancel()
    await edge.submit(payload=bytes(100_000))
    message = await older.stream.read()
    assert (message.WhichOneof("message"), message.silence_timeout_ms) == ("leases", 0)
    await older.close()


@pytest.mark.parametrize(("size", "timeout_ms"), [(100_000, 27_000), (900_000, 45_000)])
async def test_the_silence_timeout_is_raised_around_a_large_message(edge, size, timeout_ms):
    """WP-37; a worker sees nothing of a message until all of it has arrived."""
    worker = await edge.worker(slots=1, keepalives=True)
    await edge.submit(payload=bytes(size))
    before = await worker.stream.read()
    while not (message := await worker.stream.read()).HasField("leases"):
        before = message
    assert before.silence_timeout_ms == timeout_ms
    assert (await worker.stream.read()).silence_timeout_ms == 15_000
    await worker.close()


@pytest.mark.parametrize(
    ("keepalives", "drains", "is_kept"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
async def test_a_half_close_without_a_drain_is_a_break(edge, keepalives, drains, is_kept):
    """WP-37; Node sends one before it resets a stream."""
    worker = await edge.worker(keepalives=keepalives)
    task_id = await edge.submit(retry={"max_attempts": 1})
    (lease,) = await worker.leases(1)
    await worker.say(heartbeats={"number": 1, "leases": [lease.lease], "last_lease": lease.lease})
    if drains:
        await worker.say(set_slots={"slots": 0})
    await worker.close()
    await edge.submit()  # It is committed after the end of the session.
    assert (await edge.status(task_id) == task_pb2.TASK_STATUS_RUNNING) is is_kept


@pytest.mark.parametrize(("drains", "is_kept"), [(False, True), (True, False)])
async def test_an_older_typescript_worker_half_closes_only_after_a_drain(edge, drains, is_kept):
    """Before that it is a break: such a worker cancels a young stream after a proxy's GOAWAY."""
    worker = await edge.worker(sdk="typescript/0.5.1")
    task_id = await edge.submit(retry={"max_attempts": 1})
    await worker.leases(1)
    if drains:
        await worker.say(set_slots={"slots": 0})
    await worker.close()
    await edge.submit()  # It is committed after the end of the session.
    assert await edge.status(task_id) == (RUNNING if is_kept else READY)
