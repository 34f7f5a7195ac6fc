"""Translates the configuration into the settings of engine, driver, replica and store.

This is the only place where TOML keys and seconds become internal names and nanoseconds.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from cronoq_server import process_memory
from cronoq_server.api.messages.capacity import nanoseconds as nanoseconds
from cronoq_server.api.messages.capacity import pool_settings as pool_settings
from cronoq_server.api.messages.capacity import resource_settings
from cronoq_server.api.messages.read import RECEIVE_MARGIN
from cronoq_server.api.services.servers import Servers
from cronoq_server.api.wiring import Api, build_api
from cronoq_server.config import Address, Config, own_shard
from cronoq_server.engine import (
    EngineSettings,
)
from cronoq_server.ha import ReplicaSettings, TermSettings
from cronoq_server.runtime import Driver, DriverSettings, PruneSettings, Webhook
from cronoq_server.sharding import Router, Shard, Topology
from cronoq_server.sharding.peers import (
    EPOCH_KEY,
    REPLICA_KEY,
    SHARD_KEY,
    Connect,
    Peers,
    PeerSettings,
    open_channel,
)
from cronoq_server.stores import StoreSettings
from cronoq_server.stores.base import Leadership, PayloadStore, Store
from cronoq_server.stores.forks import lineage_of
from cronoq_server.stores.memory_disk import PAYLOADS_MAX
from cronoq_server.stores.pg_session import PostgresSettings
from cronoq_server.stores.sqlite.file import CACHE_BYTES as SQLITE_CACHE_BYTES
from cronoq_server.stores.sqlite_file import SqliteSettings

if TYPE_CHECKING:
    from cronoq_server.api.tracing import Tracing


def webhooks(config: Config) -> list[Webhook]:
    """The webhooks that receive the pools' desired slots."""
    return [
        Webhook(pool.name, pool.scaler.webhook, os.environ.get(pool.scaler.token_env or "", ""))
        for pool in config.pools
        if pool.scaler.webhook is not None
    ]


def store_settings(config: Config, *, is_embedded: bool = False) -> StoreSettings:
    """Which store is opened, and how."""
    store = config.store
    sqlite = None
    if store.kind == "sqlite":
        assert store.path is not None
        sqlite = SqliteSettings(
            path=store.path,
            full_sync=store.full_sync,
            busy_timeout=nanoseconds(store.busy_timeout_s),
            lease_ttl=nanoseconds(store.lease_ttl_s),
            lease_renew=nanoseconds(store.lease_renew_s),
            lock_poll=nanoseconds(store.lock_poll_s),
            shard=shard_number(config),
            cache_bytes=min(SQLITE_CACHE_BYTES, process_memory.available_bytes() // 32),
        )
    return StoreSettings(
        kind=store.kind,
        finished_max=config.limits.finished_max,
        cache_bytes=config.outputs.cache_bytes,
        payloads_max=min(PAYLOADS_MAX, memory_limit(config) // 4),
        sqlite=sqlite,
        postgres=postgres_settings(config, is_embedded=is_embedded)
        if store.kind == "postgres"
        else None,
    )


def shard_number(config: Config) -> int | None:
    """The number of the shard that this server belongs to; None without shards."""
    shard = own_shard(config)
    return None if shard is None else shard.number


def topology(config: Config) -> Topology:
    """The shard topology, from the full configuration and not the localized one."""
    shard = own_shard(config)
    if shard is None:
        pools = [pool.name for pool in config.pools]
        return Topology.single(pools, [resource.name for resource in config.resources])
    return Topology(shards_of(config), shard.name)


def shards_of(config: Config) -> list[Shard]:
    """All shards, with the pools and resources that each owns."""
    return [
        Shard(
            one.name,
            one.number,
            one.pools,
            frozenset(r.name for r in config.resources if r.shard == one.name),
            one.endpoint,
            one.http_endpoint or "",
            frozenset(r.name for r in config.resources if r.shard == one.name and r.per_value),
        )
        for one in config.shards
    ]


def peer_settings(config: Config) -> PeerSettings:
    """How servers of other shards are reached."""
    tls = config.server.peer_tls
    return PeerSettings(
        timeout_s=config.sharding.peer_timeout_s,
        ping_timeout_s=config.limits.keepalive_timeout_s,
        message_bytes_max=config.limits.max_message_bytes + RECEIVE_MARGIN,
        ca=tls.ca,
        cert=tls.cert,
        key=tls.key,
    )


def leader_metadata(config: Config, epoch: int, address: Address) -> list[tuple[str, str]]:
    """The metadata of a shard leader's health check responses; empty without shards.

    Args:
        config: The configuration.
        epoch: Of its leadership.
        address: Where it serves gRPC; a wildcard address is replaced by this host's name.
    """
    if not config.shards:
        return []
    if address.host in ("", "0.0.0.0", "::"):
        address = Address(socket.gethostname(), address.port)
    return [
        (SHARD_KEY, topology(config).own.name),
        (EPOCH_KEY, str(epoch)),
        (REPLICA_KEY, str(address)),
    ]


def api_of(
    config: Config,
    leader: Callable[[], Driver],
    connect: Connect = open_channel,
    servers: Servers | None = None,
    tracing: Tracing | None = None,
) -> tuple[Api, Peers | None]:
    """The API of one server, and the other shards' servers to probe; None without shards.

    Args:
        config: The server's settings.
        leader: The current driver; raises `Refused` when this process does not lead.
        connect: Makes a channel to another shard's servers.
        servers: The replicas of this server.
        tracing: Records spans; None = tracing is off.
    """
    owners, pools = topology(config), [pool.name for pool in config.pools]
    if not owners.is_sharded:
        alert_pool = config.alerts.pool
        api = build_api(config.limits, pools, leader, None, servers, tracing, alert_pool=alert_pool)
        return api, None
    others = [shard for shard in owners.shards if shard is not owners.own]
    peers = Peers(others, peer_settings(config), connect)
    router = Router(owners, peers.answers, insecure_peer_http=config.server.insecure_peer_http)
    return build_api(config.limits, pools, leader, (router, peers), servers, tracing), peers


def postgres_settings(config: Config, *, is_embedded: bool = False) -> PostgresSettings:
    """How a PostgreSQL store is reached."""
    store = config.store
    database = store.database()
    assert database is not None
    return PostgresSettings(
        url=database,
        lock_url=store.lock_url or "",
        schema=store.schema or "public",
        shard=shard_number(config),
        lock_poll=nanoseconds(store.lock_poll_s),
        keepalive=nanoseconds(store.keepalive_s),
        session_timeout=nanoseconds(store.session_timeout_s),
        commit_timeout=nanoseconds(store.commit_timeout_s),
        connections_max=store.max_connections,
        trust_row_policies=store.trust_row_policies,
        is_embedded=is_embedded,
    )


def replica_settings(config: Config) -> ReplicaSettings:
    """The replica's settings."""
    store = config.store
    return ReplicaSettings(
        driver=driver_settings(config),
        term=term_settings(config),
        prune=PruneSettings(
            keep=nanoseconds(store.keep_finished_s),
            interval=nanoseconds(store.prune_interval_s),
            batch=store.prune_batch,
        ),
        grace=nanoseconds(config.server.shutdown_grace_s),
    )


def log_sweep_interval_s(config: Config) -> float:
    """The pause between two searches for logs that have expired: an hour by default."""
    kept_s = min(config.store.keep_finished_s, config.feeds.keep_s)
    return max(config.store.prune_interval_s, min(3600.0, kept_s / 10))


def term_settings(config: Config) -> TermSettings:
    """Leader election timing for the configured store."""
    store = config.store
    poll = nanoseconds(store.lock_poll_s)
    if store.kind == "sqlite":
        # Nobody takes the lease before it has been silent for its whole time.
        trust = nanoseconds(store.lease_ttl_s - store.lease_renew_s)
        # A check renews what is older than `lease_renew_s`; twice as often, so that none is missed.
        return TermSettings(poll, nanoseconds(store.lease_renew_s / 2), trust)
    if store.kind == "postgres":
        # The database frees the lock of a silent session after this, and a check may rest on
        # one that is a keepalive old.
        trust = nanoseconds(store.session_timeout_s - 2 * store.keepalive_s)
        return TermSettings(poll, nanoseconds(store.keepalive_s), trust)
    return TermSettings(poll, keepalive=None)


def memory_limit(config: Config) -> int:
    """`limits.max_memory_bytes`, or its default for this process."""
    given = config.limits.max_memory_bytes
    return given or process_memory.default_limit(process_memory.available_bytes())


def engine_settings(config: Config, leadership: Leadership, store: Store) -> EngineSettings:
    """The engine's settings for one leadership."""
    limits = config.limits
    memory = memory_limit(config)
    return EngineSettings(
        pools=tuple(pool_settings(pool) for pool in config.pools),
        resources=tuple(resource_settings(resource) for resource in config.resources),
        shard=shard_number(config),
        epoch=leadership.epoch,
        high_water=leadership.high_water,
        first_id=lineage_of(leadership).first_id,
        lease_floor=lineage_of(leadership).lease_floor(leadership.epoch, leadership.position),
        skipped_ids=lineage_of(leadership).skipped_ids,
        lost_until=lineage_of(leadership).lost_until,
        max_pending_total=limits.max_pending_total,
        max_slots_per_worker=limits.max_slots_per_worker,
        key_retention=nanoseconds(limits.key_retention_s),
        finished_max=limits.finished_max,
        max_list=limits.max_list,
        store_retention=nanoseconds(config.store.keep_finished_s),
        store_remembers=store.capabilities.remembers,
        store_journals=store.capabilities.journals,
        store_holds=store.capabilities.holds,
        store_buckets=store.capabilities.buckets,
        store_trees=store.capabilities.trees,
        store_declarations=store.capabilities.declarations,
        store_tombstones=store.capabilities.tombstones,
        store_children=store.capabilities.children,
        catch_up_max=limits.catch_up_max,
        catch_up_window=nanoseconds(limits.catch_up_window_s),
        backfill_max=limits.backfill_max,
        max_journal_rows=limits.max_journal_rows,
        max_journal_bytes=limits.max_journal_bytes,
        max_waits=limits.max_waits,
        max_unread_signals=limits.max_unread_signals,
        strict_tenant_keys=limits.strict_tenant_keys,
        max_memory_bytes=memory,
        payload_budget=memory // 4 if isinstance(store, PayloadStore) else None,
        webhook_timeouts=tuple(
            (pool.name, nanoseconds(pool.webhook.timeout_s))
            for pool in config.pools
            if pool.webhook.is_set
        ),
    )


def driver_settings(config: Config) -> DriverSettings:
    """The driver's settings."""
    limits = config.limits
    return DriverSettings(
        commit_timeout=nanoseconds(config.store.commit_timeout_s),
        retention=nanoseconds(config.store.retention_s),
        batch_mutations_max=limits.max_batch_mutations,
        # A commit delays all behind it, heartbeats' answers too: one of the largest tasks fills it.
        batch_bytes_max=limits.max_message_bytes,
        queued_max=limits.max_queued_reports,
        watch_buffer=limits.watch_buffer,
        submitted_bytes_max=memory_limit(config) // 2,
        memory_gauge=process_memory.MemoryGauge(),
    )
