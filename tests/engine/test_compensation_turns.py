"""A redriven tree that is cancelled before its turn compensates in the turns of its sequences."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import Status
from cronoq_server.engine.sequences.deadlocks import CHECK_AFTER
from tests.engine.journals import receive, subtask
from tests.engine.sequences import member
from tests.engine.trees import Trees, follower

pytestmark = pytest.mark.parametrize("fails_over", [False, True])


def forced(world, top, *below):
    """A chain of tasks in these sequences, cancelled by force. The last has a compensation."""
    chain = [world.add(member(top))]
    for name in below:
        chain.append(world.starts(chain[-1], sequence=name))
    world.registers(chain[-1])
    world.waits(chain[-1], receive())
    world.force(chain[0])
    return chain


def idle_head(world, name):
    """A task that keeps its sequence until it is cancelled."""
    head = world.add(member(name))
    world.waits(head, receive())
    return head


def pause(world, fails_over):
    """Lets the search for deadlocks run, under a new leader if wanted."""
    if fails_over:
        world.fail_over()
    world.advance(CHECK_AFTER)


@pytest.mark.parametrize("cancelled", [0, 1, -1])
@pytest.mark.parametrize("below", [("t",), ("t", ""), ("", "t", "u")])
def test_dormant_subtask_compensates_in_every_turn_above_it(below, cancelled, fails_over):
    """EN-239."""
    world = Trees()
    chain = forced(world, "s", *below)
    heads = idle_head(world, "s"), idle_head(world, "t")
    world.redrive(task=chain[0])
    world.cancel(chain[cancelled])
    for head in heads:
        pause(world, fails_over)
        assert not world.reads
        assert world.view(chain[-1]).waiting_for[0].endswith(f"the turn after task {head}")
        world.cancel(head)
    later = world.add(member("s"), member("t"))
    undo = world.compensation()

    assert world.running() == [undo]
    assert set(later) < set(world.drain())
    assert world.is_clean()


def test_inner_sequence_stays_free_until_the_outer_turn(fails_over):
    """EN-239: otherwise two runs of one workflow would deadlock."""
    world = Trees()
    root, _ = forced(world, "s", "t")
    head = world.add(member("s"))
    world.redrive(task=root)
    world.cancel(root)
    below = world.starts(head, sequence="t")
    assert world.drain() == [below, head]
    pause(world, fails_over)

    world.end(world.compensation())
    assert world.is_clean()


def test_claim_of_the_last_run_is_no_turn_for_a_subtask_that_does_not_keep_it(fails_over):
    """EN-239: that claim ends when the aborted handler returns."""
    world = Trees()
    root = world.add(member())
    undoer, busy = world.waits(root, subtask("a"), subtask("b"))
    world.registers(undoer)
    world.waits(undoer, receive())
    world.force(root)
    head = world.add(member())
    world.redrive(task=root)
    world.cancel(undoer)
    world.handler_returns(busy)
    pause(world, fails_over)

    assert (world.running(), world.reads) == ([head], [])


def test_subtasks_that_pass_a_dependant_keep_their_order(fails_over):
    """EN-239: they join in another order than that of their redrive."""
    world = Trees()
    root = world.add(member())
    parts = world.waits(root, *(subtask(name, sequence="t") for name in "abc"), receive())
    for part in parts:
        world.registers(part)
        world.waits(part, receive())
        world.force(part)
    world.force(root)
    head = idle_head(world, "s")
    world.redrive(task=root)
    world.cancel(parts[1])
    world.cancel(root)
    dependant = world.add(follower(root, sequence="t"))
    world.cancel(head)
    pause(world, fails_over)
    while world.reads:
        world.read_journals()
        world.drain()

    assert world.status(dependant) == Status.SUCCEEDED


def test_cancelled_tree_passes_a_head_that_waits_for_it(fails_over):
    """EN-239: the sequence stays its own if that head goes away."""
    world = Trees()
    root, _ = forced(world, "s", "")
    head = idle_head(world, "s")
    dependant, last = world.add(follower(root, sequence="s"), member())
    world.redrive(task=root)
    world.cancel(root)
    world.cancel(head)
    pause(world, fails_over)
    undo = world.compensation()
    assert world.status(dependant) == Status.BLOCKED
    world.cancel(dependant)

    assert world.running() == [undo]
    assert world.drain() == [undo, last]


@pytest.mark.parametrize("below", [(), ("",)])
def test_cycle_through_a_head_at_work_fails_a_task_that_has_not_run(below, fails_over):
    """EN-243: the head's subtask is behind a dependant of the cancelled task."""
    world = Trees()
    root, *_ = forced(world, "s", *below)
    head = world.add(member())
    world.redrive(task=root)
    world.cancel(root)
    dependant = world.add(follower(root, sequence="other"))
    behind = world.starts(head, sequence="other")
    pause(world, fails_over)

    assert (world.status(dependant), world.reads) == (Status.FAILED, [])
    assert world.drain() == [behind, head]
    world.end(world.compensation())
    assert world.is_clean()


def test_of_compensations_that_wait_for_each_other_one_fails_and_can_be_redriven(fails_over):
    """EN-243."""
    world = Trees()
    chains = forced(world, "s", "t"), forced(world, "t", "s")
    heads = idle_head(world, "s"), idle_head(world, "t")
    for root, _ in chains:
        world.redrive(task=root)
        world.cancel(root)
    for head in heads:
        world.cancel(head)
    pause(world, fails_over)
    while world.reads:
        world.read_journals()
    failed, undo = world.subtasks[-2:]

    assert world.drain() == [undo]
    assert world.view(failed).message.startswith("deadlock: ")
    assert any(f"failed (task {failed})" in world.view(part).message for _, part in chains)
    world.redrive(task=failed)
    assert world.drain() == [failed]
    assert world.is_clean()
