"""Simulated worlds with sequences, holds, superseding and debounce."""

from __future__ import annotations

import pytest

from tests.sim import mutants
from tests.sim.__main__ import SEQUENCE_REGRESSIONS, regressions
from tests.sim.sequences.mutants import BREAKS
from tests.sim.sequences.scenario import simulate


def test_no_invariant_of_sequences_is_broken():
    """Work gets done and superseded across failovers, and the oracles have no complaint."""
    outcomes = [simulate(seed) for seed in range(1, 6)]

    assert [(each.seed, each.violations) for each in outcomes if each.violations] == []
    assert sum(each.ends["SUCCEEDED"] for each in outcomes) > 200
    assert sum(each.ends["CANCELLED"] for each in outcomes) > 200
    assert sum(each.terms for each in outcomes) > 10


@pytest.mark.parametrize("name", BREAKS)
@pytest.mark.long
def test_mutant_breaks_its_invariant(name):
    """Every invariant can fail, though a mutant may break another one in some seeds."""
    mutant, invariant = BREAKS[name]
    with mutants.patched(mutant):
        broken = (each.invariant for seed in range(1, 31) for each in simulate(seed).violations)
        assert invariant in broken


def test_no_world_that_once_broke_breaks_again() -> None:
    """Every seed that ever found a fault stays sound."""
    outcomes = [simulate(seed) for seed in regressions(SEQUENCE_REGRESSIONS)]

    assert outcomes
    assert [each.violations for each in outcomes if each.violations] == []
