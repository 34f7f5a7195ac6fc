"""Redrives, compensations and subtasks over HTTP."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from cronoq_server.api.http import responses
from cronoq_server.runtime.histories import HistoryLoader
from tests.api.orders import shop_of
from tests.api.web import refused


@pytest.fixture
async def shop(edge):
    """A worker with orders and trips."""
    async with shop_of(edge) as made:
        yield made


async def entries_of(web, task):
    """A task's journal by kind and name, checked against the published schema."""
    answer = await web.get(f"/v1/tasks/{task}/detail")
    msgspec.json.decode(answer.content, type=responses.TaskDetail)
    return {(one["kind"], one["name"]): one for one in answer.json()["entries"]}


async def test_a_dry_run_says_what_a_redrive_then_does(web, shop):
    """Only the real one runs steps again."""
    order = await shop.failed_order()
    entries = await entries_of(web, order)
    assert (entries["step", "charge"]["tries"], entries["sleep", "late"]["state"]) == (2, "lost")
    assert entries["receive", "approved"]["first"] == "decision"
    path, body = f"/v1/tasks/{order}/redrive", {"from_entry": "decision"}
    plan = (await web.post(path, json=body | {"dry_run": True})).json()
    assert (plan["repeated_steps"], plan["dropped_signals"]) == (["invoice"], ["approved"])
    assert (plan["unread_signals"], plan["forgotten_count"]) == (["spare"], 4)
    assert (await web.get(f"/v1/tasks/{order}")).json()["status"] == "failed"
    assert refused(await web.post(path, json={"from_entry": "none"}))[:2] == (400, "invalid_field")
    assert refused(await web.post(f"{path}?dry_run=true"))[0] == 400
    shop.broken.clear()
    assert (await web.post("/v1/task-by-key/redrive?key=order-1", json=body)).json() == plan
    await shop.client.signal(order, "approved", "yes")
    await shop.client.wait(order)
    assert shop.ran == {"charge": 2, "invoice": 2, "ship": 2}


async def test_a_subtask_that_ends_while_its_starter_is_read_does_not_refuse_the_redrive(
    web, shop, monkeypatch
):
    """The rows say that it runs, and the engine that it does not."""
    shop.broken = {"invoice"}
    order = await shop.failed_order()
    invoice = (await shop.client.list(starter=order).first())[0].id
    may_end, effect, add = asyncio.Event(), shop.effect, HistoryLoader.add

    async def held(name):
        await may_end.wait()
        return await effect(name)

    async def overtaken(loader, task, rewind):
        await add(loader, task, rewind)
        may_end.set()
        await shop.client.wait(invoice)

    shop.broken, shop.effect = set(), held
    assert (await web.post(f"/v1/tasks/{invoice}/redrive")).json()["redriven"]
    monkeypatch.setattr(HistoryLoader, "add", overtaken)
    assert (await web.post(f"/v1/tasks/{order}/redrive")).json().get("redriven")
    await shop.client.wait(order)
    assert (shop.ran["invoice"], shop.ran["ship"]) == (2, 1)


async def test_a_bulk_redrive_counts_what_it_leaves(web, shop):
    """A compensated task needs `from_start`, and its failed compensation is a subtask."""
    trip = await shop.failed_trip()
    entries = await entries_of(web, trip)
    assert entries["compensation", "refund"]["state"] == "failed"
    assert refused(await web.post(f"/v1/tasks/{trip}/redrive"))[:2] == (409, "not_redrivable")
    metrics = (await web.get("/metrics")).text
    for outcome, count in (("failed", 1), ("succeeded", 1), ("skipped", 0)):
        assert f'cronoq_compensations_total{{outcome="{outcome}"}} {count}' in metrics
    assert 'cronoq_signals_total{outcome="accepted"} 0' in metrics
    body = {"filter": {"statuses": ["failed"]}}
    done = (await web.post("/v1/redrives", json=body)).json()
    assert (done["changed"], done["refused"], done["skipped_subtasks"]) == (0, 1, 1)
    assert (await web.post("/v1/redrives", json=body | {"from_start": True})).json()["changed"] == 1
    wrong = await web.post("/v1/redrives", json={"filter": {"pools": ["no good"]}})
    assert refused(wrong)[2].startswith("filter.pools")


@pytest.mark.parametrize("in_bulk", [False, True])
async def test_only_a_forced_cancel_ends_a_compensating_task(web, shop, in_bulk):
    """Its compensations are listed by their starter."""
    trip = await shop.stuck_trip()
    path = f"/v1/tasks/{trip}"
    (listed,) = (await web.get(f"/v1/tasks?starter={trip}")).json()["tasks"]
    assert listed["tags"] == {"cronoq.compensation": "refund"}
    assert (await web.post(f"{path}/cancel")).json()["compensating"]
    assert (await web.get(path)).json()["compensating"]
    if in_bulk:
        body = {"action": "cancel", "filter": {"kinds": ["trip"]}, "force": True}
        await web.post("/v1/bulk", json=body)
    else:
        await web.post(f"{path}/cancel?force=true")
    assert "finished_unix_ns" in (await web.get(path)).json()
