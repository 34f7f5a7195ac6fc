"""A long simulator campaign: every kind of world, the seeds that once failed, and all mutants.

One seed in seven of the plain worlds evicts payloads.
"""

from __future__ import annotations

import argparse

from tests.campaigns._summary import Summary, add_save_option
from tests.sim import mutants
from tests.sim.__main__ import CATCH_WITHIN, SHARD_REGRESSIONS, regressions, simulate_all, worlds
from tests.sim.trace import report


def main(arguments: list[str]) -> int:
    """Returns 1 if a seed violated an invariant, or a mutant was not caught."""
    parser = argparse.ArgumentParser(prog="./justw campaign sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2500, help="of each kind of world")
    parser.add_argument("--processes", type=int, default=2)
    add_save_option(parser)
    given = parser.parse_args(arguments)
    summary, hours = Summary("sim"), 0.0
    for flags, (player, bugs), earlier in (
        ("", worlds(), regressions()),
        (" --journals", worlds(journals=True), []),
        (" --sequences", worlds(sequences=True), []),
        (" --trees", worlds(trees=True), []),
        (" --steered", worlds(steered=True), []),
        (" --siblings", worlds(siblings=True), []),
        (" --shards 3", worlds(shards=3), regressions(SHARD_REGRESSIONS)),
    ):
        seeds = sorted({*earlier, *range(given.seed, given.seed + given.seeds)})
        print(f"./justw sim{flags}: {len(seeds)} seeds", flush=True)
        for outcome in simulate_all(seeds, given.processes, player):
            hours += outcome.hours
            summary.counts.update(seeds=1, tasks=outcome.tasks)
            summary.faults.update(outcome.faults)
            if outcome.violations:
                summary.failures += 1
                print(report(outcome, flags), flush=True)
        summary.counts["mutants"] += len(bugs)
        summary.failures += mutants.hunt(1, CATCH_WITHIN, "", bugs, player)
    summary.counts["hours"] = round(hours)
    return summary.finish(saves=given.save)
