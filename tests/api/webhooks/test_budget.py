"""Large requests and responses wait for room in memory."""

from __future__ import annotations

import asyncio
import gzip
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cronoq_server.api.webhooks import service
from cronoq_server.api.webhooks.budget import BUDGET_BYTES, SMALL_BYTES, Budget, Reservation
from cronoq_server.api.webhooks.requests import OUTPUTS_AT_ONCE
from cronoq_server.api.webhooks.worker import Term
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.manual_clock import settle
from cronoq_server.runtime.refusals import STORE_LATE, Refused
from cronoq_server.stores.memory import MemoryStore
from tests.api.webhooks.receiver import answer_all, receiving
from tests.api.webhooks.servers import eventually, pool, served

LARGE = "x" * (SMALL_BYTES + 1)


class Full:
    """A budget in which the default pool has no room until `room` is released."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        self.budget = Budget()
        self.room = Reservation(self.budget, "default")
        assert self.room.resize(BUDGET_BYTES)
        monkeypatch.setattr(service, "Term", lambda *args: Term(*args, **{name: self.budget}))

    async def holds_up(self, count: int) -> None:
        """Returns once so many deliveries wait."""
        await eventually(settle, lambda _: len(self.budget._waiting.get("default", ())) == count)


async def test_a_pool_gets_half_of_what_the_others_leave_in_order() -> None:
    """A smaller body does not pass a larger one, until that one's wait is cancelled."""
    budget, part = Budget(), BUDGET_BYTES // 16
    taken = [sum(Reservation(budget, name).resize(part) for _ in range(16)) for name in "abcde"]
    assert taken == [8, 4, 2, 1, 1]
    budget = Budget()
    waits = [asyncio.create_task(Reservation(budget, "a").acquire(n * part)) for n in (4, 5, 1)]
    await settle()
    assert [wait.done() for wait in waits] == [True, False, False]
    await cancel_and_wait(waits[1])
    await waits[2]


async def test_only_large_requests_of_the_full_pool_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Payloads, escapes and parents all count. A request that was written holds no room."""
    monkeypatch.setattr("cronoq_server.api.webhooks.budget.BUDGET_BYTES", 0)
    full, escaped = Full(monkeypatch, "request_budget"), "\x01" * (SMALL_BYTES // 2)
    async with (
        receiving() as receiver,
        served(pool(receiver.url, "timeout_s = 2") + pool(receiver.url, name="other")) as server,
    ):
        parent = await server.submit()
        (await receiver.next()).answer(body=LARGE.encode())
        tasks = [{"payload": LARGE}, {"payload_text": escaped}, {"deps": [{"id": parent}]}]
        ids = [await server.submit(**task) for task in tasks]
        await full.holds_up(3)
        other = await server.submit(pool="other", payload=LARGE)
        small = await server.submit()
        child = await server.submit(deps=[{"id": small}])
        for _ in range(3):
            (await receiver.next()).answer(body=b"1")
        await server.reaches(other, "succeeded")
        await server.reaches(child, "succeeded")
        await server.clock.advance(seconds=5)
        full.room.release()
        sent = {one.task["id"]: one.task for one in await receiver.take(3)}
        assert sent[ids[0]]["payload"] == sent[ids[2]]["parents"][0]["output_text"] == LARGE
        assert sent[ids[1]]["payload_text"] == escaped
        answer_all(receiver.deliveries)
        for task_id in ids:
            await server.reaches(task_id, "succeeded", 1)
    assert not full.budget._used.total()


async def test_a_waiting_request_can_end_unsent(monkeypatch: pytest.MonkeyPatch) -> None:
    """By a cancel, its expiry or an outage."""
    full = Full(monkeypatch, "request_budget")
    async with receiving() as receiver, served(pool(receiver.url)) as server:
        cancelled, kept = [await server.submit(payload=LARGE) for _ in range(2)]
        expiring = await server.submit(payload=LARGE, expires_in_s=1)
        await full.holds_up(3)
        await server.web.post(f"/v1/tasks/{cancelled}/cancel")
        await full.holds_up(2)
        await server.clock.advance(seconds=2)
        await server.reaches(expiring, "missed", 0)
        for _ in range(5):
            await server.submit()
            (await receiver.next()).answer(503)
        await server.reaches(kept, "ready", 0)
        assert len(receiver.deliveries) == 5


async def test_large_responses_wait_beyond_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """However they state their size. Those that are cancelled meanwhile cause no outage."""
    full = Full(monkeypatch, "response_budget")

    async def chunks() -> AsyncIterator[bytes]:
        yield LARGE.encode()

    async with receiving() as receiver, served(pool(receiver.url, "timeout_s = 2")) as server:
        for _ in range(9):
            await server.submit()
        small, chunked, zipped, plain, *cancelled = await receiver.take(9)
        chunked.stream(chunks())
        zipped.answer(body=gzip.compress(LARGE.encode()), content_encoding="gzip")
        for one in (plain, *cancelled):
            one.answer(body=LARGE.encode())
        await full.holds_up(8)
        small.answer(body=gzip.compress(b"1"), content_encoding="gzip")
        await server.reaches(small.task["id"], "succeeded")
        for one in cancelled:
            await server.web.post(f"/v1/tasks/{one.task['id']}/cancel")
        await full.holds_up(3)
        await server.clock.advance(seconds=5)
        assert 'cronoq_webhook_up{pool="default"} 1' in (await server.web.get("/metrics")).text
        full.room.release()
        for one in (chunked, zipped, plain):
            await server.reaches(one.task["id"], "succeeded", 1)
    assert not full.budget._used.total()


@pytest.mark.parametrize("read", ["whole", "refused", "lost"])
async def test_an_evicted_payload_is_read_once_it_has_room(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, read: str
) -> None:
    """A refused read uses no attempt, and a lost payload fails its task."""
    full, has_read, load = Full(monkeypatch, "request_budget"), asyncio.Event(), Loader.payloads

    async def payloads(loader: Loader, lengths: dict[int, int]) -> dict[int, bytes]:
        monkeypatch.setattr(Loader, "payloads", load)
        has_read.set()
        if read == "refused":
            raise Refused(STORE_LATE)
        return {} if read == "lost" else await load(loader, lengths)

    monkeypatch.setattr(Loader, "payloads", payloads)
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'tasks.db'}'\n"
    async with receiving(None) as receiver, served(store + pool(receiver.url)) as server:
        task_id = await server.submit(payload=LARGE, delay_s=4000)
        server.clock.set_wall(4000 * 10**9)
        await full.holds_up(1)
        assert not has_read.is_set()
        full.room.release()
        await has_read.wait()
        await server.clock.advance(seconds=1)
        if read == "lost":
            await server.reaches(task_id, "failed")
        else:
            delivery = await receiver.next()
            delivery.answer()
            assert delivery.task["payload"] == LARGE
            await server.reaches(task_id, "succeeded", 1)


async def test_a_waiting_request_follows_a_reload(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new address does not get the old kind of body."""
    full = Full(monkeypatch, "request_budget")
    async with receiving() as receiver, served(pool(receiver.url)) as server:
        await server.submit(payload_text=LARGE)
        await full.holds_up(1)
        server.reload(pool(f"{receiver.origin}/new", "body = 'payload'"))
        await settle()
        full.room.release()
        delivery = await receiver.next()
        delivery.answer()
        assert (delivery.target, len(delivery.body)) == ("/new", len(LARGE))


async def test_of_a_parent_only_the_output_is_read_under_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise small requests leave a few at a time, and their reports share few commits."""
    running, peaks = Counter[str](), Counter[str]()

    def slowed(name: str) -> None:
        read = getattr(MemoryStore, name)

        async def slow(store: MemoryStore, wanted: object) -> object:
            running[name] += 1
            peaks[name] = max(peaks[name], running[name])
            peaks[f"last {name}"] = running[name]
            for _ in range(20):
                await asyncio.sleep(0)
            running[name] -= 1
            return await read(store, wanted)

        monkeypatch.setattr(MemoryStore, name, slow)

    count = 2 * OUTPUTS_AT_ONCE
    async with receiving() as receiver, served(pool(receiver.url, "concurrency = 32")) as server:
        parent = await server.submit()
        for _ in range(count):
            await server.submit(deps=[{"id": parent}])
        slowed("find_finished")
        slowed("load_outputs")
        (await receiver.next()).answer(body=b"1")
        answer_all(await receiver.take(count))
    assert (peaks["last find_finished"], peaks["load_outputs"]) == (count, OUTPUTS_AT_ONCE)
