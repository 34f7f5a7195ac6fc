"""A task is not deleted while its row could create it again."""

import asyncio

import pytest

from cronoq import BulkAction, Client, TaskFilter
from cronoq.cli.erase import Customer, Erasure
from cronoq.errors import NotTerminalError
from cronoq_server.outbox import deletion, registry, relay
from tests.outbox.rig import POOLS, eventually, relaying, task_keys
from tests.sharding.conftest import sharded

KEEP_ROWS = """
CREATE FUNCTION cronoq_outbox.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END';
CREATE TRIGGER keep BEFORE DELETE ON cronoq_outbox.tasks EXECUTE FUNCTION cronoq_outbox.fail()
"""
DENY_READS = "REVOKE SELECT ON cronoq_outbox.tasks FROM relay"


@pytest.fixture(autouse=True)
def _untimed(monkeypatch):
    monkeypatch.setattr(deletion, "CHECK_WITHIN_S", 60)
    monkeypatch.setattr(registry, "LOOKUP_TIMEOUT_S", 60)


async def delete_all(client, **options):
    """How many tasks matched, were deleted and were refused."""
    done = await client.bulk(BulkAction.DELETE, TaskFilter(kinds=["job"]), **options)
    return done.matched, done.changed, done.refused


@pytest.mark.parametrize(
    "options",
    [{}, {"key": "own"}, {"key": "own", "tags": {"cronoq.schedule": "daily"}}],
    ids=["generated key", "own key", "schedule tag"],
)
async def test_a_task_stays_as_long_as_its_row(shop, options):
    """Also under a new leader that cannot read the outbox. Other tasks can be deleted."""
    config = shop.store() + shop.outbox()
    async with relaying(config) as (_, client):
        await shop.submit(key="relayed")
        await shop.drained()
        await shop.admin.execute(KEEP_ROWS)
        key = await shop.submit(**options)

        async def is_admitted():
            return key in await task_keys(client)

        await eventually(is_admitted)
        await client.cancel("relayed")
        await client.cancel(key)
        with pytest.raises(NotTerminalError):
            await client.delete(key)
        assert await delete_all(client, dry_run=True) == (2, 0, 1)
        assert await delete_all(client) == (2, 1, 1)
    await shop.admin.execute(DENY_READS)
    async with relaying(config) as (_, client):
        await client.cancel(await client.submit("job", key="direct"))
        assert await delete_all(client) == (2, 1, 1)
        await shop.admin.execute(
            "DROP TRIGGER keep ON cronoq_outbox.tasks; GRANT SELECT ON cronoq_outbox.tasks TO relay"
        )
        await shop.drained()
        assert await client.delete(key)
        assert await task_keys(client) == []


async def test_a_later_row_with_the_same_key_keeps_no_task(shop):
    """It is another submit, which may come after the deletion."""
    async with relaying(shop.outbox()) as (_, client):
        await shop.submit(key="own")
        await shop.drained()
        await client.cancel("own")
        task = await client.get("own")
        await shop.admin.execute(KEEP_ROWS)
        await shop.submit(key="own")
        assert await client.delete(task.id)


async def test_an_outage_keeps_no_task_whose_row_was_gone_before(shop, monkeypatch):
    """Nor one that was submitted directly, with a key that a row once had."""
    monkeypatch.setattr(relay, "COUNT_EVERY_S", 0)
    async with relaying(shop.outbox()) as (_, client):
        key = await shop.submit()
        await shop.drained()
        await shop.submit()  # it is relayed in a later round
        await shop.drained()
        await client.cancel(key)
        await shop.admin.execute(DENY_READS)
        assert await client.delete(key)
        await client.cancel(await client.submit("job", key=key))
        assert await delete_all(client) == (1, 1, 0)


@pytest.mark.parametrize("limit", ["pools = ['small']", "tenant = 'other'"])
async def test_an_outbox_keeps_no_task_that_it_may_not_submit(shop, limit):
    """This one has never answered."""
    other = shop.outbox().replace("'shop'", "'other'").replace("/postgres?", "/missing?")
    async with relaying(f"{POOLS}{shop.outbox()}{other}{limit}\n") as (_, client):
        keys = await shop.submit_many(3)
        await shop.drained()
        await asyncio.gather(*map(client.cancel, keys))
        assert all(await asyncio.gather(*map(client.delete, keys)))


async def test_another_shard_keeps_the_task_until_its_row_can_go(shop):
    """The shard that is called relays none of these rows."""
    await shop.admin.execute(KEEP_ROWS)
    keys = await shop.submit_many(2, kind="job", pool="llm", tenant="annabel")
    async with sharded(shop.outbox()) as shards, Client(shards.endpoint("web")) as client:
        await eventually(lambda: task_keys(client))
        for key in keys:
            await client.cancel(key)
            with pytest.raises(NotTerminalError):
                await client.delete(key)
        assert await delete_all(client) == (2, 0, 2)
        await shop.admin.execute("DROP TRIGGER keep ON cronoq_outbox.tasks")
        report = await Erasure(client, Customer("annabel", {})).erase(rewrite=False)
        assert (report.counts["tasks"], report.left) == (2, [])


async def test_concurrent_checks_share_a_query(shop, monkeypatch):
    """With one each, deletions would time out behind each other at a distant database."""
    async with relaying(shop.outbox()) as (edge, _):
        outbox = await eventually(lambda: edge.server.api.outboxes.running.get("shop"))
        queries, query = [], outbox.database.write_times
        monkeypatch.setattr(
            outbox.database,
            "write_times",
            lambda keys, **options: queries.append(set(keys)) or query(keys, **options),
        )
        await asyncio.gather(*(outbox.write_times({key}) for key in "abc"))
        assert queries == [{"a"}, {"b", "c"}]
