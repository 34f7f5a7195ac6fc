"""A new leader knows which leases wait in a worker before that worker has returned."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    Rescheduling,
    Status,
    Supersede,
    TaskFilter,
)
from tests.engine.harness import World, spec
from tests.engine.test_prefetch import Ahead, with_one_waiting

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


def test_a_bulk_cancel_reaches_what_a_stopping_worker_returns_to_give_back():
    """EN-408, EN-411."""
    world, _, waiting = with_one_waiting()
    held = dict(world.out[world.worker])
    world.crash()
    call = change_ready(world, BulkAction.CANCEL)
    world.come_back(held, slots=0)
    world.give_back(waiting)
    assert (world.replies[call].changed, world.status(waiting)) == (1, Status.CANCELLED)


def test_what_a_stopping_worker_still_names_runs():
    """EN-408."""
    world, _, waiting = with_one_waiting()
    held = dict(world.out[world.worker])
    world.crash()
    world.come_back(held, slots=0)
    world.beat(world.worker, *held)
    assert world.status(waiting) == Status.RUNNING


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_started_tasks_beyond_lowered_slots_stay_running(is_rewritten):
    """EN-408: before and after their worker returns."""
    world, *tasks = with_one_waiting()
    world.step(events.SlotsSet(world.worker, 3))
    tasks.append(world.add(spec()))
    world.step(events.SlotsSet(world.worker, 1))
    for task in tasks if is_rewritten else ():
        world.ask(events.Signal(world.call(), task, "news"))
    held = dict(world.out[world.worker])
    world.crash()
    assert {world.status(task) for task in tasks} == {Status.RUNNING}
    world.come_back(held)
    assert {world.status(task) for task in tasks} == {Status.RUNNING}


def test_a_task_sent_ahead_of_lowered_slots_stays_ready():
    """EN-408: although an older lease is from the time of more slots."""
    world = Ahead()
    world.step(events.SlotsSet(world.worker, 2))
    world.add(spec())
    world.step(events.SlotsSet(world.worker, 1))
    waiting = world.add(spec())
    world.finish()
    assert world.held()[1:] == [waiting]
    world.crash()
    assert world.status(waiting) == Status.READY


@pytest.mark.parametrize(("named", "slots"), [(1, 1), (2, 2)])
def test_watchers_hear_of_a_task_that_has_a_slot_when_its_worker_returns(named, slots):
    """EN-408, EN-410: the lease before it never arrived, or the worker has grown."""
    world, _, waiting = with_one_waiting()
    held = dict(list(world.out[world.worker].items())[-named:])
    world.crash()
    world.step(events.Watch(world.call(), (), ()))
    world.come_back(held, slots)
    assert [one.status for one in world.published if one.task_id == waiting] == [Status.RUNNING]
    assert world.snapshot().pools[0].ahead == 0


@pytest.mark.parametrize("failover", [False, True])
def test_a_task_that_an_absent_worker_may_have_started_is_superseded(failover):
    """EN-410: and the newcomer waits for its handler."""
    world, _, waiting = with_one_waiting(sequence="s")
    if failover:
        world.crash()
    else:
        world.lose(world.worker)
    newcomer = world.add(spec(sequence="s", supersede=Supersede.ALL))
    assert (world.status(waiting), world.status(newcomer)) == (Status.CANCELLED, Status.BLOCKED)


@pytest.mark.parametrize("fails_over_again", [False, True])
def test_a_sequence_waits_for_a_cancelled_task_that_may_have_started(fails_over_again):
    """EN-406, EN-408."""
    world, _, waiting = with_one_waiting(sequence="s")
    held, lease = dict(world.out[world.worker]), world.lease_of(waiting).lease
    follower = world.add(spec(sequence="s"))
    world.crash()
    world.cancel(waiting)
    if fails_over_again:
        world.crash()
    world.come_back(held)
    world.finish()
    assert [aborted for aborted, _ in world.aborts[world.worker]] == [lease]
    assert world.status(follower) == Status.BLOCKED
    world.report(world.worker, events.CancelledByWorker(lease))
    assert world.held() == [follower]


def test_a_task_that_was_finished_during_the_outage_keeps_its_result():
    """EN-408: also if its timeout has passed since."""
    world, _, waiting = with_one_waiting(timeout=SECOND)
    held = dict(world.out[world.worker])
    world.crash(gap=5 * SECOND)
    world.come_back(held)
    world.finish(2)
    assert (world.status(waiting), world.view(waiting).attempt) == (Status.SUCCEEDED, 1)


def test_a_waiting_task_loses_an_attempt_if_its_worker_never_returns():
    """EN-408: it may have run."""
    world, _, waiting = with_one_waiting()
    world.crash()
    world.advance(2 * world.settings.pools[0].lease_ttl)
    world.join(2)
    assert (world.lease_of(waiting).attempt, world.snapshot().pools[0].ahead) == (2, 0)
