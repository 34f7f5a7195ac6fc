"""The short form of `./justw campaign sequences`, and proof that its check can fail."""

from __future__ import annotations

import sys

import pytest

from tests.campaigns._sequences_record import Run, Stream, violations
from tests.campaigns._sequences_runner import Plan, run_scenario
from tests.e2e.backend import SHORT, SqliteBackend

PYTHON = {"python": (sys.executable, "conformance/participants/python/participant.py")}


@pytest.mark.long
async def test_every_sequence_sees_its_numbers_in_order(tmp_path):
    """Each kind of fault has happened, too."""
    plan = Plan(sequences=60, messages=8, max_pending=80, deaths=1, kills=1)
    store = SqliteBackend(tmp_path, SHORT, None).store
    runs, counts = await run_scenario(tmp_path, store, PYTHON, plan, 240)
    assert violations(runs, plan.messages) == []
    for what in ("handlers failed", "workers killed", "leaders killed", "superseded"):
        assert counts[what], counts


@pytest.mark.parametrize(
    ("mode", "runs", "text"),
    [
        ("order", [(0, 0, 1, "complete"), (2, 2, 3, "complete")], "before 1 was complete"),
        ("debounce", [(2, 0, 1, "complete"), (1, 2, 3, "complete")], "1 started after 2"),
        ("replace", [(0, 0, 2, "complete"), (2, 1, 3, "complete")], "overlaps"),
        ("debounce", [(1, 0, 1, "complete"), (2, 2, 3, "fail")], "last number"),
    ],
)
def test_the_check_notices(mode, runs, text):
    """A gap, a wrong order, an overlap and a lost last value."""
    (found,) = violations({Stream("s", mode): [Run(*run) for run in runs]}, 3)
    assert text in found
