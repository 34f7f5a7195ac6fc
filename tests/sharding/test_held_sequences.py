"""Any shard lists and releases the held sequences of all."""

from tests.api.test_http_sequences import hold
from tests.api.web import browsing
from tests.cli.test_cli import Terminal


async def test_holds_of_other_shards(cluster):
    """Pages of one entry cross the shards; the default pool is another shard's."""
    heads = await hold(cluster.edges["cpu"], [("", "s"), ("", "t")])
    heads += await hold(cluster.edges["gpu"], [("", "s")], "llm")
    async with browsing(cluster.edges["web"]) as web:

        async def listed():
            found, after = [], ""
            while after is not None:
                page = await web.get("/v1/held-sequences", params={"limit": 1, "after": after})
                found += [one["task_id"] for one in page.json()["sequences"]]
                after = page.json().get("next_after")
            return found

        assert await listed() == heads
        for name in {"sequence": "s"}, {"sequence": "s", "pool": "llm"}:
            assert (await web.post("/v1/held-sequences/release", json=name)).json()["released"]
        assert await listed() == [heads[1]]


async def test_the_command_does_not_vouch_for_a_missing_shard(cluster, capsys):
    """That shard may have holds."""
    me = Terminal(cluster.edges["web"], capsys)
    assert await me.type("sequences") == "no sequence is held\n"
    await cluster.stop("gpu")
    assert await me.type("sequences") == ""
    assert "gpu" in me.errors
