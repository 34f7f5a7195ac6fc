"""`cronoq erase` across shards."""

from cronoq import Client, Dep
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
