"""A lease that never reached its worker meets neither an expiry nor a fixed start."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Resume
from cronoq_server.engine.model import SECOND, MissPolicy, Status
from tests.engine.harness import World, spec
from tests.engine.test_redrive import redrive

LIMITS = pytest.mark.parametrize(
    ("fields", "end"),
    [
        ({"expires_in": SECOND}, Status.MISSED),
        ({"start_in": 0, "on_miss": MissPolicy.SKIP}, Status.MISSED),
        ({"start_in": 0, "on_miss": MissPolicy.FAIL}, Status.FAILED),
        ({"start_in": 0, "on_miss": MissPolicy.FAIL, "expires_in": 2 * SECOND}, Status.FAILED),
    ],
)
FAILOVERS = pytest.mark.parametrize("has_failover", [False, True])


def lose_the_lease(world, gap, *, has_failover, slots=1):
    """A worker is sent a lease, and returns without it after `gap`."""
    worker = world.join()
    if has_failover:
        world.crash(gap)
    else:
        world.lose(worker)
        world.advance(gap)
    world.out.pop(worker, None)
    world.join(slots=slots, resume=Resume(b"token-1", ()))


@LIMITS
@FAILOVERS
def test_a_limit_that_passed_meanwhile_ends_the_task(fields, end, has_failover):
    """EN-54: although the worker has a free slot."""
    world = World()
    task = world.add(spec(**fields))
    lose_the_lease(world, 5 * SECOND, has_failover=has_failover)
    assert (world.status(task), world.ledger.changes[task].attempt) == (end, 0)


@LIMITS
@FAILOVERS
def test_a_limit_that_is_ahead_still_applies(fields, end, has_failover):
    """EN-54: also under the next leader."""
    world = World()
    task = world.add(spec(**fields))
    lose_the_lease(world, 1, has_failover=has_failover, slots=0)
    for leader in (world.successor(), world):
        assert leader.status(task) == Status.READY
        leader.advance(5 * SECOND)
        assert leader.status(task) == end


@LIMITS
@FAILOVERS
def test_a_limit_that_a_redrive_dropped_does_not_return(fields, end, has_failover):
    """EN-54: it is still in the spec."""
    world = World()
    task = world.add(spec(**fields))
    world.advance(5 * SECOND)
    assert world.status(task) == end
    redrive(world, task)
    lose_the_lease(world, 5 * SECOND, has_failover=has_failover)
    assert world.status(task) == Status.RUNNING
