"""Sharding: ownership, routing decisions, and connections to other shards.

This package makes no scheduling decisions and serves no client transport.
"""

from cronoq_server.sharding.router import (
    LOCAL,
    Caller,
    Credential,
    FanOut,
    Forward,
    Local,
    OnAll,
    OnName,
    OnPool,
    OnResource,
    OnTask,
    OnWork,
    Refuse,
    Route,
    Router,
    Subject,
)
from cronoq_server.sharding.topology import Shard, Topology

__all__ = [
    "LOCAL",
    "Caller",
    "Credential",
    "FanOut",
    "Forward",
    "Local",
    "OnAll",
    "OnName",
    "OnPool",
    "OnResource",
    "OnTask",
    "OnWork",
    "Refuse",
    "Route",
    "Router",
    "Shard",
    "Subject",
    "Topology",
]
