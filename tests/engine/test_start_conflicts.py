"""Fixed starts that meet a redrive, `supersede` or a delay."""

from __future__ import annotations

import pytest

from cronoq_server.engine.effects import DelayIgnored, MissPolicyIgnored
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import (
    SECOND,
    ErrorReason,
    MissPolicy,
    PoolSettings,
    Status,
    Supersede,
)
from tests.engine.harness import World, spec
from tests.engine.test_redrive import redrive, refused

FIXED = spec(start_in=5 * SECOND)
LATEST = spec(start_in=5 * SECOND, sequence="s", supersede=Supersede.WAITING)


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_redrive_stays_within_the_reservable_share(is_taken):
    """EN-130, EN-133: it warns, and the task keeps its start."""
    world = World(PoolSettings("default", max=2))
    task = world.add(FIXED)
    world.cancel(task)
    if is_taken:
        world.add(FIXED)
    assert bool(redrive(world, task).warnings) == is_taken
    for leader in (world.successor(), world):
        leader.join(slots=2)
        pool = leader.snapshot().pools[0]
        assert (pool.reservations, pool.held, leader.status(task)) == (1, 1, Status.SCHEDULED)
        leader.advance(5 * SECOND)
        assert leader.status(task) == Status.RUNNING


@pytest.mark.parametrize("count", [1, 2])
def test_a_superseding_start_takes_its_predecessors_booking(count):
    """EN-130: also within a batch; a refused batch leaves the booking alone."""
    world = World(PoolSettings("default", max=2))
    old = world.add(LATEST)
    refused(world.submit(LATEST, FIXED), ErrorReason.RESERVATION_CONFLICT)
    refused(world.submit(FIXED), ErrorReason.RESERVATION_CONFLICT)
    new = world.submit(*[LATEST] * count).ids[-1]
    assert (world.status(old), world.status(new)) == (Status.CANCELLED, Status.SCHEDULED)
    assert world.snapshot().pools[0].reservations == 1


@pytest.mark.parametrize("is_in_batch", [False, True])
def test_a_booking_is_taken_over_past_a_task_that_does_not_supersede(is_in_batch):
    """EN-130: a batch is admitted if its tasks would be one by one."""
    world = World(PoolSettings("default", max=2))
    rest = spec(sequence=LATEST.sequence), LATEST
    if is_in_batch:
        ids = world.submit(LATEST, *rest).ids
    else:
        ids = [world.add(LATEST), *world.submit(*rest).ids]
    assert [world.status(one) for one in ids] == [Status.CANCELLED, Status.READY, Status.BLOCKED]
    world.cancel(ids[1])
    assert world.snapshot().pools[0].reservations == 1


@pytest.mark.parametrize("delay", [SECOND, 9 * SECOND])
def test_a_delay_beyond_the_fixed_start_is_reported(delay):
    """One that ends before the start is met."""
    world, task = World(), spec(start_in=5 * SECOND, delay=delay)
    world.add(task)
    assert (DelayIgnored(task.kind) in world.taken[-1].step.effects) == (delay > 5 * SECOND)


@pytest.mark.parametrize(
    ("task", "is_reported"),
    [
        (spec(delay=SECOND, on_miss=MissPolicy.SKIP), True),
        (spec(on_miss=MissPolicy.FAIL), True),
        (spec(delay=SECOND), False),
        (spec(start_in=SECOND, on_miss=MissPolicy.SKIP), False),
        (spec(on_miss=MissPolicy.SKIP, tags=((SCHEDULE_TAG, "s"),)), True),
    ],
)
def test_a_miss_policy_without_a_fixed_start_is_reported(task, is_reported):
    """So is that of a schedule's task, which a trigger or backfill creates without one."""
    world = World()
    world.add(task)
    assert (MissPolicyIgnored(task.kind) in world.taken[-1].step.effects) == is_reported


@pytest.mark.parametrize(("most", "share", "slots"), [(90, 0.7, 63), (100, 0.29, 29), (7, 0.5, 3)])
def test_the_whole_reservable_share_can_be_booked(most, share, slots):
    """EN-130: also if the floating-point product is just below a whole number."""
    world = World(PoolSettings("default", max=most, reservable_fraction=share), checks=False)
    for _ in range(slots + 1):
        world.submit(FIXED)
    assert world.snapshot().pools[0].reservations == slots
