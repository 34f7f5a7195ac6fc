"""The tasks that the end-to-end benchmarks submit.

identical     one kind; only the payloads differ
application   12 kinds at random, mixed priorities, and a distinct payload, key and tag on each
traced        application, with a trace context on each task
delayed       application, with a random delay of up to half a second on each task
sequenced     application, with each task in one of 10 000 sequences
production    application, with 2 000 tenants of very unequal size, fair share, a per-tenant
              semaphore and a timeout
"""

from __future__ import annotations

import itertools
import random
from typing import Any

from cronoq import Priority, TaskSpec

WORKLOADS = ("identical", "application", "traced", "delayed", "sequenced", "production")
KINDS = tuple(f"kind-{number}" for number in range(12))
PRIORITIES = (Priority.CRITICAL, Priority.HIGH, Priority.NORMAL, Priority.LOW)
MARK_BYTES = 8
"""The length of a payload's unique prefix, which the handler returns."""
DELAY_MAX_S = 0.5
SEQUENCES = 10_000
TENANTS = tuple(f"tenant-{number}" for number in range(2_000))
TENANT_WEIGHTS = tuple(itertools.accumulate(1 / rank for rank in range(1, len(TENANTS) + 1)))
"""Cumulative, by Zipf's law: the largest tenant has an eighth of the tasks."""

FAIR_POOL = "fair"
PRODUCTION_CONFIG = f"""
[[pools]]
name = "{FAIR_POOL}"
fair_share = true
max_pending = 10_000_000

[[resources]]
name = "tenant-calls"
permits = 100
per_value = true
"""

_numbers = itertools.count()


def pool_of(workload: str) -> str:
    """Returns the pool that runs a workload."""
    return FAIR_POOL if workload == "production" else "default"


def specs(workload: str, count: int, payload_bytes: int = 200, pool: str = "") -> list[TaskSpec]:
    """Returns tasks whose payloads and keys this process has not used before."""
    pool = pool or pool_of(workload)
    numbers = list(itertools.islice(_numbers, count))
    padding = b"x" * (payload_bytes - MARK_BYTES)
    payloads = [b"%08x%b" % (number, padding) for number in numbers]
    if workload == "identical":
        return [TaskSpec(KINDS[0], payload, pool=pool) for payload in payloads]
    rng = random.Random(numbers[0])
    rows = zip(
        numbers,
        payloads,
        rng.choices(KINDS, k=count),
        rng.choices(PRIORITIES, k=count),
        _options(workload, count, rng),
        strict=True,
    )
    return [
        TaskSpec(
            kind,
            payload,
            pool=pool,
            priority=priority,
            key=f"order-{number}",
            tags={"order": str(number)},
            **options,
        )
        for number, payload, kind, priority, options in rows
    ]


def _options(workload: str, count: int, rng: random.Random) -> list[dict[str, Any]]:
    """Returns, for each task, the options that a workload adds to `application`."""
    tasks = range(count)
    match workload:
        case "traced":
            parents = (f"00-{rng.getrandbits(128):032x}-{n + 1:016x}-01" for n in tasks)
            return [{"trace_context": {"traceparent": parent}} for parent in parents]
        case "delayed":
            return [{"delay": rng.random() * DELAY_MAX_S} for _ in tasks]
        case "sequenced":
            return [{"sequence": f"customer-{rng.randrange(SEQUENCES)}"} for _ in tasks]
        case "production":
            return [
                {"tenant": tenant, "resources": {f"tenant-calls:{tenant}": 1}, "timeout": 60}
                for tenant in rng.choices(TENANTS, cum_weights=TENANT_WEIGHTS, k=count)
            ]
        case _:
            return [{}] * count
