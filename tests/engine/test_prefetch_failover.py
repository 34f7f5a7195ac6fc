"""A new leader knows which leases wait in a worker before that worker has returned."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.model import SECOND, BulkAction, Rescheduling, Status, TaskFilter
from tests.engine.harness import World, spec
from tests.engine.test_prefetch import with_one_waiting

READY = TaskFilter(statuses=(Status.READY,))
ACTIONS = pytest.mark.parametrize("action", [BulkAction.CANCEL, BulkAction.RESCHEDULE])


def change_ready(world: World, action: BulkAction) -> int:
    """Begins a bulk change of the ready tasks, and returns its call."""
    call, change = world.call(), None if action == BulkAction.CANCEL else Rescheduling(SECOND)
    world.step(events.Bulk(call, READY, action, 10, change=change))
    return call


def test_a_waiting_task_stays_ready_through_failovers():
    """EN-408: also if a leader that never met the worker has written its rows again."""
    world, running, waiting = with_one_waiting()
    for _ in range(2):
        world.crash()
        assert world.view(running).status == Status.RUNNING
        assert world.view(waiting).status == Status.READY
        for task in (running, waiting):
            world.ask(events.Signal(world.call(), task, "news"))


def test_all_leases_of_a_worker_without_prefetch_run():
    """EN-408: even beyond its slots."""
    world = World()
    worker = world.join(2, protocol=8)
    tasks = world.add(spec(), spec())
    world.step(events.SlotsSet(worker, 1))
    world.crash()
    assert [world.view(task).status for task in tasks] == [Status.RUNNING] * 2


@ACTIONS
@pytest.mark.parametrize("has_started", [False, True])
def test_a_bulk_change_waits_for_the_worker_to_return(action, has_started):
    """EN-408, EN-411."""
    world, _, waiting = with_one_waiting()
    held = dict(world.out[world.worker])
    world.crash()
    call = change_ready(world, action)
    world.come_back(held)
    assert call not in world.replies
    if has_started:
        world.finish()
        expected = (0, Status.RUNNING)
    else:
        world.give_back(waiting)
        expected = (1, Status.CANCELLED if action == BulkAction.CANCEL else Status.SCHEDULED)
    assert (world.replies[call].changed, world.status(waiting)) == expected


@ACTIONS
def test_a_bulk_change_counts_what_an_absent_worker_holds_as_refused(action):
    """EN-408, EN-411."""
    world, _, _ = with_one_waiting()
    world.crash()
    call = change_ready(world, action)
    world.advance(2 * SECOND)
    answer = world.replies[call]
    assert (answer.matched, answer.changed, answer.refused) == (1, 0, 1)


def test_a_pause_waits_for_the_worker_to_return():
    """EN-408, EN-411."""
    world, _, waiting = with_one_waiting()
    held = dict(world.out[world.worker])
    world.crash()
    call = world.call()
    assert world.ask(events.SetPoolPaused(call, "default", True)) is None
    world.come_back(held)
    world.give_back(waiting)
    assert call in world.replies
