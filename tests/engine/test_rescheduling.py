"""Changing the start or the priority of waiting tasks."""

from __future__ import annotations

import pytest

from cronoq_server.engine.effects import BulkResult, Done, FromStore
from cronoq_server.engine.events import Bulk, Failed, Redrive, Reschedule, SetPoolPaused, SlotsSet
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    ErrorReason,
    MissPolicy,
    Overflow,
    PoolSettings,
    Priority,
    Rescheduling,
    RetryPolicy,
    Status,
    TaskFilter,
)
from tests.engine.harness import World, after, spec
from tests.engine.journals import Journals, receive, sleep, subtask
from tests.engine.sequences import member
from tests.engine.trees import Trees

HOUR = 3600 * SECOND
NOW, LATER = Rescheduling(0), Rescheduling(HOUR)
URGENT = Rescheduling(priority=Priority.CRITICAL)
SLOW = RetryPolicy(3, HOUR, 1.0, HOUR, jitter=False)


def move(world, task, change=NOW, **fields):
    """Reschedules a task; returns the answer."""
    return world.ask(Reschedule(world.call(), task, change, **fields))


def cause(answer):
    """Why a reschedule was refused."""
    assert answer.reason == ErrorReason.NOT_RESCHEDULABLE
    return dict(answer.details)["cause"]


def in_backoff(world, **fields):
    """A task whose first attempt has failed, and its worker."""
    task, worker = world.add(spec(retry=SLOW, **fields)), world.join()
    world.fail(worker)
    return task, worker


def test_a_backoff_ends_now_and_the_budget_stays():
    """EN-320, EN-323: the second of three attempts starts, under this leader or the next."""
    world = World()
    task, worker = in_backoff(world)
    assert move(world, task) == Done(True)
    assert world.successor().status(task) == Status.READY
    world.advance(1)
    view = world.view(task)
    assert (view.status, view.attempt, view.attempts_max) == (Status.RUNNING, 2, 3)
    world.complete(worker)
    world.advance(2 * HOUR)


@pytest.mark.parametrize("start", [{"delay": HOUR}, {"start_in": HOUR}, {"start_in": 5 * SECOND}])
def test_a_first_start_is_brought_forward(start):
    """EN-320, EN-323: nothing of the old start is left, not even its miss policy."""
    world = World(PoolSettings("default", max=2))
    task = world.add(spec(on_miss=MissPolicy.SKIP, **start))
    assert move(world, task) == Done(True)
    assert move(world, task) == Done(False)
    world.add(spec(**start))  # the only booking is free again
    for leader in (world.successor(), world):
        assert leader.status(task) == Status.READY
        leader.advance(2 * HOUR)
        assert leader.status(task) == Status.READY


def test_a_postponed_fixed_start_holds_no_slot():
    """EN-320: the timer of its old hold is dead."""
    world = World()
    fixed, worker = world.add(spec(start_in=60 * SECOND)), world.join()
    move(world, fixed, LATER)
    world.advance(55 * SECOND)
    other = world.add(spec())
    assert world.lease(worker).task_id == other


@pytest.mark.parametrize("past", ["new", "failed", "given back"])
def test_a_ready_task_is_postponed(past):
    """EN-320, EN-323: it starts at the new time, with as many attempts left as before."""
    world = World()
    task = world.add(spec())
    if past != "new":
        worker = world.join()
        world.step(SlotsSet(worker, 0))
        (world.fail if past == "failed" else world.nack)(worker)
        world.advance(SECOND)
    assert move(world, task, Rescheduling(not_before=world.wall + HOUR)) == Done(True)
    for leader in (world.successor(), world):
        leader.advance(HOUR - 1)
        leader.join()
        assert leader.view(task).next_run_at == leader.wall + 1
        leader.advance(1)
        view = leader.view(task)
        assert view.status == Status.RUNNING
        assert view.attempts_max - view.attempt == (1 if past == "failed" else 2)


def test_dependencies_and_sequences_are_not_skipped():
    """EN-321: only a blocked task's own delay can go, and it then still waits."""
    world = World()
    parent = world.add(member(delay=HOUR))
    child, behind = world.add(spec(dependencies=after(parent)), member())
    delayed = world.add(spec(dependencies=after(parent), delay=9 * HOUR))
    assert (cause(move(world, child)), cause(move(world, behind))) == ("dependency", "sequence")
    assert cause(move(world, child, Rescheduling(0, priority=1))) == "dependency"
    assert world.view(child).spec.priority == Priority.NORMAL
    assert move(world, delayed) == move(world, parent) == Done(True)
    for leader in (world.successor(), world):
        worker = leader.join(5)
        assert leader.lease(worker).task_id == parent
        leader.complete(worker)
        assert {lease.task_id for lease in leader.out[worker].values()} == {child, behind, delayed}


def test_a_rescheduled_child_still_waits_for_an_unknown_key():
    """EN-323: its stored change does not make its edges count as satisfied."""
    world = World(PoolSettings("default", await_unknown_dependencies=HOUR))
    child = world.add(spec(dependencies=after("later")))
    move(world, child, URGENT)
    assert world.successor().status(child) == Status.BLOCKED


@pytest.mark.parametrize("wait", [sleep(), receive(), subtask(delay=HOUR)])
def test_a_suspension_is_not_skipped(wait):
    """EN-321, EN-322: only the priority changes, which later subtasks inherit."""
    world = Journals().start()
    world.suspend(wait)
    before = world.status(world.task)
    assert cause(move(world, world.task)) == cause(move(world, world.task, LATER)) == "suspended"
    assert move(world, world.task, URGENT) == Done(True)
    view = world.successor().view(world.task)
    assert (view.status, view.spec.priority) == (before, Priority.CRITICAL)


def test_a_retry_still_waits_for_its_aborted_handler():
    """EN-321: two attempts do not overlap because of a reschedule."""
    world = World()
    task, worker = world.add(spec(retry=SLOW, timeout=SECOND)), world.join(2)
    lease = world.lease(worker).lease
    world.advance(2 * SECOND)
    move(world, task)
    view = world.view(task)
    assert view.status == Status.RETRYING
    assert view.waiting_for == ("the handler of its last attempt to stop",)
    world.fail(worker, lease)
    assert world.status(task) == Status.RUNNING


@pytest.mark.parametrize("has_snoozed", [False, True])
def test_an_expiry_that_the_worker_checks_is_not_passed(has_snoozed):
    """EN-321: it outlasts a failed attempt, but not a snooze. A malformed tag sets none."""
    world, name = World(), "cronoq.worker_expiry"
    task = world.add(spec(retry=SLOW, tags=((name, str(world.wall + HOUR)),)))
    assert cause(move(world, task, LATER)) == "expiry"
    worker = world.join()
    world.report(worker, Failed(*world.out[worker], "", retry_after=HOUR, snoozed=has_snoozed))
    assert move(world, task, Rescheduling(SECOND)) == Done(True)
    assert (move(world, task, LATER) == Done(True)) == has_snoozed
    assert move(world, world.add(spec(delay=SECOND, tags=((name, "soon"),))), LATER) == Done(True)


def test_a_redrive_lifts_the_expiry_that_a_worker_checks():
    """EN-321: also if the task has had no attempt."""
    world = World()
    task = world.add(spec(tags=(("cronoq.worker_expiry", str(world.wall + HOUR)),)))
    world.cancel(task)
    world.ask(Redrive(world.call(), task, found=world.ledger.find([task], [])))
    assert move(world, task, LATER) == Done(True)


def test_what_cannot_be_moved_says_why():
    """EN-321: a running task, a start beyond the expiry, an ended task and another pool's."""
    world = World()
    running, worker = world.add(spec()), world.join()
    expiring = world.add(spec(expires_in=HOUR))
    assert cause(move(world, running, URGENT)) == "running"
    assert cause(move(world, expiring, LATER)) == "expiry"
    assert move(world, expiring, scope=frozenset({"other"})).reason == ErrorReason.TASK_UNKNOWN
    world.complete(worker)
    assert isinstance(move(world, running), FromStore)
    world = World(store_journals=False)
    assert move(world, world.add(spec())).reason == ErrorReason.UNSUPPORTED


@pytest.mark.parametrize("fair_share", [False, True])
def test_a_new_priority_orders_the_queue(fair_share):
    """EN-322, EN-323: within its new class, a task keeps its age."""
    world = World(PoolSettings("default", fair_share=fair_share))
    first, second = world.add(spec(), spec())
    world.advance(SECOND)
    third = world.add(spec(priority=Priority.CRITICAL))
    move(world, second, URGENT)
    for leader in (world.successor(), world):
        worker, order = leader.join(), []
        for _ in range(3):
            order.append((leader.lease(worker).task_id, leader.lease(worker).spec.priority))
            leader.complete(worker)
        assert order == [(second, 1), (third, 1), (first, 3)]
        assert leader.view(second).spec.priority == Priority.CRITICAL


def test_a_fixed_start_keeps_its_slot_with_a_new_priority():
    """EN-322: no other task takes the slot that is held for it."""
    world = World()
    worker, fixed = world.join(), world.add(spec(start_in=5 * SECOND))
    move(world, fixed, Rescheduling(priority=Priority.LOW))
    world.add(spec(duration_hint=HOUR))
    world.advance(5 * SECOND)
    assert world.lease(worker).task_id == fixed


def test_a_full_queue_sheds_by_the_new_priority():
    """EN-322: the raised task stays, and the lowered one goes."""
    world = World(PoolSettings("default", max_pending=2, overflow=Overflow.SHED_LOWEST))
    lowered, raised = world.add(spec(priority=Priority.HIGH), spec(priority=Priority.LOW))
    move(world, raised, URGENT)
    move(world, lowered, Rescheduling(priority=Priority.LOW))
    for leader in (world.successor(), world):
        leader.add(spec())
        assert (leader.status(lowered), leader.status(raised)) == (Status.SHED, Status.READY)


def test_a_redrive_keeps_the_changes():
    """EN-323: the submitted delay and priority do not come back."""
    world = Journals().start(slots=0, delay=HOUR)
    move(world, world.task, Rescheduling(0, priority=Priority.HIGH))
    world.cancel(world.task)
    world.redrive()
    for leader in (world.successor(), world):
        view = leader.view(world.task)
        assert (view.status, view.spec.priority) == (Status.READY, Priority.HIGH)


@pytest.mark.parametrize("is_behind", [False, True])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_redrive_keeps_the_new_start_of_a_later_attempt(is_behind, fails_over):
    """EN-323: also through a second redrive, and after a wait for its turn."""
    world = Trees()
    world.task = world.add(spec(retry=SLOW, sequence="account"))
    world.fail(world.worker)
    start = world.wall + 2 * HOUR
    move(world, world.task, Rescheduling(2 * HOUR))
    ahead = [world.add(spec(sequence="account", delay=SECOND))] if is_behind else []
    for _ in range(2):
        world.cancel(world.task)
        world.redrive()
    if fails_over:
        world.fail_over()
    world.advance(SECOND)
    assert world.drain() == ahead
    for leader in (world.successor(), world):
        view = leader.view(world.task)
        assert (view.status, view.next_run_at) == (Status.RETRYING, start)
    world.advance(2 * HOUR)
    assert world.drain() == [world.task]


@pytest.mark.parametrize("changes", [(), (LATER, NOW)])
def test_a_redrive_keeps_no_backoff_and_no_replaced_start(changes):
    """EN-323: only a start that a reschedule has set, and that is still ahead, lasts."""
    world = Trees()
    world.checks = False  # a backoff of zero ends in the next step, but at once for a new leader
    world.task = world.add(spec(retry=SLOW))
    world.step(SlotsSet(world.worker, 0))
    world.fail(world.worker)
    for change in changes:
        move(world, world.task, change)
    world.cancel(world.task)
    world.redrive()
    assert world.status(world.task) == Status.READY


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_postponed_starter_stays_so_when_its_subtask_is_redriven(fails_over):
    """EN-323: it waits for the subtask again, and then for its new start."""
    world = Trees()
    world.task = world.add(spec())
    child = world.starts(world.task)
    world.step(SlotsSet(world.worker, 0))
    world.end(child, failure="down")
    start = world.wall + HOUR
    move(world, world.task, LATER)
    assert world.redrive(task=child).starter_waits
    if fails_over:
        world.fail_over()
    else:
        world.step(SlotsSet(world.worker, 1))
    assert world.drain() == [child]
    for leader in (world.successor(), world):
        view = leader.view(world.task)
        assert (view.status, view.next_run_at) == (Status.RETRYING, start)
    world.advance(HOUR)
    assert world.drain() == [world.task]


def test_a_page_counts_what_it_changes_and_what_it_cannot():
    """EN-321: a dry run gives the same counts, and writes nothing."""
    world = World()
    delayed, _ = world.add(spec(delay=HOUR), spec())
    world.add(spec(dependencies=after(delayed)))
    other = world.add(spec("other", delay=HOUR))

    def page(**fields):
        wanted = TaskFilter(kinds=("work",))
        return world.ask(Bulk(world.call(), wanted, BulkAction.RESCHEDULE, 9, change=NOW, **fields))

    left = {
        "refused": 1,
        "unchanged": 1,
        "refused_by_cause": (("dependency", 1),),
        "newest_id": other,
    }
    assert page(dry_run=True) == BulkResult(3, 0, 0, **left)
    assert not world.taken[-1].step.mutations
    assert page() == BulkResult(3, 1, 0, **left)
    assert (world.status(delayed), world.status(other)) == (Status.READY, Status.SCHEDULED)


def test_running_a_ready_fixed_start_now_ends_its_miss_policy():
    """EN-320, EN-323: it keeps its place in the queue."""
    world = World(PoolSettings("default", max=2))
    task = world.add(spec(start_in=SECOND, tolerance=60 * SECOND, on_miss=MissPolicy.SKIP))
    world.advance(2 * SECOND)
    world.add(spec())
    world.advance(SECOND)
    assert [move(world, task), move(world, task)] == [Done(True), Done(False)]
    for leader in (world.successor(), world):
        leader.advance(100 * SECOND)
        assert leader.lease(leader.join()).task_id == task


def test_the_queue_position_counts_tasks_with_a_new_priority():
    """They stand between the tasks of their new class, by the time that they have waited."""
    world = World()
    tasks = world.add(*[spec(priority=Priority.CRITICAL), spec()] * 3)
    for task in tasks[1::2]:
        move(world, task, URGENT)
    assert [world.detail(task).queue.ahead for task in tasks] == [0, 1, 2, 3, 4, 5]


def test_a_start_that_the_task_has_already_is_no_change():
    """Whether its submit or a reschedule has set it. A fixed start still loses its booking."""
    world = World(PoolSettings("default", max=2))
    retrying, _ = in_backoff(world)
    start = world.now.wall + 2 * HOUR
    change = Rescheduling(not_before=start)
    assert move(world, world.add(spec(not_before=start)), change) == Done(False)
    for task in (retrying, world.add(spec(delay=HOUR)), world.add(spec(start_in=2 * HOUR))):
        assert move(world, task, change) == Done(True)
        assert move(world, task, change, dry_run=True) == move(world, task, change) == Done(False)
        assert move(world, task, LATER) == move(world, task, change) == Done(True)


def test_new_priority_does_not_pass_a_held_slot_to_a_later_start():
    """EN-322: neither before its start, nor while it is ready."""
    world = World()
    world.join()
    first, _ = world.add(spec(start_in=SECOND), spec(start_in=9 * SECOND))
    move(world, first, URGENT)
    world.ask(SetPoolPaused(world.call(), "default", True))
    world.advance(SECOND)
    move(world, first, Rescheduling(priority=Priority.HIGH))
    world.ask(SetPoolPaused(world.call(), "default", False))
    assert world.status(first) == Status.RUNNING


@pytest.mark.parametrize("is_redriven", [False, True])
def test_a_task_that_is_put_off_counts_as_a_retry_only_until_it_is_redriven(is_redriven):
    """Alerts would otherwise report a failure without a message."""
    world = Trees()
    world.task = world.add(spec(retry=SLOW))
    world.fail(world.worker)
    move(world, world.task, Rescheduling(2 * HOUR))
    if is_redriven:
        world.cancel(world.task)
        world.redrive()
    for leader in (world.successor(), world):
        view = leader.view(world.task)
        assert (view.status, view.snoozed) == (Status.RETRYING, is_redriven)
