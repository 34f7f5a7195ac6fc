"""Webhooks at a shutdown, in the embedded scheduler and among shards."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import cronoq
from cronoq_server._proto import task_pb2
from cronoq_server.embedded import Pool, Scheduler, SqliteStore
from cronoq_server.engine import SECOND
from cronoq_server.runtime.manual_clock import settle
from examples import webhook_receiver
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.api.webhooks.receiver import SECRET, hosting, receiving, reserved_port
from tests.api.webhooks.servers import Served, clock_of_today, pool, served


def embedded(url: str, **options: Any) -> Scheduler:
    """A scheduler whose only pool has a webhook."""
    webhook = {"url": url, "secrets": [SECRET], "timeout_s": 600}
    return Scheduler(pools=[Pool("default", options={"webhook": webhook})], **options)


async def test_an_embedded_scheduler_delivers_to_the_receiver_of_the_manual(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With the real clock."""
    monkeypatch.setenv("WEBHOOK_SECRET", SECRET)
    with reserved_port() as port:
        url = f"http://127.0.0.1:{port.getsockname()[1]}/cronoq"
        async with hosting(webhook_receiver.app, port), embedded(url) as scheduler:
            task_id = await scheduler.submit({"order": 7})
            assert await scheduler.result(task_id, 60) == {"shipped": 7}


async def test_a_shutdown_waits_for_requests(tmp_path: Path) -> None:
    """The response comes after the server has begun to stop, and still counts."""
    async with receiving() as receiver:
        store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'q.db'}'\n"
        async with serving(store + pool(receiver.url, "timeout_s = 600"), grace_s=600) as edge:
            task_id = await edge.submit()
            delivery = await receiver.next()
            edge.server.stop()
            await settle()
            delivery.answer()
        async with serving(store) as edge:
            assert await edge.status(task_id) == task_pb2.TASK_STATUS_SUCCEEDED


async def test_requests_that_outlast_the_grace_use_no_attempt() -> None:
    """The next leadership sends the task again at once, although it allows only one attempt."""
    async with receiving() as receiver, served(pool(receiver.url)) as server:
        task_id = await server.submit(retry={"max_attempts": 1})
        await receiver.next()
        # A server with a manual clock has no grace, so only its driver is stopped.
        stopping = asyncio.create_task(server.edge.server.leader().stop(10 * SECOND))
        await server.clock.advance(seconds=9)
        assert (await server.get(f"tasks/{task_id}"))["status"] == "running"
        await server.clock.advance(seconds=1)
        await stopping
        again = (await receiver.next()).task
        assert (again["id"], again["attempt"]) == (task_id, 2)


async def test_an_embedded_scheduler_interrupts_requests_likewise(tmp_path: Path) -> None:
    """When its context is left."""
    options = {
        "store": SqliteStore(tmp_path / "q.db"),
        "clock": clock_of_today(),
        "settings": {"server": {"shutdown_grace_s": 0}},
    }
    async with receiving() as receiver:
        async with embedded(receiver.url, **options) as scheduler:
            task_id = await scheduler.submit(retry=cronoq.RetryPolicy(max_attempts=1))
            await receiver.next()
        async with embedded(receiver.url, **options) as scheduler:
            (await receiver.next()).answer(body=b"done")
            assert (await scheduler.wait(task_id)).output == b"done"


async def test_a_shard_delivers_only_for_its_own_pools() -> None:
    """All servers read the same file."""
    with reserved_port() as own, reserved_port() as absent:
        shards = "".join(
            f"[[shards]]\nname = '{name}'\nnumber = {number}\npools = ['{name}']\n"
            f"endpoint = 'http://127.0.0.1:{port.getsockname()[1]}'\n"
            for number, (name, port) in enumerate((("east", own), ("west", absent)), 1)
        )
        async with receiving() as receiver:
            pools = pool(receiver.url, name="east") + pool(receiver.url, name="west")
            async with served(f"shard = 'east'\n{pools}{shards}") as server:
                await server.submit(pool="east")
                assert (await receiver.next()).task["pool"] == "east"
                assert len(server.edge.server.leader().sessions) == 1


async def test_the_webhook_id_differs_between_stores_and_redrives(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Both stores give their first task the same id; the first is then redriven after a restart."""
    monkeypatch.setattr("cronoq_server.stores.forks.fingerprint_of", lambda _: b"same")
    clock, ids, task_ids = clock_of_today(), [], set()
    async with receiving() as receiver:
        for name in ("one", "other", "one", "one"):
            text = f"{pool(receiver.url)}[store]\nkind = 'sqlite'\npath = '{tmp_path}/{name}.db'\n"
            async with serving(text, clock=clock) as edge, browsing(edge) as web:
                server = Served(edge, web, clock)
                task_id = await server.submit(key="order-7")
                if len(ids) >= 2:
                    (await web.post(f"/v1/tasks/{task_id}/retry", json={})).raise_for_status()
                delivery = await receiver.next()
                delivery.answer(404)
                await server.reaches(task_id, "failed")
            task_ids.add(task_id)
            ids.append(delivery.headers["webhook-id"])
            await clock.advance(seconds=1)
    assert len(task_ids) == 1
    assert len(set(ids)) == 4


@pytest.mark.parametrize("is_redriven", [False, True])
async def test_a_retry_keeps_its_webhook_id_after_a_restart(
    tmp_path: Path, is_redriven: bool
) -> None:
    """Also the retry of a redrive."""
    clock = clock_of_today()
    async with receiving() as receiver:
        text = f"{pool(receiver.url)}[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
        async with serving(text, clock=clock) as edge, browsing(edge) as web:
            server = Served(edge, web, clock)
            task_id = await server.submit()
            if is_redriven:
                (await receiver.next()).answer(404)
                await server.reaches(task_id, "failed")
                (await web.post(f"/v1/tasks/{task_id}/redrive", json={})).raise_for_status()
            first = await receiver.next()
            first.answer(500)
            await server.reaches(task_id, "retrying")
        await clock.advance(seconds=1)
        async with serving(text, clock=clock):
            assert (await receiver.next()).headers["webhook-id"] == first.headers["webhook-id"]


async def test_an_interrupted_request_holds_its_sequence_for_the_timeout() -> None:
    """Its handler outlives the leader, and may take longer than the lease TTL."""
    async with receiving() as receiver, served(pool(receiver.url, "timeout_s = 60")) as server:
        task_id = await server.submit(sequence="s")
        await receiver.next()
        await server.submit()
        await receiver.next()
        stopping = asyncio.create_task(server.edge.server.leader().stop(10 * SECOND))
        await server.clock.advance(seconds=10)
        await stopping
        (await receiver.next()).answer()  # the other task, from the next leader
        await server.clock.advance(seconds=45)
        assert (await server.get(f"tasks/{task_id}"))["attempt"] == 1
        await server.clock.advance(seconds=15)
        assert (await receiver.next()).task["id"] == task_id
