"""Simulated worlds with steps, waits, signals and subtasks."""

from __future__ import annotations

import pytest

from tests.sim import mutants
from tests.sim.journals.mutants import BREAKS
from tests.sim.journals.scenario import simulate


def test_no_invariant_of_journals_is_broken():
    """Work gets done across failovers, and the oracle has no complaint."""
    outcomes = [simulate(seed) for seed in range(1, 21)]

    assert [(each.seed, each.violations) for each in outcomes if each.violations] == []
    assert sum(each.ends["SUCCEEDED"] for each in outcomes) > 300
    assert sum(each.terms for each in outcomes) > 40


@pytest.mark.parametrize("name", BREAKS)
def test_mutant_breaks_its_invariant(name):
    """Every invariant can fail."""
    mutant, invariant = BREAKS[name]
    caught = mutants.catch(mutant, 1, 30, simulate)

    assert caught is not None
    assert caught.violations[0].invariant == invariant
