"""Watches resume from the bare cursors that a server of 0.5 gives for its own pools."""

from __future__ import annotations

import grpc
import pytest

from cronoq_server._proto import tasks_pb2
from tests.sharding.conftest import Cluster
from tests.sharding.test_forwarding import finish_one


async def test_another_shard_resumes_a_bare_cursor(cluster: Cluster) -> None:
    """Unless the watch spans several shards, since the cursor does not say whose it is."""
    owner, other = cluster.edges["gpu"], cluster.edges["cpu"]
    request = tasks_pb2.WatchRequest(pools=["llm"], bookmarks=True)
    watch = owner.tasks.WatchBatches(request, metadata=(("cronoq-forwarded", "1"),))
    request.after_cursor = (await watch.read()).cursor
    watch.cancel()
    meanwhile = await owner.submit(pool="llm")
    await finish_one(cluster, "llm", b"")

    again = other.tasks.WatchBatches(request, timeout=30)
    while meanwhile not in {event.id for event in (await again.read()).events}:
        pass
    again.cancel()

    request.ClearField("pools")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await other.tasks.WatchBatches(request).read()
    assert caught.value.code() is grpc.StatusCode.DATA_LOSS
