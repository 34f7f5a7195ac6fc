"""A redriven tree that is cancelled before its turn compensates in the turns of its sequences."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import Status
from cronoq_server.engine.sequences.deadlocks import CHECK_AFTER
from tests.engine.harness import spec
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


@pytest.mark.parametrize("how", ["subtask", "itself", "subtask redriven alone"])
def test_tree_of_a_parent_does_not_pass_a_head_that_compensates(how, fails_over):
    """EN-239: the parent has run again since, and its compensation needs the head's sequence."""
    world = Trees()
    parent = world.add(spec())
    world.end(parent, failure="broken")
    head = world.add(follower(parent, sequence="s"))
    undoer = head if how == "itself" else world.starts(head)
    world.registers(undoer)
    world.waits(undoer, receive())
    world.force(head)
    world.redrive(task=parent)
    part = world.starts(parent)
    world.registers(part)
    world.waits(part, receive())
    world.cancel(parent)
    other = world.compensation()
    world.waits(other, receive())
    if how == "subtask redriven alone":
        before = idle_head(world, "s")
        world.redrive(task=head)
        world.force(undoer)
        world.cancel(before)
        world.redrive(task=undoer)
    else:
        world.redrive(task=head)
    for task in world.running():
        world.waits(task, receive())
    pause(world, fails_over)
    world.cancel(undoer)
    undo = world.compensation()
    world.task = other
    world.signal()
    behind = world.starts(other, sequence="s")
    world.advance(CHECK_AFTER)

    assert world.running() == [undo]
    assert behind in world.drain()
    assert world.is_clean()


@pytest.mark.parametrize("both_compensate", [False, True])
@pytest.mark.parametrize("below", [("t",), ("t", "")])
def test_cycle_fails_one_subtask(below, both_compensate, fails_over):
    """EN-243: one with compensations keeps its place for those, so its failure frees nothing."""
    world = Trees()
    root, part, *_ = forced(world, "s", *below)
    if both_compensate:
        other, rival = forced(world, "t", "s")
    head = idle_head(world, "s")
    world.redrive(task=root)
    if both_compensate:
        world.redrive(task=other)
    else:
        other = world.add(member("t"))
        rival = world.starts(other, sequence="s")
    world.cancel(head)
    pause(world, fails_over)
    for _ in range(4):
        world.advance(CHECK_AFTER)
        while world.reads:
            world.read_journals()
        world.drain()

    failed = [each for each in (part, rival) if world.view(each).message]
    assert len(failed) == 1
    assert both_compensate or failed == [rival]
    assert world.status(failed[0]) == Status.FAILED


@pytest.mark.parametrize("is_redriven", [False, True])
def test_hold_of_a_compensation_does_not_stop_the_next_one(is_redriven, fails_over):
    """EN-239: that hold is within the tree's own turn."""
    world = Trees()
    root = world.add(member())
    if is_redriven:
        world.end(root, failure="broken")
        world.redrive(task=root)
    world.registers(root)
    part = world.starts(root)
    world.registers(part)
    world.waits(part, receive())
    world.cancel(root)
    entry = world.starts(world.compensation(), sequence="s", hold_on_failure=True)
    world.end(entry, failure="broken")
    world.drain()
    pause(world, fails_over)
    world.end(world.compensation())

    assert (world.status(root), world.holds()) == (Status.CANCELLED, [(entry, 0)])


def test_compensation_waits_behind_the_hold_of_another_task(fails_over):
    """EN-239."""
    world = Trees()
    root, _ = forced(world, "s", "t")
    world.end(world.add(member("t", hold_on_failure=True)), failure="broken")
    world.redrive(task=root)
    world.cancel(root)
    pause(world, fails_over)
    assert not world.reads
    world.release_sequence("t")
    world.end(world.compensation())
    assert world.is_clean()


@pytest.mark.parametrize("has_ended", [False, True])
def test_redrive_of_a_subtask_names_the_sequences_that_it_runs_outside(has_ended, fails_over):
    """A starter that is still at work keeps its turn for it."""
    world = Trees()
    root = world.add(member())
    middle, *_ = world.waits(root, subtask(sequence="t"), receive())
    leaf = world.starts(middle)
    for task in leaf, middle:
        world.end(task, failure="broken")
    if has_ended:
        world.cancel(root)
    pause(world, fails_over)

    for dry_run in True, False:
        warning = world.redrive(task=leaf, dry_run=dry_run).warnings[-1]
        assert warning.rpartition(": ")[2] == ("'t', 's'" if has_ended else "'t'")
