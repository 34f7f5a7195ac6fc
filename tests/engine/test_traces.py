"""The main scenarios match their reviewed golden traces, step by step."""

from __future__ import annotations

import pytest

from tests.engine.scenarios import SCENARIOS, TRACES, trace


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_matches_its_trace(name: str) -> None:
    """EN-08: `python -m tests.engine.scenarios` rewrites the traces."""
    reported = (TRACES / f"{name}.txt").read_text(encoding="utf-8")
    assert reported == trace(SCENARIOS[name])


def test_no_trace_is_without_a_scenario() -> None:
    """A trace that nothing writes any more would be kept for ever."""
    assert sorted(path.stem for path in TRACES.iterdir()) == sorted(SCENARIOS)
