"""Configuration reload: which changes apply at once, and which need a restart.

Credentials, certificates, outboxes, most limits, resources, webhooks and new pools apply at once.
For the rest the server keeps its startup values, and logs that. An invalid configuration changes
nothing.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from cronoq_server.config import Config, ConfigError, Problem, ResourceConfig, WebhookConfig
from cronoq_server.config.contradictions import OUTBOX_KEY_RETENTION_S
from cronoq_server.config.store_limits import within_store_limits

FIXED_LIMITS: Final = frozenset(
    {
        "max_message_bytes",
        "idle_connection_timeout_s",
        "keepalive_interval_s",
        "keepalive_timeout_s",
        "watch_buffer",
        "max_queued_reports",
        "max_batch_mutations",
    }
)
"""Limits that are fixed when listeners and drivers are created."""


class Plan(NamedTuple):
    """The outcome of a reload.

    Attributes:
        config: The new effective configuration.
        taken: Paths that change now.
        waiting: Paths that change at a restart.
    """

    config: Config
    taken: tuple[str, ...]
    waiting: tuple[str, ...]


def plan(now: Config, read: Config, *, keeps_resources: bool = False) -> Plan:
    """Decides what to take of a configuration.

    Args:
        now: The configuration in effect.
        read: The new one.
        keeps_resources: Whether a change of the resources has to wait for a restart.

    Raises:
        ConfigError: It would turn authentication off, as an empty or half-written file would.
    """
    if now.auth.is_on and not read.auth.is_on:
        message = (
            "removing all credentials would let everybody in, so the current ones stay valid; "
            "keep or add one, or restart the server to turn authentication off"
        )
        raise ConfigError("reload", [Problem("auth", message)])
    read = within_store_limits(read, now.store.kind)
    grown = _with_webhooks(_with_new_pools(now, read), read)
    waiting = tuple(
        path
        for path in _changes(grown, read, "")
        if not _is_live(path, now, read) or (keeps_resources and path == "resources")
    )
    server = dataclasses.replace(
        now.server,
        tls=now.server.tls if _asks_clients_otherwise(now, read) else read.server.tls,
    )
    resources = now.resources if "resources" in waiting else read.resources
    limits = {name: getattr(now.limits, name) for name in _kept_limits(now, read)}
    taken = dataclasses.replace(
        grown,
        server=server,
        auth=read.auth,
        limits=dataclasses.replace(read.limits, **limits),
        resources=resources,
        outboxes=now.outboxes if "outboxes" in waiting else read.outboxes,
        figures=read.figures,
        alerts=read.alerts,
    )
    return Plan(taken, tuple(_changes(now, taken, "")), waiting)


def _with_new_pools(now: Config, read: Config) -> Config:
    """Adds the pools that can be added, also to their shards."""
    known = {pool.name: pool for pool in now.pools}
    new = {pool.name for pool in read.pools} - known.keys()
    pools_of = {shard.name: shard.pools for shard in read.shards}
    shards = tuple(
        dataclasses.replace(one, pools=one.pools | (pools_of.get(one.name, frozenset()) & new))
        for one in now.shards
    )
    if shards or read.shards:  # a pool of a new shard waits with that shard
        new &= {pool for shard in shards for pool in shard.pools}
    if not new:
        return now
    # In the file's order, so that the two are equal unless something else has changed.
    pools = [known.pop(one.name, one) for one in read.pools if one.name in known.keys() | new]
    return dataclasses.replace(now, pools=(*pools, *known.values()), shards=shards)


def _with_webhooks(now: Config, read: Config) -> Config:
    """Gives the pools their new webhooks, or takes them away, also from a removed pool."""
    webhooks = {pool.name: pool.webhook for pool in read.pools}
    pools = tuple(
        dataclasses.replace(pool, webhook=webhooks.get(pool.name, WebhookConfig()))
        for pool in now.pools
    )
    return dataclasses.replace(now, pools=pools)


def _changes(now: Any, read: Any, path: str) -> Iterator[str]:
    """The paths on which two tables differ; lists of tables count as one value."""
    for entry in dataclasses.fields(now):
        old, new = getattr(now, entry.name), getattr(read, entry.name)
        here = f"{path}.{entry.name}" if path else entry.name
        if old == new:
            continue
        if "table" in entry.metadata:
            yield from _changes(old, new, here)
        else:
            yield here


def _kept_limits(now: Config, read: Config) -> frozenset[str]:
    """The limits that wait for a restart.

    A submit that may wait for room is bounded only by the commit timeout in effect, so a shorter
    request timeout would not hold for it. Keys must not outlast the store's retention in effect.
    """
    kept = FIXED_LIMITS
    if read.limits.request_timeout_s <= now.store.commit_timeout_s:
        kept |= {"request_timeout_s"}
    if read.limits.key_retention_s > now.store.retention_s:
        kept |= {"key_retention_s"}
    return kept


def _is_live(path: str, now: Config, read: Config) -> bool:
    section, _, key = path.partition(".")
    if section == "limits":
        return key not in _kept_limits(now, read)
    if path.startswith("server.tls."):
        return not _asks_clients_otherwise(now, read)
    if path == "resources":
        return _same_kinds(now.resources, read.resources)
    if path == "outboxes" and "key_retention_s" in _kept_limits(now, read):
        return now.limits.key_retention_s >= OUTBOX_KEY_RETENTION_S
    return section in ("alerts", "auth", "figures", "outboxes")


def _asks_clients_otherwise(now: Config, read: Config) -> bool:
    """Whether TLS or client certificates were switched on or off, which needs a restart."""
    before, after = now.server.tls, read.server.tls
    return (before.cert is None, before.client_ca is None) != (
        after.cert is None,
        after.client_ca is None,
    )


def _same_kinds(before: tuple[ResourceConfig, ...], after: tuple[ResourceConfig, ...]) -> bool:
    """Whether every resource kept its kind; current usage cannot be converted to another."""
    kinds = {one.name: (one.kind, one.per_value) for one in before}
    return all(kinds.get(one.name) in (None, (one.kind, one.per_value)) for one in after)
