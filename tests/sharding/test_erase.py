"""`cronoq erase` across shards."""

import pytest

from cronoq import Client, Dep
from cronoq.cli.erase import Customer, Erasure
from tests.cli.test_cli import Terminal


async def test_a_key_that_several_shards_have_is_replaced_in_each(shards, tmp_path, capsys):
    """Each dependency gets the id in its own shard. Another customer's equal key stays."""
    cluster = await shards(f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/{{shard}}.db'\n")
    async with Client(cluster.endpoint("cpu")) as client:
        expected = {}
        for pool, tenant in (("mail", "annabel"), ("llm", "annabel"), ("site", "bertram")):
            parent = await client.submit("job", pool=pool, tenant=tenant, key="card-7")
            child = await client.submit("job", pool=pool, tenant="staff", deps=["card-7"])
            await client.cancel(parent.id)
            expected[child.id] = [Dep(parent.id if tenant == "annabel" else "card-7")]
        me = Terminal(cluster.edges["cpu"], capsys)
        assert (await me.ask("erase", "--tenant", "annabel", "--yes"))["left"] == []
        assert {i: (await client.detail(i)).spec.deps for i in expected} == expected


async def test_a_shard_that_misses_the_replacement_of_keys_is_reported(shards, tmp_path):
    """It answers all other calls, so the tasks are deleted and no later run knows their keys."""
    cluster = await shards(f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/{{shard}}.db'\n")

    class Unlucky(Client):
        async def scrub(self, **options):
            if "erased_keys" not in options:
                return await super().scrub(**options)
            await cluster.stop("gpu")
            await cluster.agree("gpu")
            left = await super().scrub(**options)
            await cluster.start("gpu")
            await cluster.agree()
            return left

    async with Unlucky(cluster.endpoint("cpu")) as client:
        await client.submit("job", pool="llm", tenant="annabel", key="card-7")
        report = await Erasure(client, Customer("annabel", {})).erase(rewrite=False)
        assert any("shard gpu" in line for line in report.left)


@pytest.mark.parametrize("has_certificate", [False, True])
async def test_a_missed_shard_is_reported_with_its_likely_cause(shards, has_certificate):
    """A shard forwards a token, but cannot forward a client certificate."""
    cluster = await shards("")
    await cluster.stop("gpu")
    await cluster.agree("gpu")
    async with Client(cluster.endpoint("cpu")) as client:
        erasure = Erasure(client, Customer("annabel", {}), has_only_certificate=has_certificate)
        (left,) = (await erasure.erase(rewrite=False)).left
        assert left.startswith("shard gpu")
        assert ("use a token" in left) == has_certificate
