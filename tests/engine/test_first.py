"""Waiting for the first of several."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import CancelledByWorker
from cronoq_server.engine.model import SECOND, Rewind, Status
from tests.engine.harness import spec
from tests.engine.journals import (
    DAY,
    DONE,
    FAILED,
    LOST,
    TIMED_OUT,
    Journals,
    receive,
    sleep,
    subtask,
)


def racing():
    """A task that waits for the first of a sleep, a signal and a subtask."""
    world = Journals().start(2, protocol=6)
    world.suspend(sleep(length=20 * SECOND), receive(), subtask(), first="race")
    return world


def states(world):
    """The state of each wait."""
    return {name: state for name, (state, _) in world.entries().items()}


@pytest.mark.parametrize("winner", ["nap", "go", "sub"])
def test_winner_closes_the_losers_in_its_commit(winner):
    """EN-177."""
    world = racing()
    (child,) = world.subtasks
    position = world.ledger.position
    if winner == "nap":
        world.leap(20 * SECOND)
    elif winner == "go":
        world.signal()
    else:
        world.end(child)

    assert world.ledger.position == position + 1
    assert states(world) == {"nap": LOST, "go": LOST, "sub": LOST, winner: DONE}
    assert world.status(child) == (Status.SUCCEEDED if winner == "sub" else Status.CANCELLED)
    assert world.status(world.task) == Status.RUNNING


def test_losing_receive_takes_no_signal():
    """EN-177."""
    world = racing()
    world.wall += 20 * SECOND
    world.signal(b"late")
    world.suspend(receive("next"))

    assert (states(world)["go"], world.entries()["next"]) == (LOST, (DONE, b"late"))


def test_earliest_limit_wins_after_a_long_outage():
    """EN-177."""
    world = Journals().start(protocol=6)
    world.suspend(sleep("long", 2 * DAY), receive("short", DAY), first="race")
    world.fail_over(3 * DAY)

    assert states(world) == {"long": LOST, "short": TIMED_OUT}


def test_argument_order_decides_among_existing_winners_and_no_subtask_is_submitted():
    """EN-177."""
    world = Journals().start(protocol=6)
    world.signal(b"early")
    world.suspend(subtask(), sleep(length=0), receive(), first="one")
    assert (states(world), world.subtasks) == ({"nap": DONE}, [])

    world.suspend(receive(), sleep(length=0), first="two")
    assert [(e.first, e.name) for e in world.lease_of(world.task).entries] == [
        ("one", "nap"),
        ("two", "go"),
    ]


def test_redrive_keeps_a_first_whose_outcome_was_handled():
    """EN-177."""
    world = racing()
    world.end(world.subtasks[0], failure="no")
    world.record("fallback")
    world.give_up()
    world.redrive()

    assert states(world) == {"nap": LOST, "go": LOST, "sub": FAILED, "fallback": DONE}


def test_redrive_reopens_a_first_whole_with_its_subtask_and_a_fresh_limit():
    """EN-177, EN-172."""
    world = racing()
    (child,) = world.subtasks
    world.end(child, failure="no")
    world.give_up(waits=["race"])
    world.leap(DAY)

    assert world.redrive().redriven_subtasks == (child,)
    world.leap(19 * SECOND)
    assert world.status(world.task) == Status.BLOCKED
    world.leap(SECOND)
    assert (states(world), world.subtasks) == ({"nap": DONE, "go": LOST, "sub": LOST}, [child])


def test_reopened_first_with_a_winner_redrives_no_subtask_and_still_keeps_it():
    """EN-177."""
    world = racing()
    world.signal(b"bad")
    world.signal(b"bad too")
    world.report(world.worker, CancelledByWorker(world.lease_of(*world.subtasks).lease))
    world.give_up(signal="race")
    assert world.redrive().redriven_subtasks == ()
    assert world.entries()["go"] == (DONE, b"bad too")

    world.give_up(signal="race")
    assert list(world.redrive().redriven_subtasks) == world.subtasks


def test_first_without_waits_fails_the_task():
    """EN-168."""
    world = Journals().start(protocol=6)
    world.suspend(first="empty")

    assert world.status(world.task) == Status.FAILED


def test_large_fan_out_is_summarized_and_listed_by_starter():
    """EN-177."""
    world = Journals(checks=False).start(12, protocol=6)
    world.suspend(*(subtask(str(index)) for index in range(600)))
    world.add(spec())

    assert world.view(world.task).waiting_for == ("600 subtasks, 12 running",)
    page = world.page(limit=1000, starter=world.task)
    assert [view.task_id for view in page.tasks] == world.subtasks


def test_a_redrive_from_a_part_is_told_to_name_the_whole():
    """A task's detail lists only the parts."""
    world = racing()
    world.cancel(world.task)
    assert "'race'" in world.redrive(Rewind("sub")).message
