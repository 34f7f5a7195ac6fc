"""A short run of the worlds with concurrent steps and rewinds."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim import mutants
from tests.sim.siblings import BREAKS, SiblingWorld, simulate


def test_no_invariant_of_rewinds_is_broken():
    """SM-84 to SM-86: the cases that they are about do arise, across failovers."""
    worlds = []

    def remembered(*arguments):
        worlds.append(SiblingWorld(*arguments))
        return worlds[-1]

    outcomes = [simulate(seed, kind=remembered) for seed in range(1, 4)]

    assert [(each.seed, each.violations) for each in outcomes if each.violations] == []
    assert sum(each.terms for each in outcomes) > len(outcomes)
    seen = sum((world.seen for world in worlds), Counter())
    assert set(seen) == {"kept without a record", "forgotten with a warning"}


@pytest.mark.parametrize("name", BREAKS)
@pytest.mark.long
def test_mutant_breaks_its_invariant(name):
    """A mutant may break other invariants too."""
    mutant, invariant = BREAKS[name]
    with mutants.patched(mutant):
        broken = (each.invariant for seed in range(1, 31) for each in simulate(seed).violations)
        assert invariant in broken
