"""Outbox rows get the defaults of their kinds, also in a declared pool."""

import pytest

from cronoq import Priority, TaskSpec, outbox_text
from cronoq_server._proto import kinds_pb2
from tests.outbox.rig import SUBMIT, eventually, relaying, task_keys


async def test_rows_get_defaults(shop):
    """An absent priority stays unset until then. The outbox may name the declared pool."""
    async with relaying(shop.outbox() + "pools = ['new']\n") as (edge, client):
        await edge.admin.DeclareCapacity(kinds_pb2.DeclareCapacityRequest(pools=[{"name": "new"}]))
        kind = {"name": "greet", "options": {"priority": "PRIORITY_HIGH", "timeout_s": 9}}
        await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(pool="new", kinds=[kind]))
        keys = await shop.submit_many(1, kind="greet", pool="new")
        keys += await shop.submit_many(1, kind="greet", pool="new", priority="normal")
        await shop.drained()
        specs = [(await client.detail(key)).spec for key in keys]
        assert [(one.priority, one.timeout) for one in specs] == [
            (Priority.HIGH, 9),
            (Priority.NORMAL, 9),
        ]


@pytest.mark.parametrize("kind", [{"kind": "post"}, {}])
async def test_no_row_passes_a_deferred_row_of_its_kinds_sequence(shop, kind):
    """Only a later row names the sequence; a row of another kind goes on."""
    async with relaying(shop.outbox()) as (edge, client):
        declared = {"name": kind.get("kind", "default"), "options": {"sequence": "s"}}
        await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=[declared]))
        keys = await shop.submit_many(1, **kind, deps=[{"key": "parent"}])
        keys += await shop.submit_many(2, **kind)
        keys += await shop.submit_many(1, kind="other", sequence="s")
        free = await shop.submit_many(1, kind="other")
        await eventually(lambda: task_keys(client))
        await shop.submit_many(1, kind="other", key="parent")
        await shop.drained()
        assert await task_keys(client) == [*free, "parent", *keys]


async def test_a_row_may_decline_the_defaults(shop):
    """It does not wait for a deferred row of its kind's sequence either."""
    async with relaying(shop.outbox()) as (edge, client):
        kind = {"name": "greet", "options": {"sequence": "s", "timeout_s": 9}}
        await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=[kind]))
        await shop.submit_many(1, kind="greet", deps=[{"key": "parent"}])
        texts = (
            outbox_text(TaskSpec("greet", skip_kind_defaults=True)),
            '{"kind": "greet", "kind_defaults": false}',
            '{"kind": "greet", "kind_defaults": null, "key": 7}',
        )
        keys = [await shop.app.fetchval(SUBMIT, text) for text in texts]

        async def are_admitted():
            return await task_keys(client) == keys

        await eventually(are_admitted)
        specs = [(await client.detail(key)).spec for key in keys]
        assert {(one.sequence, one.timeout) for one in specs} == {("", None)}


async def test_no_row_passes_a_refused_row_if_its_kind_holds(shop):
    """The rows name neither the sequence nor the hold."""
    async with relaying(shop.outbox()) as (edge, client):
        kind = {"name": "book", "options": {"sequence": "s", "hold_on_failure": True}}
        await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=[kind]))
        await shop.submit_many(1, kind="book", priority="?")
        await shop.submit_many(2, kind="book")
        await shop.drained()
        assert await task_keys(client) == []
    rows = await shop.admin.fetch("SELECT reason FROM cronoq_outbox.refused ORDER BY id")
    assert [reason for (reason,) in rows] == ["invalid_field", *["predecessor_refused"] * 2]
