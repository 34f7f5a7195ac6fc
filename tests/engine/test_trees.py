"""Whatever follows a task waits until its tree is quiet."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.model import (
    SECOND,
    Overlap,
    PoolSettings,
    ResourceSettings,
    Rewind,
    ScheduleSpec,
    Status,
    Supersede,
)
from tests.engine.harness import after, spec
from tests.engine.journals import Journals, receive, sleep, subtask
from tests.engine.sequences import member
from tests.engine.trees import TTL, Trees, follower

ONE_PERMIT = (ResourceSettings("db", permits=1),)


def deploying(root=None, **settings):
    """`deploy` waits for `site`, which has registered `undo` and waits for `up`, which runs."""
    world = Trees(**settings)
    world.task = world.add(root or member())
    site = world.starts(world.task, "site")
    world.registers(site)
    return world, site, world.starts(site, "up")


def take_down(world, up):
    """Ends the cancelled work of `deploying` piece by piece; nothing else may run meanwhile."""
    assert (world.running(), world.reads) == ([], [])
    world.handler_returns(up)
    down = world.compensation()
    assert world.running() == [down]
    world.end(down)


def test_newcomer_waits_until_the_subtask_of_the_superseded_task_has_compensated():
    """EN-230."""
    world, site, up = deploying()
    second = world.add(member(supersede=Supersede.ALL))

    assert (world.status(world.task), world.view(second).sequence_head) == (
        Status.CANCELLED,
        world.task,
    )
    assert world.view(second).waiting_for == (
        f"sequence s: the tree of task {world.task}: "
        f"an aborted handler of task {up} has not returned",
    )
    world.handler_returns(up)
    assert world.view(second).waiting_for[0].endswith(f"subtask {site} is compensating")
    world.end(world.compensation())
    assert world.drain() == [second]
    assert world.is_clean()


def test_sequence_waits_for_the_loser_of_a_task_that_has_succeeded():
    """EN-230."""
    world = Trees()
    world.task, second = world.add(member(), member())
    (loser,) = world.waits(world.task, subtask(), receive(), first="race")
    world.signal()
    world.end(world.task)
    world.hang(3 * TTL, loser)

    assert (world.status(world.task), world.running()) == (Status.SUCCEEDED, [])
    world.handler_returns(loser)
    assert world.running() == [second]


def test_compensation_waits_for_the_timed_out_handler_of_a_subtask_that_has_succeeded():
    """EN-179: also if it was registered after the timeout."""
    world = Trees()
    world.task = world.add(spec())
    slow = world.starts(world.task, timeout=SECOND)
    hung = world.lease_of(slow).lease
    while world.view(slow).attempt < 2:
        world.advance(SECOND)
        world.beat(world.worker, hung, world.lease_of(slow).lease)
    world.end(slow)
    world.registers(world.task)
    world.give_up()

    assert world.reads == []
    world.report(world.worker, events.CancelledByWorker(hung))
    assert world.compensation() in world.running()


@pytest.mark.parametrize("is_late", [False, True])
def test_dependant_waits_and_one_that_cannot_run_is_skipped_at_once(is_late):
    """EN-231."""
    world, _, up = deploying(spec())
    if is_late:
        world.cancel(world.task)
    cleanup, skipped = world.add(follower(world.task), spec(dependencies=after(world.task)))
    world.cancel(world.task)

    assert world.status(skipped) == Status.SKIPPED
    assert world.view(cleanup).waiting_for[0].startswith(f"the tree of task {world.task}")
    take_down(world, up)
    assert world.running() == [cleanup]


def test_redriven_dependant_waits_for_the_tree_of_a_deleted_parent():
    """EN-231."""
    world, _, up = deploying(spec())
    child = world.add(spec(dependencies=after(world.task)))
    world.cancel(world.task)
    world.delete(world.task)
    world.ask(events.Redrive(world.call(), child, found=world.ledger.find([child], [])))
    take_down(world, up)

    assert world.running() == [child]


@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.QUEUE, Overlap.ALLOW])
def test_next_occurrence_waits_unless_overlap_is_allowed(overlap):
    """EN-231."""
    world = Trees()
    schedule = ScheduleSpec("tick", "", spec(), overlap=overlap, every=10 * SECOND)
    world.ask(events.PutSchedule(world.call(), schedule, None))
    world.advance(10 * SECOND)
    (first,) = world.running()
    child = world.starts(first)
    world.cancel(first)
    world.advance(10 * SECOND)

    second = max(world.ledger.rows)
    assert world.running() == ([second] if overlap == Overlap.ALLOW else [])
    world.handler_returns(child)
    assert world.running() == [second]


def test_only_a_sequence_waits_longer_than_one_ttl_for_a_hung_handler():
    """EN-231, EN-232."""
    world = Trees()
    world.task, plain = world.add(member(), spec())
    hung = world.lease_of(plain).lease
    child = world.starts(world.task)
    dependant, behind = world.add(follower(world.task), member())
    world.cancel(world.task)
    world.cancel(plain)
    world.redrive(task=plain)
    for _ in range(3):
        assert world.running() == []
        world.advance(TTL // 3)
        world.beat(world.worker, hung, world.lease_of(child).lease)

    assert (sorted(world.running()), world.status(behind)) == ([plain, dependant], Status.BLOCKED)


def test_dependant_waits_for_a_compensation_without_limit():
    """EN-231."""
    world, _, up = deploying(spec())
    cleanup = world.add(follower(world.task))
    world.cancel(world.task)
    world.handler_returns(up)
    down = world.compensation()
    world.hang(3 * TTL)

    assert (world.running(), world.status(cleanup)) == ([down], Status.BLOCKED)


def test_redrive_from_the_start_is_accepted_at_once_and_waits():
    """EN-232."""
    world, site, up = deploying(spec())
    world.cancel(world.task)

    assert world.redrive(Rewind()).cancelled_subtasks == (site,)
    assert world.view(world.task).waiting_for[0].startswith(f"the tree of task {world.task}")
    take_down(world, up)
    assert world.running() == [world.task]


def test_redrive_does_not_wait_for_a_subtask_that_it_keeps_nor_for_later_losers():
    """EN-232."""
    world = Trees()
    world.task = world.add(member())
    child = world.starts(world.task)
    world.end(child, failure="down")
    world.give_up(waits=["sub"])
    world.redrive(task=child)
    world.redrive()
    world.end(child)
    assert world.running() == [world.task]

    world.waits(world.task, subtask("loser"), receive(), first="race")
    world.signal()
    assert world.running() == [world.task]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_neither_a_failover_nor_a_deletion_releases_a_tree(is_deleted):
    """EN-233: also for a task that first names the sequence to the new leader."""
    world, _, _ = deploying(member("customer-7"))
    world.cancel(world.task)
    if is_deleted:
        world.delete(world.task)
    world.fail_over()
    second, dependant = world.add(member("customer-7"), follower(world.task))
    assert "customer" not in repr(world.ledger.trees)
    world.advance(TTL - SECOND)
    assert (world.running(), world.reads) == ([], [])
    world.advance(SECOND)
    down = world.compensation()

    assert world.drain() == [down, second, dependant]
    assert world.is_clean()


def test_store_without_branches_keeps_compensations_waiting_and_a_newer_one_takes_them_over():
    """EN-233: such a store is written as version 0.5 wrote every store."""
    world = Journals(store_trees=False, checks=False).start(slots=9, protocol=6, sequence="s")
    world.record("outer", compensation=spec("outer"))
    world.suspend(subtask("middle"))
    with world.acting_as(world.subtasks[0]):
        world.suspend(subtask("inner"))
    with world.acting_as(inner := world.subtasks[1]):
        world.record("undo", compensation=spec("undo"))
    world.cancel(world.task)
    noted = world.ledger.changes[world.task].journal
    assert (noted.awaited, noted.lingering, world.ledger.trees) == ((inner,), True, {})
    world.crash()
    world.crash(store_trees=True)
    world.crash()
    world.worker = world.join(9, protocol=6)
    world.advance(TTL - SECOND)
    assert world.reads == []
    world.advance(SECOND)

    for kind in ("undo", "outer"):
        world.read_journals()
        assert world.lease(world.worker).spec.kind == kind
        world.complete(world.worker)
    assert (world.status(world.task), world.ledger.trees) == (Status.CANCELLED, {})


@pytest.mark.parametrize("is_deleted", [False, True])
def test_forced_cancel_releases_the_tree_of_an_ended_task(is_deleted):
    """EN-234."""
    world, site, _ = deploying()
    second = world.add(member())
    world.cancel(world.task)
    if is_deleted:
        world.delete(world.task)
    world.cancel(world.task)
    world.ask(events.Cancel(world.call(), world.task, frozenset({"other"}), force=True))
    assert world.running() == []

    assert world.force(world.task).released
    assert (world.running(), world.status(site), world.reads) == ([second], Status.CANCELLED, [])


def test_forced_cancel_of_a_live_task_still_waits_for_its_handlers():
    """EN-234."""
    world, _, up = deploying()
    second = world.add(member())

    assert not world.force(world.task).released
    assert world.running() == []
    world.handler_returns(up)
    assert (world.running(), world.reads) == ([second], [])


@pytest.mark.parametrize("fails_over", [False, True])
def test_resent_forced_cancel_releases_nothing(fails_over):
    """EN-234."""
    world, _, _ = deploying()
    world.add(member())
    answer = world.force(world.task)
    if fails_over:
        world.fail_over()

    assert (world.force(world.task), world.running()) == (answer, [])


def test_only_a_release_frees_the_tree_that_a_forced_cancel_ended():
    """EN-234: a client may send its call again at any time."""
    world, _, up = deploying()
    second = world.add(member())
    world.force(world.task)
    world.hang(10 * TTL, up)
    assert (world.force(world.task).released, world.running()) == (False, [])

    assert world.ask(events.Cancel(world.call(), world.task, release=True)).released
    assert world.running() == [second]


def test_release_of_a_live_task_ends_it_and_waits_for_nothing():
    """EN-234."""
    world, _, _ = deploying()
    second = world.add(member())
    answer = world.ask(events.Cancel(world.call(), world.task, release=True))

    assert (answer.changed, answer.released, answer.compensating) == (True, True, False)
    assert (world.running(), world.reads) == ([second], [])


@pytest.mark.parametrize("root_compensates", [False, True])
@pytest.mark.parametrize("fails_over", [False, True])
def test_subtask_of_a_compensation_runs_in_the_turn_of_a_cancelled_starter(
    root_compensates, fails_over
):
    """EN-235: with a task between the two that has ended."""
    world = Trees()
    world.task, second = world.add(member(), member())
    if root_compensates:
        world.registers(world.task, "outer")
    inner = world.starts(world.starts(world.task, "middle"), "inner")
    world.registers(inner)
    world.waits(inner, sleep())
    world.cancel(world.task)
    undo = world.compensation()
    world.step(events.SlotsSet(world.worker, 0 if fails_over else 20))
    one, other = world.waits(undo, subtask("one", sequence="s"), subtask("other", sequence="s"))
    if fails_over:
        world.fail_over()

    assert world.drain()[:3] == [one, other, undo]
    if root_compensates:
        assert world.drain() == []
        world.compensation()
        world.drain()
    assert world.status(second) == Status.SUCCEEDED
    assert world.is_clean()


def test_hold_of_a_subtask_in_the_turn_of_its_starter_stands_before_later_members():
    """EN-235."""
    world = Trees()
    world.task, second = world.add(member(), member())
    world.registers(world.task)
    world.give_up()
    undo = world.compensation()
    entry = world.starts(undo, sequence="s", hold_on_failure=True)
    world.end(entry, failure="overdrawn")
    world.end(undo)

    assert (world.status(world.task), world.holds()) == (Status.FAILED, [(entry, 1)])
    world.redrive(task=entry)
    assert world.drain() == [entry, second]


@pytest.mark.parametrize("is_head_first", [False, True])
def test_compensation_passes_a_dependant_that_waits_for_it_at_the_head(is_head_first):
    """EN-235."""
    world = Trees()
    world.task, head = world.add(spec(), member())
    cleanup = world.add(follower(world.task, sequence="s"))
    site = world.starts(world.task)
    world.registers(site, sequence="s")
    world.waits(site, sleep())
    world.cancel(world.task)
    if is_head_first:
        world.end(head)
    down = world.compensation()

    assert world.drain()[-2:] == [down, cleanup]


@pytest.mark.parametrize("is_compensation", [False, True])
@pytest.mark.parametrize("is_head", [False, True])
def test_subtask_passes_a_dependant_of_a_live_starter(is_compensation, is_head):
    """EN-235: but not the tasks ahead of that one."""
    world = Trees()
    world.task = world.add(spec())
    site = world.starts(world.task)
    ahead = [] if is_head else [world.add(member(delay=SECOND))]
    cleanup, last = world.add(follower(world.task, sequence="s"), member())
    if is_compensation:
        world.registers(site, sequence="s")
        world.waits(site, sleep())
        world.cancel(site)
        inner = world.compensation()
    else:
        inner = world.starts(site, sequence="s")
    world.advance(SECOND)

    members = [*ahead, inner, cleanup, last]
    assert [each for each in world.drain() if each in members] == members
    assert world.is_clean()


def test_subtask_that_closes_a_cycle_through_sequences_fails():
    """EN-236."""
    world = Trees()
    a, b, c = world.add(member("a"), member("b"), member("c"))
    world.starts(a, sequence="b")
    world.starts(world.starts(b), sequence="c")
    last = world.starts(c, sequence="a")

    assert world.status(last) == Status.FAILED
    assert f"behind task {c}" in world.view(last).message
    world.drain()
    assert world.is_clean()


def test_cycle_is_found_when_a_redrive_that_keeps_a_subtask_gets_its_turn():
    """EN-236."""
    world = Trees()
    world.task = world.add(member("a"))
    kept = world.starts(world.task, sequence="b")
    world.end(kept, failure="down")
    world.give_up(waits=["sub"])
    head, other = world.add(member("a"), member("b"))
    world.redrive(task=kept)
    world.redrive()
    world.starts(other, sequence="a")
    world.end(head)
    world.drain()

    assert world.status(kept) == Status.FAILED
    assert world.is_clean()


def test_cycle_is_found_when_a_compensation_outlasts_the_time_limit_above_it():
    """EN-236."""
    world = Trees()
    a, b = world.add(member("a"), member("b"))
    (loser,) = world.waits(a, subtask(), sleep(length=SECOND), first="race")
    world.registers(loser, sequence="b")
    world.end(loser, failure="down")
    undo = world.compensation()
    world.starts(b, sequence="a")
    world.advance(SECOND)
    world.drain()

    assert world.status(undo) == Status.FAILED
    assert world.is_clean()


def test_cycle_that_a_time_limit_will_end_fails_nothing():
    """EN-236."""
    world = Trees()
    a, b = world.add(member("a"), member("b"))
    world.waits(a, subtask(sequence="b"), sleep(length=SECOND), first="race")
    last = world.starts(b, sequence="a")
    world.advance(SECOND)

    assert world.drain() == [a, last, b]


def test_deep_tree_ends_without_recursion():
    """EN-230."""
    world = Trees(checks=False)
    root, second = world.add(member(), member())
    leaf = root
    for _ in range(1100):
        world.report(world.worker, events.Suspended(world.lease(world.worker).lease, (subtask(),)))
        leaf = world.lease(world.worker).task_id
    world.cancel(root)

    assert len(world.ledger.trees) == 1101
    assert str(leaf) in world.view(second).waiting_for[0]
    world.handler_returns(leaf)
    assert (world.running(), world.ledger.trees) == ([second], {})


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("option", [{"sequence": "s"}, {"resources": (("db", 1),)}])
def test_handler_that_outlives_its_worker_keeps_sequence_and_permits(option, fails_over):
    """EN-241."""
    world = Trees(PoolSettings("default"), resources=ONE_PERMIT)
    world.task = world.add(spec(**option))
    world.step(events.SlotsSet(world.worker, 0))
    world.report(world.worker, events.Failed(world.held, "", interrupted=True, still_running=True))
    world.lose(world.worker, clean=True)
    world.fail_over() if fails_over else world.work()
    world.advance(TTL - SECOND)

    assert world.running() == []
    world.advance(SECOND)
    assert world.running() == [world.task]


def test_value_that_only_an_aborted_handler_holds_counts_for_its_resource_after_a_failover():
    """EN-241: the store lacks the value's name, which may have been erased."""
    per_host = (ResourceSettings("host", permits=2, per_value=True),)
    world = Trees(PoolSettings("default"), resources=per_host)

    def listed(scope=None):
        views = world.ask(events.ListResources(world.call(), scope))
        return {one.name: (one.held, one.values, one.unnamed) for one in views}

    world.cancel(world.add(spec(resources=(("host:a", 2),))))
    for _ in range(2):
        world.fail_over()
        assert listed() == {"host": (2, 1, 1)}
    assert listed(frozenset({"default"})) == {}
    waiting = world.add(spec(resources=(("host:a", 1),)))
    assert listed() == {"host": (2, 1, 0), "host:a": (2, 0, 0)}
    world.cancel(waiting)
    world.fail_over()
    world.advance(2 * TTL)
    assert listed() == {"host": (0, 0, 0)}


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("option", [{"sequence": "s"}, {"resources": (("db", 1),)}])
def test_aborted_handler_that_a_resume_cannot_adopt_keeps_sequence_and_permits(option, is_named):
    """EN-161."""
    world = Trees(PoolSettings("default"), resources=ONE_PERMIT)
    world.task, second = world.add(spec(**option), spec(**option))
    world.cancel(world.task)
    world.record("late")
    world.advance(SECOND)
    session = world.resume(world.worker, *[world.held] * is_named, protocol=7)
    world.advance(TTL - 1)

    assert world.joined[session].adopted == ()
    assert (world.status(second) == Status.RUNNING) != is_named
    if is_named:
        world.advance(1)
        assert world.status(second) == Status.RUNNING


@pytest.mark.parametrize("still_running", [False, True])
def test_aborted_handler_may_outlive_its_worker_too(still_running):
    """EN-241."""
    world = Trees()
    world.task, second = world.add(member(), member())
    world.cancel(world.task)
    world.step(events.SlotsSet(world.worker, 0))
    report = events.Failed(world.held, "", interrupted=True, still_running=still_running)
    world.report(world.worker, report)
    world.lose(world.worker, clean=True)
    world.work()

    assert world.running() == ([] if still_running else [second])
    world.advance(TTL - SECOND)
    world.beat(world.worker, *world.out.get(world.worker, ()))
    world.advance(SECOND)
    assert world.running() == [second]


@pytest.mark.parametrize("commit_takes", [TTL - SECOND, 2 * TTL])
def test_handler_that_is_aborted_during_a_slow_commit_gets_a_full_ttl(commit_takes):
    """EN-48: its worker gets the lease only after the commit, and names it only then."""
    world = Trees()
    world.releases = False
    first, second = world.add(member(), member())
    world.cancel(first)
    world.advance(commit_takes)
    world.release(world.taken[-1].step.number)
    world.advance(TTL - SECOND)
    assert world.running() == []

    world.advance(SECOND)
    assert world.status(second) != Status.BLOCKED


def test_aborted_handler_keeps_its_sequence_under_a_new_leader_until_it_returns():
    """EN-233."""
    world = Trees()
    first, second = world.add(member(), member())
    lease = world.lease_of(first).lease
    world.cancel(first)
    world.crash()
    world.worker = world.resume(world.worker, lease, slots=9, protocol=6)
    for _ in range(6):
        world.advance(TTL // 2)
        world.beat(world.worker, lease)
    assert world.running() == []

    world.report(world.worker, events.CancelledByWorker(lease))
    assert world.running() == [second]


def cancelled_at_the_tail(*, is_nested):
    """A task with a compensation is cancelled by force, and redriven behind a running head."""
    world = Trees()
    world.task = world.add(member())
    undoer = world.starts(world.task) if is_nested else world.task
    world.registers(undoer)
    world.waits(undoer, receive("never"))
    world.force(world.task)
    head = world.add(member())
    assert world.redrive().changed
    world.cancel(world.task)
    return world, head


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_compensations_of_a_redriven_task_wait_for_its_turn(is_nested, fails_over):
    """EN-239."""
    world, head = cancelled_at_the_tail(is_nested=is_nested)
    last = world.add(member())
    world.waits(head, sleep("nap", SECOND))
    if fails_over:
        world.fail_over()
    world.advance(2 * SECOND)
    assert (world.running(), world.reads) == ([head], [])
    undoer = world.subtasks[0] if is_nested else world.task
    assert world.view(undoer).waiting_for[0].endswith(f"the turn after task {head}")

    world.end(head)
    undo = world.compensation()
    assert world.running() == [undo]
    world.end(undo)
    assert (world.status(world.task), world.drain()) == (Status.CANCELLED, [last])
    assert world.is_clean()


@pytest.mark.parametrize("holds", [False, True])
def test_redrive_warns_that_an_old_task_becomes_the_latest(holds):
    """One that holds its sequence keeps its place."""
    world = Trees()
    world.task = world.add(member(supersede=Supersede.WAITING, hold_on_failure=holds))
    world.fail(world.worker, permanent=True)
    assert len(world.redrive().warnings) == (not holds)
