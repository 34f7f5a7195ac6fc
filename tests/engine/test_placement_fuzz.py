"""Placement agrees with its reference implementation on random workloads.

`./justw campaign engine` runs more of them.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cronoq_server.engine.placement import fifo_queue
from tests import thresholds
from tests.engine.placement_world import World

SEEDS = int(os.environ.get("CRONOQ_PLACEMENT_SEEDS", "150"))
BATCH = 50


@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_starts_are_those_of_the_definition(first: int) -> None:
    """In random worlds, the same tasks start in the same order on equally versatile workers."""
    starts = 0
    for seed in range(first, first + BATCH):
        world = World(seed)
        try:
            with thresholds.shrunk(thresholds.PLACEMENT if seed % 2 else {}, seed):
                world.run_events(120)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
        starts += len(world.started)
    assert starts > 20 * BATCH


@pytest.mark.parametrize("seed", [20531, 22357])
def test_a_skipped_round_changes_no_reservation(seed: int) -> None:
    """In these worlds, a starved task has its tokens while no pool is dirty."""
    World(seed).run_events(150)


@pytest.mark.parametrize("uniform_max", [2, fifo_queue.UNIFORM_MAX])
def test_tenants_with_their_own_limits(uniform_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their queues are plain lists until a task differs or they grow long; the order holds."""
    monkeypatch.setattr(fifo_queue, "UNIFORM_MAX", uniform_max)
    for seed in range(SEEDS // 8):
        World(seed, limits_tenants=True).run_events(120)


def test_starts_do_not_depend_on_the_hash_seed() -> None:
    """Nothing is decided by the order of a set or by a hash: tasks and sessions are the same."""
    program = """
from tests.engine.placement_world import World
for seed in range(12):
    world = World(seed)
    world.run_events(60)
    print(world.started)
"""
    reported = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=Path(__file__).parents[2],
            capture_output=True,
            check=True,
        ).stdout
        for hash_seed in ("0", "1", "77")
    ]
    assert len(reported[0]) > 1000
    assert reported[0] == reported[1] == reported[2]
