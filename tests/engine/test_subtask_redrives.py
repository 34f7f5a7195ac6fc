"""A redriven subtask belongs to its starter again, and a reopened one waits for its turn."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.model import SECOND, Rewind, Status
from cronoq_server.engine.steps.repair import needs_fresh_rows
from tests.engine.harness import spec
from tests.engine.journals import DONE, LOST, receive, sleep, subtask
from tests.engine.sequences import member
from tests.engine.test_rescheduling import move
from tests.engine.trees import Trees


def cause(refusal):
    """Why a redrive was refused, and because of which task."""
    details = dict(refusal.details)
    return details["cause"], int(details["task_id"])


def failed_subtask(root=None):
    """The task runs again, and has received the failure of its subtask."""
    world = Trees()
    world.task = world.add(root or spec())
    child = world.starts(world.task)
    world.end(child, failure="down")
    return world, child


@pytest.mark.parametrize("starter", ["lives", "has restarted", "is deleted"])
def test_loser_and_all_below_it_are_refused(starter):
    """EN-238."""
    world = Trees()
    world.task = world.add(spec())
    (loser,) = world.waits(world.task, subtask(), receive(), first="race")
    world.registers(loser)
    below = world.starts(loser)
    world.signal()
    world.handler_returns(below)
    undo = world.compensation()
    world.end(undo, failure="down")
    if starter == "has restarted":
        world.report(world.worker, events.Restarted(world.held))
    elif starter == "is deleted":
        world.end(world.task)
        world.delete(world.task)

    for task in (loser, below, undo):
        assert cause(world.redrive(Rewind(), task=task)) == ("lost", loser)


@pytest.mark.parametrize("rewind", [Rewind(), Rewind("sub")])
def test_subtask_that_was_forgotten_by_going_back_is_refused(rewind):
    """EN-238."""
    world, child = failed_subtask()
    world.give_up()
    world.redrive(rewind)

    assert cause(world.redrive(task=child)) == ("forgotten", child)
    world.report(world.worker, events.Restarted(world.held))
    assert cause(world.redrive(task=child)) == ("forgotten", child)


def test_below_a_deleted_starter_nothing_is_redriven():
    """EN-238: nothing tells what the starters above it have done."""
    world, child = failed_subtask()
    world.registers(world.task)
    world.give_up()
    world.end(refund := world.compensation(), failure="down")
    world.delete(world.task)

    assert cause(world.redrive(task=child)) == ("starter_gone", world.task)
    assert cause(world.redrive(task=refund)) == ("starter_gone", world.task)


def test_compensation_below_a_deleted_subtask_is_refused():
    """EN-238: the root would not wait for it."""
    world = Trees()
    world.task = world.add(member())
    middle = world.starts(world.task)
    world.registers(middle)
    world.end(middle, failure="down")
    world.end(undo := world.compensation(), failure="down")
    world.delete(middle)

    assert cause(world.redrive(task=undo)) == ("starter_gone", middle)


@pytest.mark.parametrize("clock_jump", [0, -20 * SECOND])
def test_subtask_from_before_a_restart_is_not_forgotten(clock_jump):
    """EN-238."""
    world, child = failed_subtask()
    world.jump_wall(clock_jump)
    world.report(world.worker, events.Restarted(world.held))

    assert "has received the failure" in world.redrive(task=child).warnings[0]


def test_below_a_compensated_starter_only_compensations_are_redriven():
    """EN-238: also those of its subtasks."""
    world = Trees()
    world.task = world.add(spec())
    world.registers(world.task, "refund")
    ship = world.starts(world.task)
    world.registers(ship, "recall")
    world.end(ship, failure="down")
    world.end(recall := world.compensation(), failure="down")
    world.give_up()
    assert cause(world.redrive(Rewind(), task=ship)) == ("compensated", world.task)
    world.end(refund := world.compensation(), failure="down")

    assert cause(world.redrive(Rewind(), task=ship)) == ("compensated", world.task)
    assert world.redrive(task=recall).changed
    assert world.redrive(task=refund).changed
    assert world.drain() == [recall, refund]
    assert world.is_clean()


def test_starter_in_an_all_gets_the_new_outcome():
    """EN-238."""
    world = Trees()
    world.task = world.add(spec())
    ship, mail = world.waits(world.task, subtask("ship"), subtask("mail"))
    for _ in range(2):
        world.end(ship, failure="down")
        assert world.redrive(task=ship, dry_run=True).starter_waits
        answer = world.redrive(task=ship)
        assert (answer.starter_waits, answer.warnings) == (True, ())
    world.end(mail, b"sent")
    assert world.running() == [ship]
    world.end(ship, b"shipped")

    assert world.running() == [world.task]
    assert world.entries() == {"ship": (DONE, b"shipped"), "mail": (DONE, b"sent")}


def test_starter_that_is_ready_but_has_not_seen_the_failure_waits_again():
    """EN-238."""
    world = Trees()
    world.task = world.add(spec())
    child = world.starts(world.task)
    world.step(events.SlotsSet(world.worker, 0))
    world.end(child, failure="down")

    assert world.redrive(task=child).starter_waits
    world.fail_over()
    assert world.drain() == [child, world.task]


@pytest.mark.parametrize("fails_over", [False, True])
def test_subtask_whose_failure_was_received_is_cancelled_with_its_starter(fails_over):
    """EN-238: the compensations of the starter wait for it."""
    world, child = failed_subtask()
    world.registers(world.task)
    world.suspend(sleep())
    answer = world.redrive(task=child)
    assert not answer.starter_waits
    assert "has received the failure" in answer.warnings[0]
    if fails_over:
        world.crash()
    world.cancel(world.task)

    assert (world.status(child), world.reads) == (Status.CANCELLED, [])


def test_subtask_of_an_ended_starter_runs_with_a_warning_and_blocks_nothing():
    """EN-238."""
    world, child = failed_subtask(member())
    world.give_up()
    assert "has ended" in world.redrive(task=child, dry_run=True).warnings[0]
    assert "has ended" in world.redrive(task=child).warnings[0]
    second = world.add(member())

    assert world.running() == [child, second]


def test_subtask_of_an_ended_starter_ends_with_the_nearest_live_one():
    """EN-238."""
    world = Trees()
    world.task = world.add(spec())
    middle = world.starts(world.task)
    leaf = world.starts(middle)
    world.end(leaf, failure="down")
    world.end(middle)
    world.redrive(task=leaf)
    world.end(world.task)

    assert world.status(leaf) == Status.CANCELLED


def test_redrive_is_refused_if_a_starter_has_changed_since_the_lookup():
    """EN-238."""
    world, child = failed_subtask()
    event = world.redrive_event(task=child)
    world.give_up()

    assert needs_fresh_rows(world.ask(event))


def test_subtasks_of_redriven_members_run_in_turn_and_not_behind_a_hold():
    """EN-239."""
    world = Trees()
    entries, bookings = [], []
    for _ in range(3):
        world.task = world.add(member())
        entries.append(world.task)
        bookings.append(world.starts(world.task, "book"))
        world.end(bookings[-1], failure="down")
        world.give_up(waits=["book"])
    world.end(world.add(member(hold_on_failure=True)), failure="overdrawn")
    for entry in entries:
        world.redrive(task=entry)
    world.fail_over()

    assert world.running() == []
    assert world.view(bookings[0]).waiting_for == (f"the turn of its starter, task {entries[0]}",)
    assert dict(move(world, bookings[0]).details)["cause"] == "sequence"
    world.release_sequence()
    assert world.drain() == [each for pair in zip(bookings, entries, strict=True) for each in pair]


def test_reopened_subtask_joins_its_own_sequence_at_the_turn_of_its_starter():
    """EN-239: or it would be ahead of a subtask that the head of its starter's sequence needs."""
    world = Trees()
    world.task = world.add(member())
    reopened = world.starts(world.task, sequence="t", delay=SECOND)
    world.cancel(world.task)
    head = world.add(member())
    world.redrive()
    world.advance(SECOND)
    assert reopened in [task.task_id for task in world.page(sequence="t").tasks]
    needed = world.starts(head, sequence="t")
    world.end(needed)
    earlier = world.add(member("t", delay=SECOND))
    world.end(head)
    world.fail_over()
    world.advance(SECOND)

    assert world.drain() == [earlier, reopened, world.task]


def test_time_limits_of_reopened_waits_and_subtasks_start_at_the_turn():
    """EN-239."""
    world = Trees()
    world.task = world.add(member())
    child = subtask(expires_in=5 * SECOND, labels=(("gpu", "1"),))
    world.waits(world.task, child, sleep(length=10 * SECOND), first="race")
    world.cancel(world.task)
    head = world.add(member(delay=60 * SECOND))
    world.redrive()
    world.advance(50 * SECOND)
    world.cancel(head)
    world.advance(9 * SECOND)

    assert (world.status(*world.subtasks), world.running()) == (Status.READY, [])
    world.advance(SECOND)
    assert (world.entries()["sub"][0], world.running()) == (LOST, [world.task])


def test_subtask_that_is_redriven_alone_waits_for_the_turn_of_its_starter():
    """EN-239: until then it has no place in its own sequence, so later tasks go first."""
    world = Trees()
    world.task = world.add(member())
    child = world.starts(world.task, sequence="t", delay=SECOND)
    world.cancel(world.task)
    ahead = world.add(member())
    world.redrive()
    world.cancel(child)
    assert world.redrive(task=child).starter_waits
    later = world.add(member("t"))

    assert sorted(world.running()) == [ahead, later]
    assert world.view(child).waiting_for == (f"the turn of its starter, task {world.task}",)


def test_a_compensation_that_ends_cancels_what_was_redriven_further_below_it():
    """EN-238: the direct starter has ended, so the compensation is the nearest live one."""
    world = Trees()
    world.task = world.add(spec())
    world.registers(world.task)
    world.give_up()
    undo = world.compensation()
    middle = world.starts(undo)
    below = world.starts(middle)
    world.end(below, failure="down")
    world.end(middle, failure="down")
    assert world.redrive(task=below).changed

    world.end(undo)

    assert world.ledger.changes[below].status == Status.CANCELLED


@pytest.mark.parametrize("holds", [True, False])
def test_going_back_names_a_forgotten_subtask_that_holds_its_sequence(holds):
    """The subtask that replaces it would wait behind that hold."""
    world = Trees()
    world.task = world.add(spec())
    child = world.starts(world.task, sequence="silo", hold_on_failure=holds)
    world.end(child, failure="down")
    world.give_up()

    done = world.redrive(Rewind())
    assert any(str(child) in warning for warning in done.warnings) == done.may_leave_work == holds
