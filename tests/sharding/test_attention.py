"""What needs attention over all shards, and the alerts of one."""

from __future__ import annotations

from dataclasses import replace

from cronoq_server._proto import attention_pb2
from cronoq_server.api import calls
from cronoq_server.api.attention.alerter import Alerter
from cronoq_server.config import AlertsConfig
from tests.api.test_alerts import payloads
from tests.sharding.conftest import Cluster


async def test_a_listing_spans_shards_and_alerts_keep_to_their_own(cluster: Cluster) -> None:
    """A shard that is down is a condition in both."""
    edge, server = cluster.edges["cpu"], cluster.servers["cpu"]
    for pool in ("default", "llm"):
        await edge.submit(pool=pool)
    await cluster.stop("web")
    await cluster.agree("web")
    found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
    assert [item.title for item in found.items] == [
        "Shard web is unavailable",
        "Pool default has no workers",
        "Pool llm has no workers",
    ]

    config = cluster.config("cpu")
    shards = tuple(replace(one, alert_pool=max(one.pools)) for one in config.shards)
    config = replace(config, shards=shards, alerts=AlertsConfig(after_s=0))
    survey, now = calls.survey(server.api.backend), server.leader().clock.now()
    figures = server.api.backend.figures.recorder
    assert figures is not None
    await Alerter(survey, lambda: config, lambda: {"gpu": True, "web": False}, now, figures).check()
    assert [one["text"].partition(".")[0] for one in await payloads(edge, "mail")] == [
        "[shard cpu] Critical: Pool default has no workers",
        "[shard cpu] Critical: Shard web is unavailable",
    ]
