"""Pages of schedules merge those of all shards."""

from __future__ import annotations

import pytest

from cronoq_server._proto import admin_pb2
from tests.api.test_listings import put
from tests.sharding.conftest import POOLS, Cluster


@pytest.mark.parametrize("limit", [1, 3])
async def test_pages_hold_every_schedule_once_in_order(cluster: Cluster, limit: int) -> None:
    """Whichever shard has the next name."""
    edge, names = cluster.edges["gpu"], [f"s{n}" for n in range(10)]
    for number, name in enumerate(names):
        await put(edge, name, POOLS[number // 2 % len(POOLS)])
    found, after = [], ""
    while after or not found:
        page = await edge.admin.ListRecurringPage(admin_pb2.PageRequest(limit=limit, after=after))
        assert 0 < len(page.schedules) <= limit
        found += (one.name for one in page.schedules)
        after = page.next_after
    assert found == names
