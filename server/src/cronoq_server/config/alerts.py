"""Validates `[alerts]`, and finds the pool that receives a server's alerts."""

from __future__ import annotations

from collections.abc import Iterator

from cronoq_server.config.sections import Config
from cronoq_server.config.sharding import own_shard
from cronoq_server.config.values import Problem

_TWO_CHECKS_S = 20
"""A condition is first seen up to one check late, and fires up to one check after it is due."""


def alert_pool(config: Config) -> str | None:
    """The alert pool of this server's shard; None = there are no alerts."""
    shard = own_shard(config)
    return config.alerts.pool if shard is None else shard.alert_pool


def alert_problems(config: Config) -> Iterator[Problem]:
    """Alert pools that could not receive alerts, or would hide the problems of ordinary tasks."""
    known = [pool.name for pool in config.pools]
    places = [("alerts.pool", config.alerts.pool, frozenset(known))]
    if config.shards:
        places = [
            (f"shards[{index}].alert_pool", shard.alert_pool, shard.pools)
            for index, shard in enumerate(config.shards)
        ]
        if config.alerts.pool is not None:
            text = "a shard submits only to its own pools: give each of [[shards]] an alert_pool"
            yield Problem("alerts.pool", text)
    if all(pool is None for _, pool, _ in places):
        return
    if config.alerts.window_s < (least := config.alerts.after_s + _TWO_CHECKS_S):
        text = f"must be at least after_s + {_TWO_CHECKS_S} ({least:g}), or failures may not fire"
        yield Problem("alerts.window_s", text)
    for path, pool, allowed in places:
        if pool is None:
            yield Problem(path, "must be given, since another shard has one")
        elif pool not in allowed:
            where = " in this shard" if config.shards else " in this file"
            yield Problem(path, f"there is no pool {pool!r}{where}")
        elif pool == "default" or len(known) == 1:
            text = "must not be the default pool, since nothing in the alert pool causes an alert"
            yield Problem(path, text)
