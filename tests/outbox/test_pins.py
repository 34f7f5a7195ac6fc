"""A pinned outbox keeps its rows for its store, also while no server of that store runs."""

import sqlite3
from contextlib import closing

import pytest

from cronoq.errors import InvalidFieldError
from cronoq_server import cli, config
from cronoq_server.outbox.claims import Claim
from cronoq_server.outbox.errors import OutboxError
from cronoq_server.outbox.registry import Outboxes
from cronoq_server.outbox.schema import pin_sql, remove_sql
from tests.deploy.test_operations import shell
from tests.outbox.rig import eventually, relaying, task_keys
from tests.outbox.test_claims import ONE, TWO, released
from tests.stores.pgbouncer import pgbouncer


def sqlite(path):
    """The table of a store in a file."""
    return f"[store]\nkind = 'sqlite'\npath = '{path}'\n"


async def has_tried(client, shop):
    """Whether a server has taken the rows or was refused."""
    return (await client.outboxes())[0].error or not await shop.count()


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
        await eventually(lambda: has_tried(other, shop))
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


async def test_a_new_term_does_not_repeat_the_warning(shop, caplog):
    """A database that keeps failing starts many terms."""
    async with relaying("") as (edge, _):
        outboxes = Outboxes(edge.server.api.row_admission)
        outboxes.configure(config.parse(shop.outbox()).outboxes)
        for _ in range(2):
            await shop.submit()
            async with outboxes.leading(1, "a"):
                await shop.drained()
    assert [getattr(each, "action", "") for each in caplog.records].count("outbox_unpinned") == 1


async def test_another_store_cannot_change_the_rows(shop, cluster, tmp_path):
    """Its own store can, also through a pooler that keeps no claim."""
    await shop.admin.execute(pin_sql(["relay"]))
    await shop.submit_many(1, tenant="acme", priority="invalid")
    with pgbouncer(cluster, pool_mode="transaction", server_reset_query_always=1) as port:
        async with relaying(sqlite(tmp_path / "own.db") + shop.outbox(port)) as (_, owner):
            await shop.drained()
            async with relaying(sqlite(tmp_path / "other.db") + shop.outbox(port)) as (_, other):
                with pytest.raises(InvalidFieldError, match="pinned"):
                    await other.erase_outbox_rows("shop", tenant="acme")
                for change in other.drop_outbox, other.retry_outbox:
                    with pytest.raises(InvalidFieldError, match="pinned"):
                        await change("shop", None)
            assert await owner.drop_outbox("shop", None) == 1


@pytest.mark.parametrize("created", ["2026-01-02 03:04:05", "2026-01-02 03:04:05.600"])
async def test_the_pin_follows_its_store_to_postgres(shop, tmp_path, created):
    """Servers up to 0.5.1 noted whole seconds."""
    source = sqlite(tmp_path / "own.db")
    async with relaying(source):
        pass
    with closing(sqlite3.connect(tmp_path / "own.db")) as db, db:
        db.execute("UPDATE cronoq_schema_version SET applied_at = ?", (created,))
    await shop.admin.execute(pin_sql(["relay"]))
    await released(shop)
    keys = [await shop.submit()]
    async with relaying(source + shop.outbox()):
        await shop.drained()
    await released(shop)
    (tmp_path / "cronoq.toml").write_text(shop.store())
    await shell("cronoq-server copy-store --from sqlite:own.db --config cronoq.toml", tmp_path)
    keys.append(await shop.submit())
    async with relaying(shop.store() + shop.outbox()) as (_, client):
        await eventually(lambda: has_tried(client, shop))
        assert await task_keys(client) == keys
