"""A head that waits for a task behind it, however indirectly, fails."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import SECOND, MissPolicy, Status
from cronoq_server.engine.sequences import deadlocks
from cronoq_server.engine.sequences.deadlocks import CHECK_AFTER
from tests.engine.harness import World, after, spec
from tests.engine.journals import sleep, subtask
from tests.engine.sequences import member
from tests.engine.trees import Trees, follower


def cycle(name="s", **fields):
    """A head, a task outside that it depends on, and that one's parent behind the head."""
    return (
        member(name, dependencies=after(f"{name}-outside")),
        spec(key=f"{name}-outside", dependencies=after(f"{name}-last"), **fields),
        member(name, key=f"{name}-last"),
    )


@pytest.mark.parametrize("fails_over", [False, True])
def test_head_fails_and_can_be_redriven_behind_the_others(fails_over):
    """EN-243."""
    world = Trees()
    head, outside, last = world.add(*cycle())
    if fails_over:
        world.fail_over()
    world.advance(CHECK_AFTER)

    assert (world.status(head), world.view(head).message) == (
        Status.FAILED,
        f"deadlock: it waits for task {outside}, which waits for task {last}, "
        "which is behind it in 's'",
    )
    world.redrive(task=head)
    assert world.drain() == [last, outside, head]


def test_cycle_is_found_once_its_member_is_the_head():
    """EN-243."""
    world = Trees()
    first, head, outside, last = world.add(member(), *cycle())
    world.advance(3 * CHECK_AFTER)
    assert world.drain() == [first]
    world.advance(CHECK_AFTER)

    assert (world.status(head), world.drain()) == (Status.FAILED, [last, outside])


def test_of_two_heads_that_wait_for_each_others_sequence_one_fails():
    """EN-243."""
    world = Trees()
    waiting = member("s", dependencies=after("t")), member("t", dependencies=after("s"))
    heads = world.add(*waiting, member("s", key="s"), member("t", key="t"))[:2]
    world.advance(CHECK_AFTER)
    world.drain()

    assert sorted(map(world.status, heads)) == [Status.SUCCEEDED, Status.FAILED]


def behind_an_indirect_dependant(world):
    """A running task, and the head of `s`, which depends on a dependant of it."""
    root = world.add(spec())
    return root, world.add(follower(world.add(follower(root)), sequence="s"))


@pytest.mark.parametrize("is_compensation", [False, True])
def test_cycle_through_a_subtask_or_the_tree_of_an_ended_task(is_compensation):
    """EN-243."""
    world = Trees()
    root, head = behind_an_indirect_dependant(world)
    if is_compensation:
        world.registers(world.starts(root), sequence="s")
        world.waits(world.subtasks[0], sleep())
        world.cancel(root)
        behind = world.compensation()
    else:
        behind = world.starts(root, sequence="s")
    world.advance(CHECK_AFTER)

    assert (world.status(head), world.running()) == (Status.FAILED, [behind])


def test_cycle_through_an_ended_parents_compensation_and_another_sequence():
    """EN-243."""
    world = Trees()
    root, other = world.add(spec(), member("u"))
    child = world.starts(root)
    world.registers(child, sequence="u")
    world.waits(child, sleep())
    world.cancel(root)
    undo = world.compensation()
    head = world.add(follower(root, sequence="s"))
    behind = world.starts(other, sequence="s")
    world.advance(CHECK_AFTER)

    assert (world.status(head), world.drain()) == (Status.FAILED, [behind, other, undo])


@pytest.mark.parametrize("rival", [sleep(), subtask("rival"), subtask("rival", sequence="s")])
def test_first_fails_a_head_only_if_all_its_waits_are_stuck(rival):
    """EN-243."""
    world = Trees()
    root, head = behind_an_indirect_dependant(world)
    world.waits(root, subtask(sequence="s"), rival, first="race")
    world.advance(3 * CHECK_AFTER)

    is_stuck = rival.subtask is not None and rival.subtask.sequence
    assert world.status(head) == (Status.FAILED if is_stuck else Status.BLOCKED)


def compensating_behind_a_head(world):
    """The head of `s`, and a redriven compensation, in `t`, whose starter has a claim behind it."""
    root = world.add(member("s"))
    part = world.starts(root)
    world.registers(part, sequence="t")
    world.end(part, failure="no")
    undo = world.compensation()
    world.end(undo, failure="no")
    world.waits(root, sleep())
    world.cancel(root)
    head = world.add(member("s"))
    world.redrive(task=undo)
    world.redrive(task=root)
    world.cancel(root)
    return head, undo


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("head_waits_first", [False, True])
def test_cycle_through_a_subtask_that_has_passed_its_starter(head_waits_first, fails_over):
    """EN-243: the subtask that fails is the one that serves no compensation."""
    world = Trees()
    head, undo = compensating_behind_a_head(world)
    order = [(undo, "s"), (head, "t")][:: -1 if head_waits_first else 1]
    started = {task: world.starts(task, sequence=name) for task, name in order}
    if fails_over:
        world.fail_over()
    world.advance(CHECK_AFTER)

    failed = world.view(started[head])
    assert (failed.status, failed.message) == (
        Status.FAILED,
        f"deadlock: in 't' it is behind task {undo}, which waits for task {started[undo]}, "
        f"which waits for task {head}, which waits for it",
    )
    assert world.drain() == [head, started[undo], undo]
    assert world.is_clean()
    assert not world.engine._state.sequences.watch.nested


def test_subtask_that_has_passed_its_starter_waits_for_a_head_that_can_end():
    """EN-243."""
    world = Trees()
    head, undo = compensating_behind_a_head(world)
    behind = world.starts(undo, sequence="s")
    world.advance(3 * CHECK_AFTER)

    assert world.drain() == [head, behind, undo]


def test_cycle_that_an_expiry_ends_fails_nothing():
    """EN-243."""
    world = Trees()
    head, *_ = world.add(*cycle(expires_in=10 * SECOND))
    world.advance(10 * SECOND)

    assert world.status(head) == Status.SKIPPED


def expiry_notes(world, task):
    """What a task's view says about a cycle."""
    return [reason for reason in world.view(task).waiting_for if "deadlock" in reason]


@pytest.mark.parametrize("fails_over", [False, True])
def test_tasks_of_a_cycle_name_the_expiry_that_ends_it(fails_over):
    """EN-243: until the cycle is gone, also if the task with the expiry lives on."""
    world = Trees()
    head, outside, _ = tasks = world.add(*cycle(expires_in=3600 * SECOND))
    if fails_over:
        world.fail_over()
    world.advance(CHECK_AFTER)

    for task in tasks:
        assert expiry_notes(world, task) == [
            f"(deadlock until task {outside} expires or is cancelled)"
        ]
    world.cancel(head)
    world.advance(CHECK_AFTER)
    assert not expiry_notes(world, outside)


def test_expiry_outside_a_cycle_is_not_called_a_deadlock():
    """EN-243."""
    world = Trees()
    parent = world.add(spec())
    head, _ = world.add(member(dependencies=after(parent), expires_in=3600 * SECOND), member())
    world.advance(CHECK_AFTER)

    assert not expiry_notes(world, head)


def test_head_does_not_fail_for_a_tree_that_will_pass_it():
    """EN-243: the compensation passes it when its other parent has ended (EN-235)."""
    world = Trees()
    root, other = world.add(spec(), spec())
    child = world.starts(root)
    world.registers(child, sequence="s")
    world.waits(child, sleep())
    world.cancel(root)
    edges = (*follower(root).dependencies, *after(other))
    head = world.add(member(dependencies=edges))
    undo = world.compensation()
    world.advance(3 * CHECK_AFTER)

    assert world.drain() == [other, undo, head]


def test_many_cycles_are_found_over_several_steps(monkeypatch):
    """EN-243."""
    monkeypatch.setattr(deadlocks, "NODES_PER_STEP", 6)
    world = World()
    heads = [world.add(*cycle(f"s{n}"))[0] for n in range(6)]
    world.advance(CHECK_AFTER)
    assert [world.status(head) for head in heads].count(Status.FAILED) == 2

    world.advance(2 * CHECK_AFTER)
    assert {world.status(head) for head in heads} == {Status.FAILED}


def test_nothing_is_searched_while_nothing_changes():
    """EN-243."""
    world = World()
    world.add(member(dependencies=after(world.add(spec()))), member())
    world.advance(CHECK_AFTER)

    assert not world.engine._state.sequences.watch.check_at


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_dormant_subtask_runs_early_only_if_its_starter_waits_for_its_hold(is_nested, fails_over):
    """EN-243: nothing fails, and the held sequence keeps its order."""
    world = Trees()
    root, head = world.add(member(), member())
    starters = [*world.waits(root, subtask("part")), root] if is_nested else [root]
    (holder,) = world.waits(starters[0], subtask("part", sequence="ledger", hold_on_failure=True))
    world.end(holder, failure="declined")
    for starter in starters:
        with world.acting_as(starter):
            world.give_up(waits=["part"])
    world.redrive(task=root)
    world.advance(2 * CHECK_AFTER)
    assert world.running() == [head]
    behind = world.starts(head, sequence="ledger")
    if fails_over:
        world.fail_over()
    world.advance(2 * CHECK_AFTER)

    assert world.drain() == [holder, behind, head, *starters]
    assert world.is_clean()


@pytest.mark.parametrize("fails_over", [False, True])
def test_expiry_of_a_dormant_subtask_does_not_hide_the_cycle_at_its_hold(fails_over):
    """EN-243: it has no timers, so its expiry cannot end the cycle."""
    world = Trees()
    root, head = world.add(member(), member())
    busy = world.add(member("ledger"))
    timing = {"start_in": 0, "on_miss": MissPolicy.FAIL, "expires_in": 3600 * SECOND}
    holder = world.starts(root, "part", sequence="ledger", hold_on_failure=True, **timing)
    world.advance(6 * SECOND)
    world.end(busy)
    with world.acting_as(root):
        world.give_up(waits=["part"])
    world.redrive(task=root)
    behind = world.starts(head, sequence="ledger")
    if fails_over:
        world.fail_over()
    world.advance(2 * CHECK_AFTER)

    assert world.drain() == [holder, behind, head, root]


def test_note_of_an_expiry_goes_when_no_search_is_left_to_do():
    """EN-243."""
    world = World()
    head, outside, _ = world.add(*cycle(expires_in=3600 * SECOND))
    world.advance(CHECK_AFTER)
    world.cancel(head)

    assert not expiry_notes(world, outside)
