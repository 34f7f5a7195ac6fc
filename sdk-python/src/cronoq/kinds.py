"""What programs declare about kinds, pools and resources, and what the server knows of a kind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Literal

import msgspec

from ._durations import Seconds
from ._unset import is_unset
from .spec import RetryPolicy, TaskSpec

Overflow = Literal["wait", "reject", "shed_lowest", "shed_oldest"]

DECLARABLE = (
    "priority",
    "timeout",
    "duration_hint",
    "deadline_in",
    "expires_in",
    "delay",
    "max_delay",
    "retry",
    "resources",
    "labels",
    "tags",
    "sequence",
    "supersede",
    "hold_on_failure",
)
"""The options that a kind can give to its tasks."""


def declarable_options(spec: TaskSpec) -> TaskSpec | None:
    """Returns the options of a spec that a kind can declare, or None if it sets none of them."""
    options = {name: value for name in DECLARABLE if not is_unset(value := getattr(spec, name))}
    return TaskSpec(**options) if options else None


class KindSpec(msgspec.Struct, frozen=True):
    """The declaration of a kind. A part that is None leaves the stored one as it is.

    Attributes:
        name: The kind.
        description: What the task does, at most 4096 characters.
        options: The defaults of its tasks; only those of `DECLARABLE`. `TaskSpec()` erases them.
        payload_schema: JSON Schema of the payload.
        result_schema: JSON Schema of the result.
    """

    name: str
    description: str | None = None
    options: TaskSpec | None = None
    payload_schema: Mapping[str, Any] | None = None
    result_schema: Mapping[str, Any] | None = None


class KindInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of one pool: its declaration, if it has one, and its current state.

    Attributes:
        pool: Its pool.
        name: Its name.
        declared: Whether it has a declaration.
        description: What the task does.
        options: The defaults of its tasks, if it has any.
        payload_schema: JSON Schema of the payload; in a listing only if schemas were asked for.
        result_schema: The same for the result.
        declared_by: The worker or program that last changed the declaration.
        sdk: Name and version of that one's SDK.
        declared_at: When the declaration last changed.
        workers: Connected workers that take it.
        waiting: Its tasks that are ready and have not started.
        waiting_hidden: Whether that is 0 only because the credential is bound to a tenant.
        paused: Whether it is paused.
        warning: Set if it is neither declared nor served; names a similar kind, or another pool.
            Also set if it has options, but its workers declare it without any.
    """

    pool: str
    name: str
    declared: bool
    description: str
    options: TaskSpec | None
    payload_schema: Any
    result_schema: Any
    declared_by: str
    sdk: str
    declared_at: datetime | None
    workers: int
    waiting: int
    waiting_hidden: bool
    paused: bool
    warning: str


class PoolSpec(msgspec.Struct, frozen=True):
    """A pool, with the settings of `[[pools]]` in the server's file; None is a setting's default.

    Attributes:
        name: Its name.
        min: Fewest slots that the autoscaler recommends.
        max: Most slots in use at a time.
        max_pending: Most pending tasks.
        overflow: What a full queue does.
        lease_ttl: Time without a heartbeat after which a lease is lost.
        retry: Retry policy of its tasks.
        fair_share: Whether tenants share a priority class by weight.
        tenant_weights: Weight of each tenant; others weigh 1.
        max_slots_per_worker: Most slots that one worker is granted.
    """

    name: str
    min: int | None = None
    max: int | None = None
    max_pending: int | None = None
    overflow: Overflow | None = None
    lease_ttl: Seconds | None = None
    retry: RetryPolicy | None = None
    fair_share: bool | None = None
    tenant_weights: Mapping[str, float] | None = None
    max_slots_per_worker: int | None = None


class ResourceSpec(msgspec.Struct, frozen=True):
    """A resource: a semaphore if it has `permits`, and a token bucket if it has `rate`.

    Attributes:
        name: Its name.
        permits: How much may be held at a time.
        rate: Tokens refilled per second.
        burst: Capacity of the bucket.
        per_value: Whether each value (`name:value`) is counted separately.
    """

    name: str
    permits: int | None = None
    rate: float | None = None
    burst: int | None = None
    per_value: bool = False


class Declared(msgspec.Struct, frozen=True, kw_only=True):
    """What a declaration changed; whatever the server already had is left out.

    Attributes:
        pools: Names of the pools that were created, changed or removed.
        resources: The same for resources.
        kinds: The kinds that were created or changed, each as its pool and its name.
        warnings: Each declaration that is not in effect, and why.
    """

    pools: Sequence[str] = ()
    resources: Sequence[str] = ()
    kinds: Sequence[tuple[str, str]] = ()
    warnings: Sequence[str] = ()
