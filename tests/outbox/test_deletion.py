"""A task is not deleted while its row could create it again."""

import pytest

from cronoq import BulkAction, TaskFilter
from cronoq.errors import NotTerminalError
from cronoq_server.outbox import deletion
from tests.outbox.rig import eventually, relaying, task_keys

KEEP_ROWS = """
CREATE FUNCTION cronoq_outbox.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END';
CREATE TRIGGER keep BEFORE DELETE ON cronoq_outbox.tasks EXECUTE FUNCTION cronoq_outbox.fail()
"""


@pytest.fixture(autouse=True)
def _untimed(monkeypatch):
    monkeypatch.setattr(deletion, "CHECK_WITHIN_S", 60)


async def delete_all(client, **options):
    """How many tasks matched, were deleted and were refused."""
    done = await client.bulk(BulkAction.DELETE, TaskFilter(kinds=["job"]), **options)
    return done.matched, done.changed, done.refused


@pytest.mark.parametrize("options", [{}, {"key": "own"}], ids=["generated key", "own key"])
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
    await shop.admin.execute("REVOKE SELECT ON cronoq_outbox.tasks FROM relay")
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
