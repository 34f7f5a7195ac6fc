"""Handlers that outlive their timeout, and tasks that kill their worker."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import CancelledByWorker, HeartbeatsRead
from cronoq_server.engine.model import SECOND, PoolSettings, Status
from tests.engine.harness import World, spec


def timed_out():
    """A task whose handler still runs after its timeout, and a free slot."""
    world = World()
    worker, task = world.join(2), world.add(spec(timeout=SECOND))
    lease = world.lease(worker).lease
    world.advance(SECOND)
    return world, worker, task, lease


@pytest.mark.parametrize(("ends_after", "retry_after"), [(0, 1), (3, 3)])
def test_retry_waits_for_the_handler_and_for_its_backoff(ends_after, retry_after):
    """EN-183."""
    world, worker, task, lease = timed_out()
    began = world.wall
    world.advance(ends_after * SECOND)
    assert world.status(task) == Status.RETRYING

    world.report(worker, CancelledByWorker(lease))
    world.advance(SECOND)
    view = world.view(task)
    assert view.attempt == 2
    assert view.started_at - began == pytest.approx(retry_after * SECOND, abs=1)


@pytest.mark.parametrize("fails_over", [False, True])
def test_handler_that_never_ends_delays_the_retry_until_its_lease_would_expire(fails_over):
    """EN-183."""
    world, worker, task, lease = timed_out()
    if fails_over:
        world.crash()
        worker = world.join()
    for beat in range(1, 29):
        world.advance(SECOND)
        world.step(HeartbeatsRead(worker, [lease], (), beat, lease))
    assert world.view(task).attempt == 1

    world.advance(SECOND)
    assert world.view(task).attempt == 2


def crash(world, worker):
    """The worker dies; its tasks become ready before the next one comes."""
    world.lose(worker, clean=True)
    world.leap(10 * SECOND)


@pytest.mark.parametrize("fair_share", [False, True])
@pytest.mark.parametrize("place", [0, 4, 9])
def test_task_that_kills_its_worker_dead_letters_no_neighbour(place, fair_share):
    """EN-184."""
    world = World(PoolSettings("default", fair_share=fair_share))
    tasks = world.add(*[spec(tenant="a")] * 10)
    worker = world.join(10)
    while world.engine._state.tasks.live:
        running = {lease.task_id: lease for lease in world.out[worker].values()}
        if tasks[place] in running:
            crash(world, worker)
            worker = world.join(10)
        else:
            world.complete(worker)

    ends = [world.status(task) for task in tasks]
    assert ends.pop(place) == Status.DEAD_LETTERED
    assert set(ends) == {Status.SUCCEEDED}


def test_suspects_spread_over_workers_and_hold_up_no_other_task():
    """EN-184: and after one crash all run at once."""
    world = World()
    world.add(*[spec("suspect")] * 5)
    for _ in range(2):
        worker = world.join(10)
        assert len(world.out[worker]) == 5
        crash(world, worker)
    world.add(*[spec("plain")] * 4)
    workers = [world.join(5), world.join(5)]
    world.advance(5 * SECOND)

    kinds = [[lease.spec.kind for lease in world.out[each].values()] for each in workers]
    assert [each.count("suspect") for each in kinds] == [1, 1]
    assert sum(each.count("plain") for each in kinds) == 4
