"""A real server and SDK worker through deploys: one attempt is enough, and one permit is one."""

from __future__ import annotations

import asyncio
import signal
import threading

import pytest

import cronoq
from tests.e2e.replicas import ReplicaProcess

ONE_PERMIT = '[[resources]]\nname = "db"\nkind = "semaphore"\npermits = 1\n'
ONCE = cronoq.RetryPolicy(max_attempts=1)


@pytest.fixture
async def server(tmp_path):
    """A server on SQLite that does not wait for running attempts when it stops."""
    process = ReplicaProcess(
        tmp_path, "server", f'kind = "sqlite"\npath = "{tmp_path}/q.db"', ONE_PERMIT
    )
    config = tmp_path / "server.toml"
    config.write_text(config.read_text().replace("shutdown_grace_s = 5", "shutdown_grace_s = 0.1"))
    await process.start()
    yield process
    await process.kill()


def worker_for(server, **handlers):
    """A worker with slots to spare; `ping` shows that it has started all it was sent before."""
    worker = cronoq.Worker(endpoint=f"127.0.0.1:{server.port}", slots=32)
    for kind, handler in {"ping": lambda _attempt: None, **handlers}.items():
        worker.handler(kind)(handler)
    return worker


async def ping(client):
    """Runs one task."""
    await (await client.submit("ping")).result()


async def test_attempt_and_permit_survive_restarts_and_a_cancel(server):
    """SIGTERM and SIGKILL end no attempt; a thread that ignores its cancel keeps the permit."""
    started, may_end = [], threading.Semaphore(0)

    def hold(attempt):
        started.append(attempt.task_id)
        assert may_end.acquire(timeout=120)

    async with (
        asyncio.timeout(120),
        cronoq.Client(f"127.0.0.1:{server.port}") as client,
        worker_for(server, hold=hold),
    ):
        first, second, third = [
            await client.submit("hold", resources={"db": 1}, retry=ONCE) for _ in range(3)
        ]
        await ping(client)
        for number in (signal.SIGTERM, signal.SIGKILL):
            await server.end(number)
            await server.start()
            await ping(client)
            assert started == [first.id]
        may_end.release()
        await first.result()
        await ping(client)
        await second.cancel()
        await ping(client)
        assert (await client.get(third.id)).waiting_for == ("resource db",)
        may_end.release(2)
        await third.result()
        assert started == [first.id, second.id, third.id]


async def test_stopping_workers_use_up_no_attempt(server):
    """Whether tasks are on their way or running when the stop comes."""

    async def endless(_attempt):
        await asyncio.Event().wait()

    async with asyncio.timeout(120), cronoq.Client(f"127.0.0.1:{server.port}") as client:
        tasks = [await client.submit("long", retry=ONCE) for _ in range(20)]
        for lets_them_start in (False, True) * 3:
            async with worker_for(server, long=endless) as worker:
                if lets_them_start:
                    await ping(client)
                await worker.stop(drain_timeout=0)
        async with worker_for(server, long=lambda _attempt: "done"):
            assert [await task.result(str) for task in tasks] == ["done"] * 20
        outcomes = [past.outcome for past in (await client.detail(tasks[0].id)).attempts]
        assert len(outcomes) >= 3
        assert set(outcomes) == {"interrupted"}
