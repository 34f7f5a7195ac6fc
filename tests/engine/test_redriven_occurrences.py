"""A redriven occurrence waits for its turn, unless its schedule allows overlap."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from cronoq_server.engine.dependencies import resolution
from cronoq_server.engine.events import BackfillSchedule, Cancel, TriggerSchedule
from cronoq_server.engine.model import SECOND, Overlap, Status
from tests.engine.harness import World, spec
from tests.engine.test_redrive import redrive
from tests.engine.test_rescheduling import cause, move
from tests.engine.test_schedules import put
from tests.engine.trees import Trees


def trigger(world: World) -> int:
    """Creates an occurrence."""
    world.advance(SECOND)
    return int(world.ask(TriggerSchedule(world.call(), "s")).task_id)


def failed(world: World) -> int:
    """Creates an occurrence that fails in its first attempt."""
    task = trigger(world)
    world.fail(session := world.join(), permanent=True)
    world.lose(session, clean=True)
    return task


def assert_run_alone(world: World, *tasks: int) -> None:
    """These run one at a time in this order, under this leader and the next."""
    for leader in (world.successor(), world):
        session = leader.join(5)
        for task in tasks:
            assert leader.lease(session).task_id == task
            leader.complete(session)


@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.QUEUE, Overlap.QUEUE_ON_SUCCESS])
def test_it_waits_for_the_live_occurrences(overlap: Overlap) -> None:
    """EN-118: in the order of the redrives, whether or not it has had an attempt."""
    world = World()
    put(world, overlap=overlap)
    first = failed(world)
    put(world, overlap=overlap)
    world.cancel(second := trigger(world))
    put(world, overlap=overlap)
    live = trigger(world)
    assert len(redrive(world, second).warnings) == (overlap == Overlap.QUEUE_ON_SUCCESS)  # repaired
    redrive(world, first)
    assert world.view(second).waiting_for == (f"schedule s: behind task {live}",)
    assert cause(move(world, second)) == "dependency"
    assert_run_alone(world, live, second, first)


@pytest.mark.parametrize("finished_max", [100, 0], ids=["remembered", "only stored"])
@pytest.mark.parametrize("is_repaired", [False, True])
def test_one_that_a_broken_chain_skipped_needs_the_success_of_the_one_before(
    is_repaired: bool, finished_max: int
) -> None:
    """EN-122: also if that one had left memory when this one was created."""
    world = World(finished_max=finished_max)
    put(world, overlap=Overlap.QUEUE_ON_SUCCESS)
    first, second = failed(world), trigger(world)
    redrive(world, first)
    redrive(world, second)
    session = world.join()
    if is_repaired:
        world.complete(session)
    else:
        world.fail(session, permanent=True)
    assert world.status(second) == (Status.RUNNING if is_repaired else Status.SKIPPED)


@pytest.mark.parametrize("fails", [False, True])
def test_one_that_fails_again_stops_a_resumed_schedule(fails: bool) -> None:
    """EN-122: also before the next occurrence exists. To cancel it is to go on without it."""
    world = World()
    put(world, overlap=Overlap.QUEUE_ON_SUCCESS)
    first, second = failed(world), trigger(world)
    redrive(world, first)
    redrive(world, second)
    put(world, overlap=Overlap.QUEUE_ON_SUCCESS)
    if fails:
        world.fail(world.join(), permanent=True)
    else:
        world.ask(Cancel(world.call(), first))
    assert world.status(trigger(world)) == (Status.SKIPPED if fails else Status.READY)


def test_a_failure_that_an_older_overlap_passes_stops_nothing() -> None:
    """EN-122: the new chain begins behind the occurrence that follows it."""
    world = World()
    put(world, overlap=Overlap.QUEUE)
    trigger(world)
    trigger(world)
    put(world, overlap=Overlap.QUEUE_ON_SUCCESS)
    world.fail(session := world.join(), permanent=True)
    world.complete(session)
    assert world.status(trigger(world)) == Status.RUNNING


def test_it_has_a_place_in_the_queue() -> None:
    """EN-118: only the occurrences that come later wait for it."""
    world = World()
    put(world, overlap=Overlap.QUEUE)
    old, live, queued = failed(world), trigger(world), trigger(world)
    redrive(world, old)
    assert_run_alone(world, live, queued, old, trigger(world))


def test_it_waits_for_the_aborted_handler_of_another() -> None:
    """EN-231: as a new occurrence does."""
    world = World()
    put(world)
    old, live = failed(world), trigger(world)
    lease = world.lease(session := world.join(2)).lease
    redrive(world, old)
    world.cancel(live)
    assert world.status(old) == world.successor().status(old) == Status.BLOCKED
    world.complete(session, lease)
    assert world.status(old) == Status.RUNNING


def test_allowing_overlap_releases_it() -> None:
    """EN-118: at the put."""
    world = World()
    put(world)
    old, _ = failed(world), trigger(world)
    redrive(world, old)
    assert world.status(old) == Status.BLOCKED
    put(world, overlap=Overlap.ALLOW)
    assert world.status(old) == Status.READY


@pytest.mark.parametrize("holds", [False, True])
def test_its_subtasks_wait_with_it_unless_they_are_in_a_sequence(holds: bool) -> None:
    """EN-118: there the live occurrence may wait for their hold, so the redrive only warns."""
    world = Trees()
    put(world)
    fields = {"sequence": "q", "hold_on_failure": True} if holds else {}
    part = world.starts(old := trigger(world), **fields)
    world.end(part, failure="broken")
    with world.acting_as(old):
        world.give_up(waits=["sub"])
    other = world.starts(live := trigger(world), **fields)
    assert world.redrive(task=old).may_overlap == holds
    assert world.status(part) == (Status.RUNNING if holds else Status.BLOCKED)
    for task in (part, old, other, live) if holds else (other, live, part, old):
        world.end(task)
        assert world.status(task) == Status.SUCCEEDED


def test_a_subtask_with_the_tags_of_its_starter_does_not_wait_for_it() -> None:
    """EN-118: they name the schedule, but it is no occurrence."""
    world = Trees()
    put(world)
    part = world.starts(old := trigger(world), tags=world.view(old).spec.tags)
    world.end(part, failure="broken")
    with world.acting_as(old):
        world.give_up(waits=["sub"])
    world.redrive(task=old)
    assert world.drain() == [part, old]


def test_a_compensation_with_those_tags_does_not_wait_for_its_own_tree() -> None:
    """EN-231: only the next occurrence does."""
    world = Trees()
    put(world, overlap=Overlap.QUEUE)
    part = world.starts(old := trigger(world))
    world.registers(part, tags=world.view(old).spec.tags)
    world.cancel(old)
    world.end(part)
    undo = world.compensation()
    assert world.status(undo) == Status.RUNNING


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_backfill_without_a_predecessor_waits_for_cancelled_work(is_deleted: bool) -> None:
    """EN-231: under `skip` only a trigger passes it, also after a put or a deletion."""
    world = Trees()
    put(world)
    world.cancel(old := trigger(world))
    if is_deleted:
        world.delete(old)
    else:
        put(world)
    world.ask(BackfillSchedule(world.call(), "s", 59 * SECOND, 61 * SECOND))
    backfilled = "s@1970-01-01T00:01:00Z"
    assert world.status(backfilled) == Status.BLOCKED
    manual = trigger(world)
    assert world.status(manual) == Status.RUNNING
    world.end(manual)
    world.end(old)
    assert world.status(backfilled) == Status.RUNNING


@pytest.mark.parametrize("is_allowed_first", [False, True])
def test_allowing_overlap_releases_it_once_its_predecessor_has_ended(
    is_allowed_first: bool,
) -> None:
    """EN-118: under this leader as under the next, although an earlier occurrence lives."""
    world = World()
    put(world, overlap=Overlap.QUEUE)
    _, before, task = trigger(world), trigger(world), trigger(world)
    world.cancel(task)
    redrive(world, task)
    put(world, overlap=Overlap.ALLOW if is_allowed_first else Overlap.QUEUE)
    world.cancel(before)
    if not is_allowed_first:
        assert world.status(task) == world.successor().status(task) == Status.BLOCKED
        put(world, overlap=Overlap.ALLOW)
    assert world.status(task) == world.successor().status(task) == Status.READY


def test_a_later_one_waits_for_it_although_the_template_has_gained_a_sequence() -> None:
    """EN-122: the sequence orders only its own members."""
    world = World()
    put(world, overlap=Overlap.QUEUE)
    old = failed(world)
    put(world, overlap=Overlap.QUEUE, template=spec(sequence="q"))
    live = trigger(world)
    redrive(world, old)
    cancelled, last = trigger(world), trigger(world)
    world.cancel(cancelled)
    assert_run_alone(world, live, old, last)


def test_cancels_do_not_scan_a_backlog_in_one_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    """A scan for each would make a bulk cancel quadratic."""
    world = World()
    put(world, overlap=Overlap.QUEUE, template=spec(sequence="q"))
    tasks = [trigger(world) for _ in range(40)]
    world.crash()
    monkeypatch.setattr(resolution, "sequence_of", visit := Mock(wraps=resolution.sequence_of))
    for task in tasks[20:]:
        world.cancel(task)
    assert visit.call_count < len(tasks)


def test_it_warns_of_any_live_occurrence_outside_its_sequence() -> None:
    """EN-118: also if the first one is a member."""
    world = Trees()
    put(world, overlap=Overlap.QUEUE, template=spec(sequence="q"))
    world.end(old := trigger(world), failure="broken")
    assert not world.redrive(task=old, dry_run=True).may_overlap
    trigger(world)
    assert not world.redrive(task=old, dry_run=True).may_overlap
    put(world, overlap=Overlap.QUEUE)
    trigger(world)
    assert world.redrive(task=old).may_overlap
