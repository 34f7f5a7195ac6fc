"""Simulated worlds with steps, waits, signals and subtasks."""

from __future__ import annotations

import pytest

from tests.sim import mutants
from tests.sim.journals.mutants import BREAKS
from tests.sim.journals.scenario import simulate


@pytest.mark.parametrize("first", [1, pytest.param(11, marks=pytest.mark.long)])
def test_no_invariant_of_journals_is_broken(first):
    """Work gets done across failovers, and the oracle has no complaint."""
    outcomes = [simulate(seed) for seed in range(first, first + 10)]

    assert [(each.seed, each.violations) for each in outcomes if each.violations] == []
    assert sum(each.ends["SUCCEEDED"] for each in outcomes) > 150
    assert sum(each.terms for each in outcomes) > 20


@pytest.mark.parametrize("name", BREAKS)
@pytest.mark.long
def test_mutant_breaks_its_invariant(name):
    """Every invariant can fail."""
    mutant, invariant = BREAKS[name]
    caught = mutants.catch(mutant, 1, 30, simulate)

    assert caught is not None
    assert caught.violations[0].invariant == invariant
