"""A short run of the simulator: some seeds, past failures, and mutants."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim import mutants
from tests.sim.__main__ import main, regressions, worlds
from tests.sim.scenario import simulate

SEEDS = 60
"""Enough to catch every mutant; `./justw campaign sim` runs thousands."""

PROCESSES = 2


@pytest.mark.regression("R20")
def test_no_invariant_is_broken_in_any_world(capsys: pytest.CaptureFixture[str]) -> None:
    """Each seed is a world with its own work and its own faults."""
    code = main(["--seeds", str(SEEDS), "--processes", str(PROCESSES)])

    output = capsys.readouterr().out
    assert code == 0, output
    assert output.splitlines()[-1].startswith(f"{SEEDS} seeds, 0 violations, ")


def test_no_world_that_once_broke_breaks_again() -> None:
    """Every seed that ever found a fault stays sound."""
    outcomes = [simulate(seed) for seed in regressions()]

    assert outcomes
    assert [each.violations for each in outcomes if each.violations] == []


def test_every_world_has_its_share_of_work_and_faults() -> None:
    """At least 300 tasks and 5 faults, whatever a seed draws."""
    outcomes = [simulate(seed) for seed in range(1, 11)]

    assert min(each.tasks for each in outcomes) >= 300
    assert min(sum(each.faults.values()) for each in outcomes) >= 5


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
