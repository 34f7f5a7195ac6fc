"""The worker scenarios of the conformance suite, with Python's handlers in child processes."""

from __future__ import annotations

import re

import pytest
from cronoq_conformance.languages import CONFORMANCE, Language
from cronoq_conformance.run import VERBS, run_all
from cronoq_conformance.scenario import Scenario, read_scenarios

PARTICIPANT = Language(
    "python",
    ("python", "conformance/participants/python/participant.py", "--processes"),
    preload="cronoq",
)
# Each slot is a process.
SLOTS_MAX = 4
JOBS = 3


def _is_selected(scenario: Scenario, group: str) -> bool:
    slots = re.findall(r"'slots': (\d+)", repr((scenario.steps, scenario.variables)))
    is_small = scenario.cluster is None and all(int(count) <= SLOTS_MAX for count in slots)
    return scenario.group == group and scenario.is_for("python") and is_small


@pytest.mark.parametrize(
    "group",
    [
        pytest.param("work", marks=pytest.mark.long),
        pytest.param("prefetch", marks=pytest.mark.long),
        pytest.param("drain", marks=pytest.mark.long),
        "steps",
        pytest.param("journal", marks=pytest.mark.long),
        pytest.param("concurrency", marks=pytest.mark.long),
        pytest.param("feeds", marks=pytest.mark.long),
    ],
)
async def test_scenarios_pass_with_handlers_in_children(group):
    """These groups depend on where handlers run; the others test the connection."""
    scenarios = read_scenarios(CONFORMANCE / "scenarios", frozenset(VERBS))
    selected = [scenario for scenario in scenarios if _is_selected(scenario, group)]
    outcomes = await run_all(selected, [PARTICIPANT], [], JOBS, lambda _: None)
    assert outcomes
    assert {one.scenario.full_name: one.failure for one in outcomes if one.failure} == {}
