"""Random workloads: the invariants hold after every step, and all tasks end."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cronoq_server.engine.model import FIRST_TERMINAL
from tests.engine.workloads import PrefetchWorkload, Workload, everything_ends
from tests.seeds import seeds


@pytest.mark.parametrize("seed", seeds(60, short=20))
def test_random_workload_keeps_every_invariant_and_ends(seed: int) -> None:
    """EN-06, EN-40, EN-60, EN-90: counts, slots, numbers, indexes and permits never drift."""
    _live(Workload(seed), 150)


@pytest.mark.parametrize("seed", range(8))
def test_random_workload_with_prefetch_keeps_every_invariant_and_ends(seed: int) -> None:
    """EN-400: whatever a worker reports on a waiting lease, and in whatever order."""
    _live(PrefetchWorkload(seed), 150)


@settings(max_examples=30)
@given(st.randoms(use_true_random=False))
def test_failing_workload_is_shrunk(rng: random.Random) -> None:
    """EN-06, EN-40, EN-60, EN-90: the same, from draws that can be shrunk to what matters."""
    _live(Workload(rng), 25)


def _live(workload: Workload, steps: int) -> None:
    for _ in workload.run(steps):
        pass
    assert everything_ends(workload.world), list(workload.world.engine._state.tasks.live.values())
    ledger = workload.world.ledger
    assert ledger.rows.keys() == ledger.ends.keys()
    assert all(change.status >= FIRST_TERMINAL for change in ledger.changes.values())
