"""A pinned outbox keeps its rows for its store, also while no server of that store runs."""

import pytest

from cronoq_server import cli
from cronoq_server.outbox.claims import Claim
from cronoq_server.outbox.database import OutboxError
from cronoq_server.outbox.schema import pin_sql, remove_sql
from tests.outbox.rig import eventually, relaying, task_keys
from tests.outbox.test_claims import ONE, TWO, released


def sqlite(path):
    """The table of a store in a file."""
    return f"[store]\nkind = 'sqlite'\npath = '{path}'\n"


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_rows_wait_for_a_cluster_that_is_down(shop, tmp_path, capsys, kind):
    """The other cluster says why it takes none, and does not delay the first one's return."""
    assert cli.main(["outbox-sql", "--pin", "--relay", "relay"]) == 0
    await shop.admin.execute(capsys.readouterr().out)
    own = shop.store() if kind == "postgres" else sqlite(tmp_path / "own.db")
    keys = [await shop.submit()]
    async with relaying(own + shop.outbox()):
        await shop.drained()
    await released(shop)
    keys.append(await shop.submit())
    async with relaying(sqlite(tmp_path / "other.db") + shop.outbox()) as (_, other):

        async def has_tried():
            return (await other.outboxes())[0].error or not await shop.count()

        await eventually(has_tried)
        assert await task_keys(other) == []
        assert "pinned" in (await other.outboxes())[0].error
        async with relaying(own + shop.outbox()) as (_, owner):
            await shop.drained()
            assert await task_keys(owner) == keys


async def test_each_shard_has_a_pin_until_it_is_deleted(shop):
    """A store keeps its pin at another address, and one in memory gets none."""
    await shop.admin.execute(pin_sql(["relay"]))
    db = await shop.connect("relay")

    async def start(claimant, store):
        await db.execute("SELECT pg_advisory_unlock_all()")
        await released(shop)
        await Claim("shop", claimant, store).hold(db)

    with pytest.raises(OutboxError, match="SQLite or PostgreSQL"):
        await start(7, "")
    for claimant, store in (ONE | 7, "a"), (TWO | 7, "b"), (ONE | 8, "a"):
        await start(claimant, store)
    for claimant in ONE | 7, 7:
        with pytest.raises(OutboxError, match="pinned"):
            await start(claimant, "c")
    await shop.admin.execute("DELETE FROM cronoq_outbox.pins")
    await start(7, "c")
    await shop.admin.execute(remove_sql())


async def test_the_pin_goes_to_the_cluster_that_is_relaying(shop, caplog):
    """Until there is one, that cluster warns once."""
    await released(shop)
    first = Claim("shop", 1, "a")
    for _ in range(2):
        await first.hold(await shop.connect("relay"))
    assert [record.action for record in caplog.records] == ["outbox_unpinned"]
    await shop.admin.execute(pin_sql(["relay"]))
    with pytest.raises(OutboxError):
        await Claim("shop", 2, "b").hold(await shop.connect("relay"))
    await first.hold(await shop.connect("relay"))
    assert await shop.admin.fetchval("SELECT store FROM cronoq_outbox.pins") == "a"
