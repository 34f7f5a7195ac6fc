"""A lease that never reached its worker meets neither an expiry nor a fixed start."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Nacked, Resume, SlotsSet, Unsent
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


@LIMITS
@FAILOVERS
def test_a_task_whose_handler_has_rejected_it_is_never_missed(fields, end, has_failover):
    """EN-54: the lost lease has attempt number 1, but is not the first."""
    world = World()
    task = world.add(spec(**fields))
    first = world.join()
    world.nack(first, world.lease(first).lease)
    world.lose(first, clean=True)
    second = world.join()
    if has_failover:
        world.crash()
    world.advance(5 * SECOND)
    world.out.pop(second, None)
    world.join(resume=Resume(b"token-2", ()))
    assert world.status(task) == Status.RUNNING != end


@LIMITS
@pytest.mark.parametrize("unstarted", [False, True])
def test_limits_outlast_only_the_unstarted_nack_of_a_stopping_worker(fields, end, unstarted):
    """EN-54: it does not prefetch."""
    world = World()
    task, worker = world.add(spec(**fields)), world.join()
    world.step(SlotsSet(worker, 0))
    world.report(worker, Nacked(world.lease(worker).lease, "", unstarted=unstarted))
    world.advance(5 * SECOND)
    assert world.status(task) == (end if unstarted else Status.READY)


@LIMITS
def test_limits_outlast_an_unstarted_nack_that_precedes_the_drain(fields, end):
    """EN-54: a worker at its task limit, or one that resends reports, nacks before SetSlots(0)."""
    world = World()
    task, worker = world.add(spec(**fields)), world.join()
    world.report(worker, Nacked(world.lease(worker).lease, "", unstarted=True))
    world.step(SlotsSet(worker, 0))
    world.lose(worker, clean=True)
    world.advance(5 * SECOND)
    assert world.status(task) == end


@LIMITS
@pytest.mark.parametrize("how", ["unsent", "closed", "resumed"])
def test_limits_outlast_a_lease_that_returns_before_its_release(fields, end, how):
    """EN-54: the start is undone after its commit."""
    world = World()
    worker, world.releases = world.join(), False
    task = world.add(spec(**fields))
    number = world.taken[-1].step.number
    if how == "unsent":
        world.step(SlotsSet(worker, 0), Unsent(worker, (world.lease(worker).lease,)))
    elif how == "closed":
        world.lose(worker, clean=True)
    else:
        assert not world.joined[world.resume(worker, slots=0)].adopted
    world.release(number)
    for leader in (world.successor(), world):
        leader.advance(5 * SECOND)
        assert leader.status(task) == end


@FAILOVERS
def test_a_fixed_start_that_a_redrive_kept_still_applies(has_failover):
    """EN-54: it was ahead at the redrive."""
    world = World()
    task = world.add(spec(start_in=SECOND, on_miss=MissPolicy.SKIP))
    world.cancel(task)
    redrive(world, task)
    world.advance(SECOND)
    lose_the_lease(world, 5 * SECOND, has_failover=has_failover)
    assert world.status(task) == Status.MISSED


def test_an_undelivered_start_is_no_hit():
    """EN-54: it counts once, as a miss."""
    world = World()
    world.add(spec(start_in=0, on_miss=MissPolicy.SKIP))
    lose_the_lease(world, 5 * SECOND, has_failover=False)
    assert world.snapshot().pools[0].fixed_start_hit_rate == 0
