"""What a pool's own list of problems says about outboxes."""

from cronoq_server.api.services.outboxes import ROWS_SHOWN
from tests.outbox.rig import eventually, relaying

POOLS = "".join(f"[[pools]]\nname = '{name}'\n" for name in ("default", "lab", "mail"))


async def test_a_pool_has_its_own_refused_rows(shop):
    """Also behind many newer ones. Rows without a pool belong to the default pool."""
    await shop.submit_many(1, pool="lab", of_lab=1)
    await shop.submit_many(ROWS_SHOWN + 1, of_default=1)
    async with relaying(POOLS + shop.outbox()) as (_, client):
        await shop.drained()
        for pool, count in ("lab", 1), ("default", ROWS_SHOWN + 1):
            (item,) = (await client.attention(pool=pool)).items
            assert (item.condition, item.count) == ("outbox_blocked", count)
            assert f"of_{pool}" in item.detail
        assert not (await client.attention(pool="mail")).items


async def test_an_outbox_that_is_down_concerns_the_pools_that_it_may_use(shop):
    """Its rows cannot be read, so any of these pools may lack tasks."""
    outbox = shop.outbox().replace(shop.url("relay"), shop.url("nobody"))
    async with relaying(POOLS + outbox + "pools = ['lab']") as (edge, client):
        await eventually(lambda: edge.server.api.outboxes.running["shop"].relay.error)
        assert [item.name for item in (await client.attention(pool="lab")).items] == ["shop"]
        assert not (await client.attention(pool="mail")).items


async def test_a_limited_token_learns_nothing_of_outboxes(shop):
    """The message of a refused row may name another pool."""
    token = "token-of-an-administrator-of-lab"
    auth = f"[[auth.tokens]]\ntoken = '{token}'\nrole = 'admin'\npools = ['lab']\n"
    for pool in "lab", "mail":
        await shop.submit_many(1, pool=pool, unknown=1)
    async with relaying(POOLS + auth + shop.outbox(), token) as (_, client):
        await shop.drained()
        for pool in "", "lab":
            assert not (await client.attention(pool=pool)).items
