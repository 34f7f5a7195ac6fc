"""Compares cronoq at other commits with this checkout.

    ./justw bench versions --commits ccfe025a --prefetch 0

Server, client and worker all change together. The tasks and the load are those of `./justw bench
peers`, on new stores. The variants take turns in many short rounds, in alternating order, so that
changes of the machine's speed affect them alike. A ratio is the median over the rounds, against
this checkout; `error` is about its standard error.
"""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tests.bench.environment import command_line, describe, print_result
from tests.bench.peers import installing, registry
from tests.bench.peers.measuring import new_folder, running
from tests.bench.peers.registry import ROWS, STORES, Row, System

Figures = dict[str, Any]
COMPARED: dict[str, Callable[[Figures], float]] = {
    "rate": lambda figures: figures["tasks_per_s"],
    "server_cpu": lambda figures: figures["cpu_us"]["server"],
    "all_cpu": lambda figures: sum(figures["cpu_us"].values()),
}


def _rounds(
    variants: Mapping[str, System], row: Row, tasks: int, rounds: int
) -> dict[str, list[Figures]]:
    found: dict[str, list[Figures]] = {name: [] for name in variants}
    with contextlib.ExitStack() as stack:
        up = {
            name: stack.enter_context(running(system, row, stack.enter_context(new_folder())))
            for name, system in variants.items()
        }
        for number in range(rounds):
            for name in list(up)[:: -1 if number % 2 else 1]:
                found[name] += up[name].run_tasks(tasks)
    return found


def compare(rounds: Sequence[Figures], base: Sequence[Figures]) -> Figures:
    """A variant's CPU time per task, and its ratios to the base, round by round."""
    parts = base[0]["cpu_us"]
    found = {f"{p}_us": round(statistics.median(r["cpu_us"][p] for r in rounds), 1) for p in parts}
    for name, figure in COMPARED.items():
        ratios = [figure(own) / figure(other) for own, other in zip(rounds, base, strict=True)]
        found[name] = round(statistics.median(ratios), 3)
        found[f"{name}_error"] = round(statistics.pstdev(ratios) / len(ratios) ** 0.5, 3)
    return found


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("versions", __doc__)
    parser.add_argument("--commits", nargs="+", required=True, metavar="COMMIT")
    parser.add_argument("--store", choices=STORES, default="sqlite")
    parser.add_argument("--tasks", type=int, default=20_000, help="in one round")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--handlers", type=int, default=ROWS["main"].handlers)
    parser.add_argument("--prefetch", type=int, default=registry.PREFETCH)
    given = parser.parse_args(arguments)
    store, prefetch = given.store, given.prefetch
    own = "this checkout"
    variants = {own: registry.cronoq(store, prefetch)}
    for commit in given.commits:
        variants[commit] = registry.cronoq(store, prefetch, checkout=installing.checkout(commit))
    result = describe("versions") | {"store": store, "handlers": given.handlers}
    found = _rounds(variants, Row(given.handlers), given.tasks, given.rounds)
    rows = [{"variant": name, **compare(rounds, found[own])} for name, rounds in found.items()]
    result |= {"prefetch": prefetch, "tasks": given.tasks, "rounds": given.rounds, "rows": rows}
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=given.json)
    return 0
