"""Simulated worlds with nested subtasks and compensations."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim import mutants
from tests.sim.__main__ import TREE_REGRESSIONS, regressions
from tests.sim.journals import scenario as journals
from tests.sim.trees.mutants import BREAKS
from tests.sim.trees.scenario import TreeWorld, simulate

RARE = (
    "trees-not-recovered",
    "dependant-ignores-the-tree",
    "occurrence-ignores-the-tree",
    "redriven-subtask-outlives-its-starter",
    "dormant-subtask-does-not-join",
    "subtasks-reopen-at-once",
    "every-dormant-holder-wakes",
    "cycles-of-sequences-not-found",
    "cycles-of-dependencies-not-found",
    "every-waiting-head-fails",
    "force-releases-nothing",
)
"""Mutants that take ten seeds or more. `./justw sim --trees --mutants` runs them."""


def test_no_invariant_of_trees_is_broken() -> None:
    """The situations that the invariants are about do arise, across failovers."""
    worlds: list[TreeWorld] = []

    def remembered(*arguments) -> TreeWorld:
        worlds.append(TreeWorld(*arguments))
        return worlds[-1]

    outcomes = [journals.simulate(seed, remembered) for seed in range(1, 11)]

    assert [(each.seed, each.violations) for each in outcomes if each.violations] == []
    assert sum(each.terms for each in outcomes) > 20
    seen = sum((world.trees.seen for world in worlds), Counter())
    for situation in (
        "started at depth 3",
        "ended before its tree",
        "lost in the step of a success",
        "started in a starter's turn",
        "refused as lost",
        "refused as forgotten",
        "refused as compensated",
        "redriven below a starter that is ended",
        "waited for a task of an earlier page",
        "held as missed",
        "tried before",
    ):
        assert seen[situation], seen


@pytest.mark.parametrize("name", [name for name in BREAKS if name not in RARE])
@pytest.mark.long
def test_mutant_breaks_its_invariant(name: str) -> None:
    """A mutant may break another invariant first in some seeds."""
    mutant, invariant = BREAKS[name]
    with mutants.patched(mutant):
        firsts = (each.invariant for seed in range(1, 61) for each in simulate(seed).violations[:1])
        assert invariant in firsts


@pytest.mark.long
def test_no_world_that_once_broke_breaks_again() -> None:
    """Every seed that ever found a fault stays sound."""
    outcomes = [simulate(seed) for seed in regressions(TREE_REGRESSIONS)]

    assert outcomes
    assert [each.violations for each in outcomes if each.violations] == []
