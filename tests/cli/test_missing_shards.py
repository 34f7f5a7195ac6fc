"""What the command says about shards that an answer lacks."""

from __future__ import annotations

from tests.cli.test_cli import Terminal
from tests.sharding.conftest import sharded


async def test_a_missing_shard_is_not_given_a_wrong_cause(capsys) -> None:
    """An answer does not say whether the shard is down or too old, nor what standbys it has."""
    async with sharded() as cluster:
        me = Terminal(cluster.edges["web"], capsys)
        await cluster.stop("cpu")
        await cluster.agree("cpu")
        for command in "kinds", "kinds export", "errors":
            await me.type(*command.split())
            assert "unavailable or too old for this call: cpu" in me.errors
        await me.type("servers", "--check")
        assert me.code == 1
        assert [line for line in me.errors.splitlines() if "standby" in line] == [
            f"shard {name}: a leader has no ready standby with the same settings"
            for name in ("gpu", "web")
        ]
