"""A short run of sharded worlds: some seeds, past failures, and mutants."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.seeds import seeds
from tests.sim import mutants
from tests.sim.__main__ import SHARD_REGRESSIONS, main, regressions
from tests.sim.shards import mutants as shard_mutants
from tests.sim.shards.scenario import simulate

SEEDS = 5
"""Seeds in each run."""


@pytest.mark.parametrize("run", seeds(3, short=1))
@pytest.mark.parametrize("shards", [2, 3])
def test_no_invariant_is_broken_among_shards(
    shards: int, run: int, capsys: pytest.CaptureFixture[str]
) -> None:
    """Whoever is asked, whatever is down: what is promised of one server holds among several."""
    code = main(["--seed", str(101 + run * SEEDS), "--seeds", str(SEEDS), "--shards", str(shards)])

    output = capsys.readouterr().out
    assert code == 0, output
    assert output.splitlines()[-1].startswith(f"{SEEDS} seeds, 0 violations, ")


def test_no_world_of_shards_that_once_broke_breaks_again() -> None:
    """Every seed that ever found a fault stays sound."""
    outcomes = [simulate(seed) for seed in regressions(SHARD_REGRESSIONS)]

    assert outcomes
    assert [each.violations for each in outcomes if each.violations] == []


def test_every_world_of_shards_has_its_share_of_work_and_faults() -> None:
    """At least 60 tasks and 5 faults, whatever a seed draws."""
    outcomes = [simulate(seed) for seed in range(1, 6)]

    assert min(each.tasks for each in outcomes) >= 60
    assert min(sum(each.faults.values()) for each in outcomes) >= 5


def test_same_seed_is_the_same_world_of_shards_whatever_the_hash_seed() -> None:
    """Two processes with different string hashes commit the same, to the byte."""
    program = "from tests.sim.shards.scenario import simulate_quietly as run; print(run(8).digest)"
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=Path(__file__).parents[2],
            env={"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }

    assert len(digests) == 1


@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("forwards-further", "what was passed on is passed no further"),
        ("shard-lost-in-a-list", "a listing leaves nothing out"),
        ("watch-goes-on-without", "a merged watch misses no end"),
    ],
)
def test_oracle_sees_a_bug_between_shards(name: str, invariant: str) -> None:
    """A few of the mutants, each noticed for what it is."""
    caught = mutants.catch(shard_mutants.MUTANTS[name], 1, 20, simulate)

    assert caught is not None
    assert caught.violations[0].invariant == invariant
