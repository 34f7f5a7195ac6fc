"""Result types for what needs attention, failure groups, tenant load and server replicas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec


class FailureGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Tasks of one kind whose messages differ only in numbers and ids.

    Attributes:
        signature: What the messages have in common; a `TaskFilter` takes it.
        example: The error of the task that ended last.
        tenants: Tasks by tenant, without those that have none.
    """

    kind: str
    signature: str
    example: str
    count: int
    first_at: datetime
    last_at: datetime
    tenants: Mapping[str, int]


class TenantLoad(msgspec.Struct, frozen=True, kw_only=True):
    """One tenant in one pool. Counters run since the leader took over.

    Attributes:
        used_s: Slot seconds of attempts that have ended.
        recent_s: The same for the last five to ten minutes.
    """

    tenant: str
    pool: str
    pending: int
    ready: int
    running: int
    succeeded: int
    failed: int
    used_s: float
    recent_s: float
    missed_or_shed: int = 0


class ServerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A leader or a standby.

    Attributes:
        blocker: Why it could not take over; empty if it could, or leads.
        age_s: Seconds since its last report.
        restart_required: Reloaded settings that take effect only after a restart.
        differing: Settings in which it differs from its leader.
        reload_failed: Whether its last reload was refused; its log has the cause.
        store_losses: On a leader, each failover or restore of its database within the last day
            that lost acknowledged commits, or may have.
    """

    name: str
    shard: str
    version: str
    leader: bool
    blocker: str
    age_s: float
    restart_required: Sequence[str]
    differing: Sequence[str]
    reload_failed: bool = False
    store_losses: Sequence[str] = ()


class AttentionItem(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that needs a person. Fields that do not apply are empty.

    Attributes:
        condition: What is wrong, such as `pool_without_workers`.
        severity: `critical` or `warning`.
        count: The tasks that it affects.
        partial: Whether `count` is a lower bound.
        name: The sequence, worker, resource, schedule, server, shard or outbox that it is about.
        task_id: The task that holds a sequence.
        signature: Of a group of failures; a `TaskFilter` takes it.
        tenants: Its failures by tenant, for the 20 tenants with the most.
    """

    condition: str
    severity: str
    title: str
    detail: str
    count: int
    partial: bool
    pool: str
    kind: str
    name: str
    tenant: str
    task_id: int | None
    since: datetime | None
    signature: str
    tenants: Mapping[str, int]


class Attention(msgspec.Struct, frozen=True, kw_only=True):
    """What needs a person.

    Attributes:
        items: By condition, and the largest first.
        notes: For people: what was not checked or is not listed.
        more_failures: Whether counting failures stopped early.
    """

    items: Sequence[AttentionItem]
    notes: Sequence[str]
    more_failures: bool
    unavailable_shards: Sequence[str]
