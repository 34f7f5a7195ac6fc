"""Measures the cost of forwarding a call to another shard.

Two servers have a memory store and a pool each, without workers. The same call goes to the pool's
owner and to the other server, one at a time, and the medians are compared.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from cronoq import Client, CronoqError
from tests.bench.environment import command_line, describe, print_result, quantile
from tests.ports import free_ports
from tests.processes import running_server

CONFIG = """
[server]
http_addr = "127.0.0.1:0"
log_level = "error"
[[pools]]
name = "a"
[[pools]]
name = "b"
[[shards]]
name = "one"
number = 1
pools = ["a"]
endpoint = "http://127.0.0.1:{one}"
[[shards]]
name = "two"
number = 2
pools = ["b"]
endpoint = "http://127.0.0.1:{two}"
"""


async def measure(ports: Sequence[int], calls: int) -> dict[str, Any]:
    """Milliseconds of submits and gets, own and passed on, one after another."""
    async with Client(f"127.0.0.1:{ports[0]}") as client:
        while True:  # a peer is asked once it has answered a probe
            try:
                await client.submit("x", pool="b", call_deadline=0.5)
                break
            except CronoqError:
                continue
        took: dict[str, list[float]] = {}
        for _ in range(calls):
            for pool, word in (("a", "own"), ("b", "passed on")):
                begun = time.perf_counter()
                handle = await client.submit("x", b"x" * 200, pool=pool)
                middle = time.perf_counter()
                await client.get(handle.id)
                ended = time.perf_counter()
                took.setdefault(f"submit, {word}", []).append((middle - begun) * 1e3)
                took.setdefault(f"get, {word}", []).append((ended - middle) * 1e3)
    figures = {
        name: {"p50_ms": statistics.median(values), "p99_ms": quantile(sorted(values), 0.99)}
        for name, values in took.items()
    }
    added = {
        f"{call}, added": {
            "p50_ms": figures[f"{call}, passed on"]["p50_ms"] - figures[f"{call}, own"]["p50_ms"]
        }
        for call in ("submit", "get")
    }
    return {**figures, **added}


def main(arguments: Sequence[str]) -> int:
    """Measures and prints."""
    parser = command_line("forwarding", __doc__)
    parser.add_argument("--calls", type=int, default=1000)
    wanted = parser.parse_args(arguments)
    ports = free_ports(2)
    config = CONFIG.format(one=ports[0], two=ports[1])
    with ExitStack() as stack:
        for name, port in zip(("one", "two"), ports, strict=True):
            address = f"127.0.0.1:{port}"
            stack.enter_context(running_server(config, "--shard", name, "--grpc-addr", address))
        found = asyncio.run(measure(ports, wanted.calls))
    result = {**describe("forwarding"), "calls": wanted.calls, "figures": found}
    rows = [("call", "p50 ms", "p99 ms")]
    rows += [
        (name, f"{values['p50_ms']:.2f}", f"{values.get('p99_ms', float('nan')):.2f}")
        for name, values in found.items()
    ]
    print_result(result, rows, as_json=wanted.json)
    return 0
