"""Configuration: schema, defaults and validation.

`cronoq.toml` and the environment become one frozen `Config`. Rules a change must keep:

1. All errors are reported at once, each with its path (`pools[1].max`) and its line.
2. An unknown key is an error, and the message names the nearest known key.
3. Defaults live in `sections` and nowhere else; durations are seconds and end in `_s`.
4. A value that could hold a secret is never part of a message, nor printed.

This package knows neither the engine nor the wire: `assembly` translates.
"""

from cronoq_server.config.alerts import alert_pool
from cronoq_server.config.certificates import tls_file_problems
from cronoq_server.config.contradictions import pools_outside_file, token_digest
from cronoq_server.config.environment import ignored_variables
from cronoq_server.config.pem import client_context, read_cas, read_pem, server_context, system_cas
from cronoq_server.config.reading import load, parse, read
from cronoq_server.config.sections import (
    GRPC_ADDRESS,
    HTTP_ADDRESS,
    KIB,
    MIB,
    ROLES,
    STORES,
    AlertsConfig,
    AuthConfig,
    AutoscaleConfig,
    CertConfig,
    Config,
    FeedsConfig,
    FiguresConfig,
    LimitsConfig,
    OutboxConfig,
    OutputsConfig,
    PeerTlsConfig,
    PoolConfig,
    ResourceConfig,
    RetryConfig,
    ScalerConfig,
    ServerConfig,
    ShardConfig,
    ShardingConfig,
    StoreConfig,
    TlsConfig,
    TokenConfig,
    WebhookConfig,
)
from cronoq_server.config.sharding import localized, own_shard, redirect_warnings, sharding_problems
from cronoq_server.config.shown import to_toml
from cronoq_server.config.store_limits import within_store_limits
from cronoq_server.config.values import Address, ConfigError, Problem, parse_address
from cronoq_server.config.webhooks import signing_keys

__all__ = [
    "GRPC_ADDRESS",
    "HTTP_ADDRESS",
    "KIB",
    "MIB",
    "ROLES",
    "STORES",
    "Address",
    "AlertsConfig",
    "AuthConfig",
    "AutoscaleConfig",
    "CertConfig",
    "Config",
    "ConfigError",
    "FeedsConfig",
    "FiguresConfig",
    "LimitsConfig",
    "OutboxConfig",
    "OutputsConfig",
    "PeerTlsConfig",
    "PoolConfig",
    "Problem",
    "ResourceConfig",
    "RetryConfig",
    "ScalerConfig",
    "ServerConfig",
    "ShardConfig",
    "ShardingConfig",
    "StoreConfig",
    "TlsConfig",
    "TokenConfig",
    "WebhookConfig",
    "alert_pool",
    "ignored_variables",
    "load",
    "localized",
    "own_shard",
    "parse",
    "parse_address",
    "pools_outside_file",
    "redirect_warnings",
    "read",
    "client_context",
    "read_cas",
    "read_pem",
    "system_cas",
    "server_context",
    "sharding_problems",
    "signing_keys",
    "tls_file_problems",
    "to_toml",
    "token_digest",
    "within_store_limits",
]
