"""Measures what the defaults of kinds cost the server, on the application workload.

One server runs three variants in turns, in many short rounds:

    none       no kind declares options
    explicit   each submit states a timeout, a retry policy and a duration hint
    declared   all kinds declare those, and the submits leave them unset

`declared` stores the same tasks as `explicit`, so the two differ by the cost of applying defaults.
`percent` is the server's CPU time relative to `none`, and `error` its standard error.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from collections.abc import Sequence
from operator import sub
from pathlib import Path
from typing import Any

import grpc
import msgspec

import cronoq
from cronoq_server._proto import admin_pb2_grpc, kinds_pb2, task_pb2
from tests.bench import workloads
from tests.bench.environment import command_line, describe, print_result
from tests.bench.system import System, running
from tests.processes import cpu_seconds

VARIANTS = ("none", "explicit", "declared")
ATTEMPTS = 7
STATED = {"timeout": 600, "duration_hint": 1, "retry": cronoq.RetryPolicy(max_attempts=ATTEMPTS)}
DECLARED = task_pb2.TaskSpec(
    timeout_s=600,
    duration_hint_s=1,
    retry=task_pb2.RetryPolicy(max_attempts=ATTEMPTS, jitter=True, inherit_jitter=True),
)


async def _round(system: System, client: cronoq.Client, variant: str, count: int) -> float:
    """Returns the server's CPU seconds for one round."""
    options = DECLARED if variant == "declared" else task_pb2.TaskSpec()
    kinds = [kinds_pb2.KindDeclaration(name=name, options=options) for name in workloads.KINDS]
    async with grpc.aio.insecure_channel(system.address) as channel:
        admin: Any = admin_pb2_grpc.AdminStub(channel)
        await admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=kinds))
    specs = workloads.specs("application", count)
    if variant == "explicit":
        specs = [msgspec.structs.replace(spec, **STATED) for spec in specs]
    before = cpu_seconds(system.server)
    results = await client.wait_many(await client.submit_many(specs))
    spent = cpu_seconds(system.server) - before
    has_options = (await client.get(results[-1].id)).max_attempts == ATTEMPTS
    has_failure = any(one.status is not cronoq.TaskStatus.SUCCEEDED for one in results)
    if has_failure or has_options != (variant != "none"):
        raise RuntimeError(f"the tasks of variant {variant} did not run as intended")
    return spent


async def measure(system: System, count: int, rounds: int) -> list[dict[str, Any]]:
    """Runs the variants in an order that rotates; the first round only warms up."""
    spent: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
    async with cronoq.Client(system.address) as client:
        for number in range(rounds + 1):
            first = number % len(VARIANTS)
            for variant in VARIANTS[first:] + VARIANTS[:first]:
                spent[variant].append(await _round(system, client, variant, count))
    return relative_costs(spent, count)


def relative_costs(spent: dict[str, list[float]], count: int) -> list[dict[str, Any]]:
    """A row for each variant's CPU seconds, against the first variant and without the warm-up."""
    base = next(iter(spent.values()))[1:]
    rounds = len(base)
    return [
        {
            "variant": variant,
            "server_us": round(statistics.mean(timed) / count * 1e6, 1),
            "percent": round(100 * sum(timed) / sum(base), 1),
            "error": round(
                100
                * statistics.pstdev(map(sub, timed, base, strict=False))
                * rounds**0.5
                / sum(base),
                1,
            ),
        }
        for variant, (_, *timed) in spent.items()
    ]


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("defaults", __doc__ or "")
    parser.add_argument("--store", default="sqlite", choices=("memory", "sqlite"))
    parser.add_argument("--tasks", type=int, default=5000, help="in one round")
    parser.add_argument("--rounds", type=int, default=21)
    given = parser.parse_args(arguments)
    with (
        tempfile.TemporaryDirectory(prefix="cronoq-bench-") as folder,
        running(Path(folder), given.store, 2, 500) as system,
    ):
        rows = asyncio.run(measure(system, given.tasks, given.rounds))
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result({**describe("defaults"), "rows": rows}, table, as_json=given.json)
    return 0
