"""Simulated worlds whose workers prefetch."""

from __future__ import annotations

import pytest

from tests.sim import mutants
from tests.sim.mutants.prefetch import BREAKS
from tests.sim.prefetch import has_prefetch
from tests.sim.scenario import simulate

SEEDS = list(filter(has_prefetch, range(300)))

RARE = (
    "waiting-counts-as-running",
    "holds-ignored",
    "grant-ignored",
    "wait-counts-against-timeout",
)
"""These take several worlds each, so only `./justw sim --mutants` runs them."""


def test_leases_go_ahead_and_come_back():
    """The invariants have something to look at."""
    faults = (simulate(seed).faults for seed in SEEDS)

    assert any(each.get("leased ahead", 0) > 20 and "lease given back" in each for each in faults)


@pytest.mark.parametrize("name", [name for name in BREAKS if name not in RARE])
@pytest.mark.long
def test_mutant_breaks_its_invariant(name):
    """SM-140 to SM-145: the check of each rule can fail."""
    mutant, invariant = BREAKS[name]
    caught = mutants.catch(mutant, 0, len(SEEDS), lambda index: simulate(SEEDS[index]))

    assert caught is not None
    assert caught.violations[0].invariant == invariant
