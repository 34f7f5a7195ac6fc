"""Runs of like tasks have the same outcome as the same tasks one by one."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import MILLISECOND, SECOND, Overflow, PoolSettings, ResourceSettings
from cronoq_server.engine.placement import placement
from cronoq_server.engine.tasks import runs
from cronoq_server.engine.tasks.index import IdIndex
from tests.engine.harness import World, after, spec

OPTIONS = (
    {"pool": "fair"},
    {"pool": "small"},
    {"tenant": "north"},
    {"tags": (("colour", "red"),)},
    {"resources": (("seats", 2),)},
    {"labels": (("gpu", "yes"),)},
    {"timeout": SECOND},
    {"deadline_in": SECOND},
    {"duration_hint": SECOND},
    {"delay": 100 * MILLISECOND},
    {"start_in": 100 * MILLISECOND},
    {"expires_in": 300 * MILLISECOND},
    {"dependencies": after("key-1")},
)


def _like_specs(dice):
    options = {}
    for option in dice.sample(OPTIONS, dice.randrange(3)):
        options |= option
    return [
        spec(
            payload=dice.randbytes(2),
            priority=dice.choice((1, 3, 3, 3)),
            key=f"key-{dice.randrange(30)}" if dice.random() < 0.15 else "",
            **options,
        )
        for _ in range(dice.randint(1, 24))
    ]


def _run(seed):
    dice = random.Random(seed)
    pools = (
        PoolSettings("default", await_unknown_dependencies=SECOND),
        PoolSettings("fair", fair_share=True),
        PoolSettings("small", max_pending=10, overflow=dice.choice(list(Overflow))),
    )
    world = World(*pools, resources=(ResourceSettings("seats", permits=20),), max_pending_total=90)
    for _ in range(2):
        sessions = [world.join(20, pool.name) for pool in pools]
        for _ in range(8):
            specs = _like_specs(dice) + _like_specs(dice)
            world.wait(*world.submit(*specs, mode=events.SubmitMode.MANY).ids[::2])
            world.advance(dice.randrange(200) * MILLISECOND)
            for session in sessions:
                leases = list(world.out.get(session, {}))[: dice.randrange(40)]
                world.complete(session, *leases, *leases[-1:])
            world.snapshot()
            world.page(kinds=("work",))
        world.crash(SECOND)
    return world.taken


def test_runs_change_no_step(monkeypatch):
    """Mutations, effects and timers are equal with runs turned off."""
    used = Counter()
    for name in ("adopt_run", "retire_run"):

        def counted(state, run, *rest, method=getattr(State, name)):  # noqa: B008
            used[method] += len(run)
            method(state, run, *rest)

        monkeypatch.setattr(State, name, counted)
    with_runs = [_run(seed) for seed in range(20)]
    assert len(used) == 2
    assert min(used.values()) > 500

    monkeypatch.setattr(runs, "RUN_MIN", 10**9)
    monkeypatch.setattr(placement, "_RUN_MIN", 10**9)

    for seed, steps in enumerate(with_runs):
        for step, single in zip(steps, _run(seed), strict=True):
            assert step == single, seed


@pytest.mark.parametrize("seed", range(5))
def test_index_takes_runs_across_its_blocks(seed):
    """No live id is lost, and dead ones never make up more than half."""
    dice, living = random.Random(seed), set()
    index = IdIndex(living, block_max=4)
    for first in range(1, 1000, 20):
        added = list(range(first, first + dice.randint(1, 20)))
        living.update(added)
        index.add_all(added)
        gone = sorted(dice.sample(sorted(living), dice.randint(1, len(living))))
        living.difference_update(gone)

        assert index.all_left(gone) == len(living)
        listed = list(index.walk(0, newest_first=False))
        assert [each for each in listed if each in living] == sorted(living)
        assert len(listed) <= 2 * len(living)
