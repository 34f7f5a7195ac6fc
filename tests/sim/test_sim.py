"""A short run of the simulator: some seeds, past failures, and mutants."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.seeds import seeds
from tests.sim import mutants
from tests.sim.__main__ import main, regressions, worlds
from tests.sim.scenario import simulate

PROCESSES = 2


@pytest.mark.regression("R20")
@pytest.mark.parametrize("seed", seeds(60, short=6, first=1))
def test_no_invariant_is_broken_in_any_world(seed: int) -> None:
    """Each seed is a world with its own work and faults; `./justw campaign sim` runs thousands."""
    outcome = simulate(seed)

    assert outcome.violations == []
    assert outcome.tasks >= 300
    assert sum(outcome.faults.values()) >= 5


def test_the_command_runs_seeds_in_several_processes(capsys: pytest.CaptureFixture[str]) -> None:
    """Its last line counts them all."""
    code = main(["--seed", "61", "--seeds", "2", "--processes", str(PROCESSES)])

    output = capsys.readouterr().out
    assert code == 0, output
    assert output.splitlines()[-1].startswith("2 seeds, 0 violations, ")


@pytest.mark.long
def test_no_world_that_once_broke_breaks_again() -> None:
    """Every seed that ever found a fault stays sound."""
    outcomes = [simulate(seed) for seed in regressions()]

    assert outcomes
    assert [each.violations for each in outcomes if each.violations] == []


def test_same_seed_is_the_same_world_whatever_the_hash_seed() -> None:
    """Two processes with different string hashes commit the same, to the byte."""
    program = "from tests.sim.scenario import simulate_quietly as run; print(run(7).digest)"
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


def test_every_mutant_finds_what_it_patches() -> None:
    """Only the campaign runs them all, so a renamed function would go unnoticed until then."""
    for _, bugs in (worlds(), worlds(journals=True), worlds(sequences=True), worlds(shards=3)):
        for mutant in bugs.values():
            with mutants.patched(mutant):
                pass


@pytest.mark.regression("R20")
def test_oracle_sees_a_bug() -> None:
    """Permits that do not come back are noticed within a few seeds."""
    caught = mutants.catch(mutants.MUTANTS["lost-semaphore-release"], 1, 20)

    assert caught is not None
    assert caught.violations[0].invariant == "held = running"
