"""The effect of long or hanging attempts on autoscaling and start estimates."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import SECOND, PoolSettings, ResourceSettings
from tests.engine.harness import World, spec

PATIENT = 3600 * SECOND


def desired(world: World) -> int:
    """The slots that the only pool wants."""
    return world.snapshot().pools[0].desired


def test_running_attempts_keep_their_slots_wanted() -> None:
    """EN-150: long after their arrival is forgotten, and no longer than they run."""
    world = World(PoolSettings("default", lease_ttl=PATIENT))
    world.add(*[spec()] * 40)
    session = world.join(slots=40)
    for _ in range(8):
        world.advance(50 * SECOND)
        assert desired(world) == world.scaled["default"] == 40
    world.complete(session)
    world.advance(600 * SECOND)
    assert desired(world) == 0


def test_a_new_leader_wants_the_slots_of_running_attempts_at_once() -> None:
    """EN-150: rising step by step from the minimum would stop busy workers."""
    world = World(PoolSettings("default", lease_ttl=PATIENT))
    world.add(*[spec()] * 40)
    world.join(slots=40)
    world.crash()
    assert desired(world) == 40
    world.advance(2 * SECOND)
    assert world.scaled["default"] == 40


@pytest.mark.parametrize("slots", [1, 8], ids=["slot", "permit"])
def test_no_start_is_promised_behind_an_aborted_handler(slots: int) -> None:
    """It keeps its slot and its permit for as long as it hangs."""
    world = World(resources=(ResourceSettings("calls", permits=1),))
    needs = (("calls", 1),) if slots > 1 else ()
    _, hung, waiting = world.add(*[spec(resources=needs)] * 3)
    world.complete(world.join(slots=slots))
    world.cancel(hung)
    assert world.detail(waiting).queue.start_in is None
