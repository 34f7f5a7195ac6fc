"""A reload gives a pool its rules, as if the leader had started with them."""

from __future__ import annotations

import random

import pytest

from cronoq_server.engine.events import Reconfigured
from cronoq_server.engine.model import (
    SECOND,
    EngineSettings,
    Overflow,
    PoolSettings,
    Priority,
    ResourceSettings,
    RetryPolicy,
    Status,
)
from tests.engine.harness import World, spec
from tests.seeds import seeds

DEFAULT = PoolSettings("default")
RESOURCES = (ResourceSettings("customer", permits=2, per_value=True),)
MAIL = PoolSettings(
    "mail",
    max=8,
    max_pending=40,
    overflow=Overflow.SHED_LOWEST,
    lease_ttl=100 * SECOND,
    fair_share=True,
    tenant_weights=(("a", 3.0),),
    retry=RetryPolicy(max_attempts=7),
)


def add_mail(world: World) -> None:
    """Reloads with the pool."""
    world.step(Reconfigured(EngineSettings((DEFAULT, MAIL), RESOURCES)))


def test_a_new_pool_sheds_its_lowest_task() -> None:
    """Also if no other pool sheds."""
    world = World(resources=RESOURCES)
    add_mail(world)
    low = [world.add(spec(pool="mail", priority=Priority.LOW)) for _ in range(40)]
    world.add(spec(pool="mail", priority=Priority.HIGH))
    assert [world.status(task) for task in low].count(Status.SHED) == 1


def history(seed: int, *, by_reload: bool) -> list[object]:
    """What happens to a mixed backlog after a failover, with or without the pool at first."""
    rng, world = random.Random(seed), World(DEFAULT, MAIL, resources=RESOURCES)
    world.join(slots=2, pool="mail")
    world.join()
    tasks = [world.add(spec())]
    options = [
        {},
        {"resources": (("customer:a", 1),)},
        {"delay": 5 * SECOND},
        {"deadline_in": 20 * SECOND},
        {"sequence": "s"},
        {"priority": Priority.LOW},
    ]
    for _ in range(38):
        world.advance(1000)
        tasks.append(world.add(spec(pool="mail", tenant=rng.choice("abc"), **rng.choice(options))))
    tasks += [world.add(spec(pool="mail", start_in=delay * SECOND)) for delay in (3, 50)]
    world.crash(pools=(DEFAULT,) if by_reload else (DEFAULT, MAIL))
    add_mail(world)
    tasks += [world.add(spec(pool="mail", priority=Priority.HIGH)) for _ in range(5)]
    session = world.join(slots=3, pool="mail")
    seen: list[object] = []
    for _ in range(30):
        seen.append([(world.status(task), world.view(task).attempts_max) for task in tasks])
        world.complete(session, *world.out[session])
        world.advance(4 * SECOND)
    return seen


@pytest.mark.parametrize("seed", seeds(3, short=1))
def test_a_pool_that_is_added_back_behaves_as_after_a_restart(seed: int) -> None:
    """Fair share, retries, leases, shedding and fixed starts apply to its recovered tasks."""
    assert history(seed, by_reload=True) == history(seed, by_reload=False)
