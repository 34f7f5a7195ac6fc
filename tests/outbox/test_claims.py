"""One cluster relays an outbox, and a second one is refused."""

from contextlib import AsyncExitStack, closing

import pytest

from cronoq_server import config
from cronoq_server._proto.attention_pb2 import GetAttentionRequest
from cronoq_server.assembly import store_settings
from cronoq_server.outbox import claims, connecting, database
from cronoq_server.outbox.claims import Claim
from cronoq_server.outbox.database import Database
from cronoq_server.outbox.errors import OutboxError
from tests.api.conftest import ANY_PORT
from tests.outbox.rig import eventually, relaying, task_keys
from tests.stores.pgbouncer import pgbouncer

LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock'"
ONE, TWO = 1 << 24, 255 << 24


async def released(shop):
    """Waits until nobody has a claim."""
    await eventually(lambda: shop.admin.fetchval(f"SELECT ({LOCKS}) = 0"))


async def test_a_second_cluster_takes_no_row_until_the_outbox_is_moved(shop, monkeypatch):
    """Stopping the first is not enough, since it may only restart."""
    monkeypatch.setattr(claims, "GIVE_UP_AFTER_S", 0)
    await released(shop)
    async with AsyncExitStack() as stack:
        first, owner = await stack.enter_async_context(relaying(shop.outbox()))
        keys = [await shop.submit()]
        await shop.drained()
        second, other = await stack.enter_async_context(relaying(shop.outbox()))
        relay = second.server.api.outboxes.running["shop"].relay
        await eventually(lambda: relay.error)
        assert "another cluster (role relay at 127.0.0.1)" in (await other.outboxes())[0].error
        keys += await shop.submit_many(20)
        await shop.drained()
        assert await task_keys(owner) == keys
        first.server.reload(config.parse(ANY_PORT))
        await released(shop)
        with pytest.raises(OutboxError):
            await relay.claim.hold(shop.admin)
        moved = await shop.submit()
        second.server.reload(config.parse(ANY_PORT + shop.outbox()))
        await shop.drained()
        assert await task_keys(other) == [moved]


async def test_the_log_says_when_a_relay_gives_up(shop, monkeypatch, caplog):
    """The outbox is already down by then, but only from then on does it need a reload."""
    monkeypatch.setattr(claims, "VALID_TICKS", 1000)
    monkeypatch.setattr("cronoq_server.outbox.relay.RECONNECT_S", 0.01)
    await released(shop)
    await Claim("shop", ONE).hold(await shop.connect("relay"))
    async with relaying(shop.outbox()) as (edge, _):
        relay = edge.server.api.outboxes.running["shop"].relay
        await eventually(lambda: relay.error)
        assert "stopped trying" not in relay.error
        monkeypatch.setattr(claims, "GIVE_UP_AFTER_S", 0)
        await eventually(lambda: "stopped trying" in relay.error)
        (item,) = (await edge.admin.GetAttention(GetAttentionRequest())).items
        assert (item.severity, item.detail.endswith(relay.error)) == ("critical", True)
    assert caplog.text.count("stopped trying") == 1


def test_two_files_at_one_path_of_one_host_name_are_two_stores(tmp_path):
    """Containers of staging and production often have both in common."""
    path = tmp_path / "cronoq.db"
    store = store_settings(config.parse(f"[store]\nkind = 'sqlite'\npath = '{path}'"))
    path.touch()
    first = claims.claimant_of(store, None)
    path.write_text("changed")
    assert claims.claimant_of(store, None) == first
    path.rename(tmp_path / "other.db")
    path.touch()
    assert claims.claimant_of(store, None) != first


async def test_only_the_same_store_and_other_shards_may_join(shop):
    """The same store is that of a successor, whose predecessor may be frozen."""
    await released(shop)
    first, second = await shop.connect("relay"), await shop.connect("relay")
    await Claim("shop", ONE | 7).hold(first)
    for claimant in (ONE | 7, TWO | 8):
        await Claim("shop", claimant).hold(second)
    for claimant in (ONE | 9, TWO | 9, 9):
        with pytest.raises(OutboxError):
            await Claim("shop", claimant).hold(second)


async def test_a_claim_behind_a_pooler_counts_until_it_lapses(shop, cluster, monkeypatch):
    """Both relays use one session, in which no locks pile up."""
    await released(shop)
    with pgbouncer(cluster, pool_mode="transaction", default_pool_size=1) as port:
        first, second = await shop.connect("relay", port), await shop.connect("relay", port)
        for _ in range(2):
            await Claim("shop", 1).hold(first)
        with pytest.raises(OutboxError):
            await Claim("shop", 2).hold(second)
        monkeypatch.setattr(claims, "VALID_TICKS", 0)
        await Claim("shop", 2).hold(second)
        assert await shop.admin.fetchval(LOCKS) == 1


async def test_a_claim_outlasts_the_renewal_of_its_connection(shop, monkeypatch):
    """A second cluster could otherwise slip in between the two connections."""
    monkeypatch.setattr(database, "RENEW_AFTER_S", 0)
    await released(shop)
    claim, seen = Claim("shop", 1), []

    async def hold(connection):
        seen.append(await shop.admin.fetchval(LOCKS))
        await claim.hold(connection)

    with closing(Database(shop.url("relay"), 60, hold)) as outbox:
        await outbox.ping()
        await outbox.ping()
    assert seen == [0, 1]
    await released(shop)


async def test_a_role_that_may_not_read_locks_relays_with_a_warning(shop, caplog):
    """The grants of an outbox do not include that."""
    await shop.admin.execute("BEGIN; REVOKE SELECT ON pg_locks FROM PUBLIC; SET ROLE relay")
    await Claim("shop", 1).hold(shop.admin)
    await shop.admin.execute("ROLLBACK")
    assert [record.action for record in caplog.records] == ["outbox_unguarded"]


async def test_a_logical_subscriber_is_refused_while_it_subscribes(shop):
    """Its rows are copies of those that the publisher's cluster relays."""
    await shop.admin.execute(
        "BEGIN; CREATE SUBSCRIPTION copy CONNECTION '' PUBLICATION every WITH (connect = false);"
        "INSERT INTO pg_subscription_rel"
        " SELECT oid, 'cronoq_outbox.tasks'::regclass, 'r' FROM pg_subscription; SET ROLE relay"
    )
    await connecting._check(shop.admin)
    await shop.admin.execute("RESET ROLE; ALTER SUBSCRIPTION copy ENABLE; SET ROLE relay")
    with pytest.raises(OutboxError, match="subscription"):
        await connecting._check(shop.admin)
    await shop.admin.execute("ROLLBACK")
