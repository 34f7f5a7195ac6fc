"""Autoscaling takes no samples while they can change nothing."""

import random

import pytest

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.effects import Scaled
from cronoq_server.engine.model import SECOND, PoolSettings
from tests.engine.harness import World, spec


def test_a_task_without_a_worker_does_not_keep_waking_the_engine() -> None:
    """EN-152: a test clock stops at every wake-up, so a day would take 86 400 steps."""
    world = World(PoolSettings("default"), PoolSettings("idle"))
    task = world.add(spec())
    world.advance(120 * SECOND)
    assert (world.wake_at.mono, world.scaled) == (NEVER, {"default": 1})
    world.advance(86_400 * SECOND + 1)
    world.cancel(task)
    world.advance(SECOND)
    assert world.scaled == {"default": 0}


def signal_changes(seed: int, *, steps_every_second: bool) -> list[tuple[int, Scaled]]:
    """When the desired slots change under bursts and cancellations between long pauses."""
    rng, world = random.Random(seed), World(PoolSettings("default"), PoolSettings("other"))
    world.add(spec())
    bursts: list[list[int]] = []
    for _ in range(6):
        pause = rng.choice((3, 40, 150))
        for seconds in [1] * pause if steps_every_second else [pause]:
            world.advance(seconds * SECOND)
        world.advance(SECOND // 2)
        if bursts and rng.random() < 0.5:
            for task in bursts.pop():
                world.cancel(task)
        else:
            bursts.append(world.submit(*[spec(pool=rng.choice(("default", "other")))] * 40).ids)
        world.advance(SECOND // 2)
    effects = [(each.now.mono, effect) for each in world.taken for effect in each.step.effects]
    return [(at, effect) for at, effect in effects if isinstance(effect, Scaled)]


@pytest.mark.parametrize("seed", range(3))
def test_omitted_samples_do_not_change_the_signal(seed: int) -> None:
    """EN-150, EN-151: neither the rate of the next burst nor the stabilization window."""
    expected = signal_changes(seed, steps_every_second=True)
    assert signal_changes(seed, steps_every_second=False) == expected


def test_a_key_expires_on_time_beside_a_steady_backlog() -> None:
    """A step forgets keys only after its submits, so the memory store needs one before them."""
    world = World(key_retention=300 * SECOND, store_remembers=False)
    world.add(spec())
    world.cancel(world.add(spec(key="report")))
    expiry = world.mono + 300 * SECOND
    world.advance(120 * SECOND)
    assert world.wake_at.mono == expiry + 1
    world.advance(200 * SECOND)
    assert world.wake_at.mono == NEVER
    assert not world.submit(spec(key="report")).duplicates
