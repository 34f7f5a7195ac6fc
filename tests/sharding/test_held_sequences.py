"""Any shard lists and releases the held sequences of all."""

from tests.api.test_http_sequences import hold
from tests.api.web import browsing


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
