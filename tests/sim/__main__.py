"""The simulator's command line: `./justw sim --seeds N`.

It prints each violation, and ends with `N seeds, V violations, H simulated hours`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.sim import mutants, steering
from tests.sim import siblings as sibling_worlds
from tests.sim.journals import mutants as journal_mutants
from tests.sim.journals import scenario as journal_scenario
from tests.sim.scenario import Outcome, simulate_quietly
from tests.sim.sequences import mutants as sequence_mutants
from tests.sim.sequences import scenario as sequence_scenario
from tests.sim.shards import mutants as shard_mutants
from tests.sim.shards import scenario as shard_scenario
from tests.sim.shards.cluster import NUMBERS
from tests.sim.trace import report
from tests.sim.trees import mutants as tree_mutants
from tests.sim.trees import scenario as tree_scenario

REGRESSIONS = Path(__file__).with_name("regressions.txt")
"""Seeds that once found something, one a line; what follows a number is a comment."""

SHARD_REGRESSIONS = REGRESSIONS.parent / "shards" / REGRESSIONS.name
"""The same, of worlds of three shards."""

SEQUENCE_REGRESSIONS = REGRESSIONS.parent / "sequences" / REGRESSIONS.name
TREE_REGRESSIONS = REGRESSIONS.parent / "trees" / REGRESSIONS.name

PIECE = 20
"""Seeds that one process simulates at a time."""

CATCH_WITHIN = 500
"""Seeds within which every mutant must be caught."""


def regressions(path: Path = REGRESSIONS) -> list[int]:
    """The seeds of `regressions.txt`."""
    lines = path.read_text().splitlines()
    return [int(line.split()[0]) for line in lines if line[:1].isdigit()]


def worlds(
    *,
    journals: bool = False,
    sequences: bool = False,
    trees: bool = False,
    steered: bool = False,
    siblings: bool = False,
    shards: int = 0,
) -> tuple[Callable[[int], Outcome], dict[str, mutants.Mutant]]:
    """What simulates a seed of one kind of world, and its mutants."""
    if journals:
        return journal_scenario.simulate, journal_mutants.MUTANTS
    if sequences:
        return sequence_scenario.simulate, sequence_mutants.MUTANTS
    if trees:
        return tree_scenario.simulate, tree_mutants.MUTANTS
    if steered:
        return steering.simulate, steering.MUTANTS
    if siblings:
        return sibling_worlds.simulate, sibling_worlds.MUTANTS
    if shards:
        return partial(shard_scenario.simulate_quietly, count=shards), shard_mutants.MUTANTS
    return simulate_quietly, mutants.MUTANTS


def simulate_all(
    seeds: Iterable[int], processes: int, player: Callable[[int], Outcome] = simulate_quietly
) -> Iterator[Outcome]:
    """Simulates seeds in order, on several processes if wanted; what came of each."""
    seeds = list(seeds)
    if processes <= 1:
        yield from map(player, seeds)
        return
    with ProcessPoolExecutor(processes, mp_context=get_context("spawn")) as pool:
        yield from pool.map(player, seeds, chunksize=PIECE)


def main(arguments: list[str]) -> int:
    """Simulates what the command line says; 1 if anything was broken."""
    given = _parser().parse_args(arguments)
    player, which = worlds(
        journals=given.journals,
        sequences=given.sequences,
        trees=given.trees,
        steered=given.steered,
        siblings=given.siblings,
        shards=given.shards,
    )
    flags = (
        " --journals" * given.journals + " --sequences" * given.sequences + " --trees" * given.trees
    )
    flags += " --steered" * given.steered + " --siblings" * given.siblings
    flags += f" --shards {given.shards}" if given.shards else ""
    if given.mutants:
        return mutants.hunt(given.seed, CATCH_WITHIN, given.only, which, player)
    path = SHARD_REGRESSIONS if given.shards else REGRESSIONS
    path = SEQUENCE_REGRESSIONS if given.sequences else TREE_REGRESSIONS if given.trees else path
    seeds = regressions(path) if given.regressions else range(given.seed, given.seed + given.seeds)
    violations, hours, count = 0, 0.0, 0
    slowest, cpu_s = (0.0, 0), 0.0
    for outcome in simulate_all(seeds, given.processes, player):
        count += 1
        hours += outcome.hours
        cpu_s += outcome.cpu_s
        violations += len(outcome.violations)
        slowest = max(slowest, (outcome.cpu_s, outcome.seed))
        if outcome.violations:
            print(report(outcome, flags), flush=True)
        if given.verbose:
            print(_line(outcome), flush=True)
    if given.verbose:
        print(f"slowest: seed {slowest[1]} with {slowest[0]:.2f} s, all: {cpu_s:.1f} s of CPU")
    print(f"{count} seeds, {violations} violations, {hours:.1f} simulated hours")
    return 1 if violations else 0


def _line(outcome: Outcome) -> str:
    faults = sum(outcome.faults.values())
    ends = " ".join(f"{name.lower()}={count}" for name, count in sorted(outcome.ends.items()))
    return (
        f"seed {outcome.seed}: {outcome.cpu_s:.2f} s, {outcome.tasks} tasks, {faults} faults, "
        f"{outcome.terms} terms, {outcome.hours:.3f} h; {ends}"
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="./justw sim", description="Simulates whole replicas.")
    parser.add_argument("--seeds", type=int, default=300, help="how many seeds (300)")
    parser.add_argument("--seed", type=int, default=1, help="the first one (1)")
    parser.add_argument("--processes", "--jobs", type=int, default=1, help="side by side (1)")
    parser.add_argument(
        "--shards",
        type=int,
        default=0,
        choices=range(2, len(NUMBERS) + 1),
        metavar="N",
        help="simulate worlds of so many shards, 2 to 5 (worlds of one server and its standby)",
    )
    parser.add_argument("--journals", action="store_true", help="worlds with steps and waits")
    parser.add_argument("--sequences", action="store_true", help="those worlds, with sequences")
    parser.add_argument("--trees", action="store_true", help="worlds of nested subtasks")
    parser.add_argument("--steered", action="store_true", help="with reschedules and snoozes")
    parser.add_argument("--siblings", action="store_true", help="concurrent steps and rewinds")
    parser.add_argument("--regressions", action="store_true", help="the seeds of regressions.txt")
    parser.add_argument("--mutants", action="store_true", help="show that every mutant is caught")
    parser.add_argument("--only", default="", help="with --mutants: this one alone")
    parser.add_argument("--verbose", action="store_true", help="one line for each seed")
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
