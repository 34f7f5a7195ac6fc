"""Order within a sequence, and holds after failures."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.events import SubmitMode
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    SECOND,
    BulkAction,
    EdgeCondition,
    ErrorReason,
    MissPolicy,
    Overflow,
    Overlap,
    PoolSettings,
    Priority,
    RetryPolicy,
    ScheduleSpec,
    Status,
    Supersede,
    TaskFilter,
)
from tests.engine.harness import World, after, spec
from tests.engine.journals import receive, sleep, subtask
from tests.engine.sequences import Sequences, latest, lines, member
from tests.engine.workloads import Workload
from tests.seeds import seeds

TTL = 30 * SECOND
ONCE = RetryPolicy(max_attempts=1)


def held(*behind, **settings):
    """A world whose sequence `s` is held by `world.task`, and the ids of the tasks behind it."""
    world = Sequences(**settings).work()
    world.task = world.add(member(hold_on_failure=True, retry=ONCE))
    ids = [world.add(each) for each in behind]
    world.fail(world.worker)
    return world, ids


def test_members_run_one_at_a_time_in_order_whatever_their_priority():
    """EN-190."""
    world = Sequences()
    ids = world.add(
        member(priority=Priority.LOW),
        member(priority=Priority.CRITICAL),
        member(deadline_in=SECOND),
        mode=SubmitMode.MANY,
    )
    world.work()

    assert world.running() == ids[:1]
    assert world.drain() == ids
    assert not world.engine._state.sequences.by_owner


def test_sequences_of_other_names_tenants_and_pools_do_not_wait():
    """EN-190."""
    world = Sequences(PoolSettings("default"), PoolSettings("other"))
    ids = world.add(member(), member("t"), member(tenant="ann"), member(pool="other"), spec())

    assert {world.status(each) for each in ids} == {Status.READY}


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("wait", ["delay", "dependency", "backoff", "sleep", "signal"])
def test_head_keeps_its_place_while_it_waits(wait, fails_over):
    """EN-190."""
    world = Sequences().work()
    parent = world.add(spec(delay=SECOND))
    fields = {"delay": {"delay": SECOND}, "dependency": {"dependencies": after(parent)}}
    world.task = world.add(member(**fields.get(wait, {})))
    second = world.add(member())
    if wait == "backoff":
        world.fail(world.worker)
    elif wait in ("sleep", "signal"):
        world.suspend(sleep(length=SECOND) if wait == "sleep" else receive(timeout=SECOND))
    if fails_over:
        world.fail_over()

    assert world.running() == []
    world.advance(SECOND)
    assert [each for each in world.drain() if each != parent] == [world.task, second]


def test_head_keeps_its_place_while_it_compensates():
    """EN-190."""
    world = Sequences().work()
    world.task, second = world.add(member(), member())
    world.record("undo", compensation=spec("undo", pool="", priority=0))
    world.give_up()
    world.read_journals()

    assert world.drain() == [*world.subtasks, second]


@pytest.mark.parametrize("end", ["failed", "dead_lettered", "cancelled", "missed"])
def test_sequence_goes_on_after_any_end(end):
    """EN-190."""
    world = Sequences().work()
    waits = {"delay": 9 * SECOND, "expires_in": SECOND} if end in ("cancelled", "missed") else {}
    first, second = world.add(member(retry=ONCE, **waits), member())
    if end == "cancelled":
        world.cancel(first)
    elif end == "missed":
        world.advance(SECOND)
    else:
        world.fail(world.worker, permanent=end == "failed")

    assert world.status(first) == Status[end.upper()]
    assert world.running() == [second]


def test_end_of_a_member_behind_the_head_starts_nothing():
    """EN-190."""
    world = Sequences().work()
    first, second, third = world.add(member(), member(), member())
    world.cancel(second)

    assert world.running() == [first]
    assert world.drain() == [first, third]


@pytest.mark.parametrize("until", ["returns", "is_silent", "closes", "failover"])
def test_nothing_starts_while_an_aborted_handler_is_known_to_run(until):
    """EN-191."""
    world = Sequences().work()
    first = world.add(member())
    world.cancel(first)
    second = world.add(member())
    for _ in range(3):
        world.advance(TTL // 2)
        world.beat(world.worker, world.lease_of(first).lease)

    cause = f"sequence s: an aborted handler of task {first} has not returned"
    assert world.view(second).waiting_for == (cause,)
    if until == "returns":
        world.handler_returns(first)
    elif until == "is_silent":
        world.advance(TTL)
    elif until == "closes":
        world.lose(world.worker, clean=True)
    else:
        world.crash()
        assert world.status(second) == Status.BLOCKED
        world.advance(TTL)
    assert world.status(second) in (Status.READY, Status.RUNNING)


def test_retry_of_the_head_waits_for_its_timed_out_handler_without_limit():
    """EN-191."""
    world = Sequences().work()
    first, second = world.add(member(timeout=SECOND), member())
    for _ in range(6):
        world.advance(TTL // 2)
        world.beat(world.worker, world.lease_of(first).lease)

    assert (world.status(first), world.view(first).attempt) == (Status.BLOCKED, 1)
    world.handler_returns(first)
    assert world.drain() == [first, second]


def test_later_members_of_a_request_are_refused_after_a_refusal():
    """EN-192."""
    world = Sequences()
    specs = member(), member(resources=(("none", 1),)), member("t"), member(), spec(), member()
    answer = world.submit(*specs, mode=SubmitMode.MANY)

    assert [bool(each) for each in answer.ids] == [True, False, True, False, True, False]
    assert [refusal.reason for _, refusal in answer.refusals] == [
        ErrorReason.RESOURCE_UNKNOWN,
        ErrorReason.PREDECESSOR_REFUSED,
        ErrorReason.PREDECESSOR_REFUSED,
    ]


@pytest.mark.parametrize("mode", SubmitMode)
@pytest.mark.parametrize(
    ("task", "field"),
    [
        (spec(supersede=Supersede.ALL), "supersede"),
        (spec(hold_on_failure=True), "hold_on_failure"),
        (spec(max_delay=0), "max_delay_s"),
        (latest(dependencies=after(1)), "supersede"),
        (member(delay=1, max_delay=1), "max_delay_s"),
        (latest(max_delay=1), "max_delay_s"),
        (latest(delay=2, max_delay=1), "max_delay_s"),
    ],
)
def test_wrong_combination_is_refused_with_its_field(task, field, mode):
    """EN-192."""
    answer = World().submit(task, mode=mode)
    refusal = answer.refusals[0][1] if mode == SubmitMode.MANY else answer

    assert (refusal.reason, refusal.details) == (ErrorReason.FIELD_CONFLICT, (("field", field),))


@pytest.mark.parametrize("policy", [Overflow.SHED_LOWEST, Overflow.SHED_OLDEST])
def test_members_count_against_the_bound_and_are_never_shed(policy):
    """EN-193."""
    world = Sequences(PoolSettings("default", max_pending=3, overflow=policy))
    low = {"priority": Priority.LOW}
    *_, plain = world.add(member(**low), member(**low), spec(**low))
    world.add(spec())

    assert world.status(plain) == Status.SHED
    assert world.submit(spec()).reason == ErrorReason.SHED_NONE


def test_tasks_behind_the_head_are_no_demand_and_keep_no_slot():
    """EN-193."""
    world = Sequences(PoolSettings("default", max=100, reservable_fraction=1.0)).work()
    world.task = world.add(member())
    world.suspend(receive())
    world.add(*[member(start_in=5 * SECOND)] * 20, *[member()] * 20)
    world.advance(4 * SECOND)
    (pool,) = world.snapshot().pools

    assert (pool.held, pool.reservations) == (0, 0)
    assert pool.desired <= 1
    world.signal()
    world.complete(world.worker)
    (pool,) = world.snapshot().pools
    assert (pool.held, pool.reservations) == (1, 1)


def test_waiting_member_names_its_head_and_is_listed_by_sequence():
    """EN-193."""
    world = Sequences()
    first, _, second, other = world.add(member(), member("t"), member(), member(tenant="ann"))
    view = world.view(second)

    assert (view.status, view.sequence_head) == (Status.BLOCKED, first)
    assert view.waiting_for == (f"sequence s: behind task {first}",)
    assert world.view(first).sequence_head == 0
    assert [v.task_id for v in world.page(sequence="s").tasks] == [first, second, other]
    assert [v.task_id for v in world.page(first, sequence="s", tenants=("",)).tasks] == [second]


@pytest.mark.parametrize("permanent", [False, True])
def test_failed_head_holds_its_sequence_until_it_is_released(permanent):
    """EN-194."""
    world = Sequences().work()
    head = world.add(member(hold_on_failure=True, retry=ONCE))
    world.fail(world.worker, permanent=permanent)
    world.fail_over(gap=2 * world.settings.key_retention)
    second = world.add(member())

    assert world.view(second).waiting_for == (f"sequence s: held by task {head}",)
    assert (world.holds(), world.snapshot().pools[0].sequences_held) == ([(head, 1)], 1)
    assert not world.release_sequence(scope=frozenset({"other"}))
    assert world.release_sequence()
    assert (world.running(), world.holds(), world.ledger.holds) == ([second], [], {})
    assert not world.release_sequence()


@pytest.mark.parametrize(
    ("status", "options"),
    [
        (Status.FAILED, {"start_in": SECOND, "on_miss": MissPolicy.FAIL}),
        (Status.MISSED, {"start_in": SECOND, "on_miss": MissPolicy.SKIP}),
        (Status.MISSED, {"expires_in": SECOND}),
        (Status.SKIPPED, {"dependencies": after("parent")}),
    ],
)
def test_member_that_ends_before_its_turn_holds_the_sequence_at_its_position(status, options):
    """EN-194."""
    world = Sequences()
    parent = world.add(spec(key="parent", expires_in=SECOND))
    gap = member(hold_on_failure=True, **options)
    first, second, one, third, other, last = world.add(
        member(), member(), gap, member(), gap, member()
    )
    world.advance(5 * SECOND)
    assert (world.status(one), world.holds(), world.release_sequence()) == (status, [], False)
    world.crash()

    assert (world.work().drain(), world.holds()) == ([first, second], [(one, 2)])
    world.release_sequence()
    assert (world.drain(), world.holds()) == ([third], [(other, 1)])
    world.redrive(task=parent)
    world.redrive(task=other)
    assert [each for each in world.drain() if each != parent] == [other, last]


@pytest.mark.parametrize("is_late", [False, True])
def test_branch_for_a_failure_that_did_not_come_holds_nothing(is_late):
    """EN-194: nor does a task that follows that branch."""
    world = Sequences().work()
    parent = world.add(spec())
    if is_late:
        world.end(parent)
    on_failure = after(parent, on=EdgeCondition.ON_FAILURE)
    branch = world.add(member(hold_on_failure=True, dependencies=on_failure))
    _, last = world.add(member(hold_on_failure=True, dependencies=after(branch)), member())

    assert (world.drain()[-1], world.ledger.holds) == (last, {})


@pytest.mark.parametrize("finished_max", [100, 0], ids=["remembered", "only stored"])
def test_new_leader_knows_which_branch_was_not_taken(finished_max):
    """EN-194."""
    world = Sequences(finished_max=finished_max).work()
    parent = world.add(spec())
    branch = world.add(spec(dependencies=after(parent, on=EdgeCondition.ON_FAILURE)))
    world.end(parent)
    world.fail_over()
    specs = (member(hold_on_failure=True, dependencies=after(branch)), member())
    world.ask(
        events.Submit(
            world.call(), specs, SubmitMode.BATCH, world.mono, found=world.ledger.find([branch], [])
        )
    )

    assert (len(world.running()), world.ledger.holds) == (1, {})


@pytest.mark.parametrize("finished_max", [100, 0], ids=["remembered", "only stored"])
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("failure", [None, "broken"])
def test_skipped_branch_holds_only_if_its_failure_came(failure, is_late, finished_max):
    """EN-194: a branch that was needed leaves a gap if another parent skips it."""
    world = Sequences(finished_max=finished_max).work()
    parent, other = world.add(spec(key="parent"), spec(delay=TTL))
    world.end(parent, failure=failure)
    if is_late:
        world.cancel(other)
    edges = after(other) + after("parent", on=EdgeCondition.ON_FAILURE)
    branch = world.add(member(hold_on_failure=True, dependencies=edges))
    world.cancel(other)

    assert world.holds() == ([(branch, 0)] if failure else [])


@pytest.mark.parametrize("fails_over", [False, True])
def test_taken_branch_holds_although_its_parent_has_since_succeeded(fails_over):
    """EN-194: the branch would still have run, so its skip by another parent leaves a gap."""
    world = Sequences().work()
    parent, other = world.add(spec(), spec(delay=TTL))
    edges = after(other) + after(parent, on=EdgeCondition.ON_FAILURE)
    branch, _ = world.add(member(hold_on_failure=True, dependencies=edges), member())
    world.end(parent, failure="broken")
    world.redrive(task=parent)
    world.end(parent)
    if fails_over:
        world.fail_over()
    world.cancel(other)

    assert (world.holds(), world.running()) == ([(branch, 1)], [])


def test_redriven_head_runs_first_and_may_hold_again():
    """EN-194."""
    world, behind = held(member(), member())
    world.redrive()
    assert (world.running(), world.holds()) == ([world.task], [])
    assert not world.release_sequence()
    world.fail(world.worker)
    assert world.holds() == [(world.task, 2)]
    world.lose(world.worker, clean=True)
    world.redrive()
    world.fail_over()

    assert world.drain() == [world.task, *behind]
    assert not world.ledger.holds


def test_any_other_redriven_task_joins_at_the_tail():
    """EN-195."""
    world, behind = held(member(), member())
    world.lose(world.worker, clean=True)
    world.release_sequence()
    world.redrive()
    last = world.add(member())
    world.fail_over()

    assert world.drain() == [*behind, world.task, last]


@pytest.mark.parametrize("in_bulk", [False, True])
def test_deleting_the_head_releases_its_sequence(in_bulk):
    """EN-194."""
    world, behind = held(member())
    stored = (world.ledger.stored(world.task),)
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.DELETE, 10, found=stored)
    world.ask(bulk if in_bulk else events.Delete(world.call(), world.task))

    assert (world.running(), world.ledger.holds) == (behind, {})


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("is_refused", [False, True])
def test_a_bulk_deletion_warns_that_it_releases_a_hold(dry_run, is_refused):
    """A filter does not show which tasks hold sequences. A refused head keeps its hold."""
    world, _ = held(member())
    page = events.Bulk(
        world.call(),
        TaskFilter(),
        BulkAction.DELETE,
        10,
        dry_run=dry_run,
        found=(world.ledger.stored(world.task),),
        kept=frozenset([world.task] if is_refused else []),
    )

    assert len(world.ask(page).warnings) == (0 if is_refused else 1)


@pytest.mark.parametrize("is_released", [False, True])
def test_the_redrive_of_a_released_head_warns_that_it_has_lost_its_place(is_released):
    """One that still holds its sequence runs first."""
    world, _ = held(member())
    if is_released:
        world.release_sequence()
    stored = (world.ledger.stored(world.task),)
    page = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=stored)

    assert len(world.ask(page).warnings) == is_released


def test_retention_keeps_the_head():
    """EN-194."""
    world, _ = held(key_retention=SECOND)
    world.leap(60 * SECOND)
    [pruned] = world.engine.step([events.Prune(world.call(), world.wall, 10)], world.now).mutations

    assert pruned.keep == (world.task,)


def test_holds_are_listed_in_pages_within_the_callers_scope():
    """EN-194."""
    world = Sequences().work()
    names = (("Ab", ""), ("b", "ann"), ("c", ""))
    a, b, c = world.add(*(member(n, tenant=t, hold_on_failure=True) for n, t in names))
    world.fail(world.worker, permanent=True)

    assert world.holds(limit=2) == [(a, 0), (b, 0)]
    assert world.holds(after=b) == [(c, 0)]
    assert world.holds(text="a") == [(a, 0)]
    assert world.holds(tenant="ann") == [(b, 0)]
    assert world.holds(scope=frozenset({"other"})) == []


def test_store_without_holds_refuses_hold_on_failure():
    """EN-194."""
    world = Sequences(store_holds=False).work()
    task = member(hold_on_failure=True)
    schedule = ScheduleSpec("tick", "", task, every=SECOND)

    assert world.submit(task).reason == ErrorReason.UNSUPPORTED
    assert world.ask(events.PutSchedule(world.call(), schedule, None)).reason == "unsupported"
    world.task = world.add(spec())
    world.suspend(subtask(sequence="s", hold_on_failure=True))
    assert "cannot keep holds" in world.view(world.task).message


def test_dependency_on_a_later_member_is_refused():
    """EN-196."""
    world = Sequences(PoolSettings("default", await_unknown_dependencies=TTL))
    child, parent = member(dependencies=after("p")), member(key="p")

    assert world.submit(child, parent).reason == ErrorReason.CYCLE
    world.add(child)
    assert world.submit(parent).reason == ErrorReason.CYCLE
    world.add(member("t", key="p"), member("t", dependencies=after("p")))


def test_head_is_not_redriven_before_its_parent_in_the_sequence():
    """EN-196."""
    world = Sequences().work()
    parent = world.add(member())
    edges = after(parent, on=EdgeCondition.ON_COMPLETE)
    head = world.add(member(dependencies=edges, hold_on_failure=True))
    for _ in range(2):
        world.fail(world.worker, permanent=True)
    world.redrive(task=parent)

    assert world.redrive(task=head).reason == ErrorReason.CYCLE


@pytest.mark.parametrize("how", ["subtask", "grandchild", "compensation"])
def test_subtask_in_the_sequence_of_a_starter_fails_its_task(how):
    """EN-196."""
    world = Sequences().work()
    root = world.task = world.add(member(tenant="ann"))
    if how == "grandchild":
        world.suspend(subtask())
        (world.task,) = world.subtasks
    if how == "compensation":
        world.record("undo", compensation=member(pool=""))
    else:
        world.suspend(subtask(sequence="s"))
    view = world.view(world.task)

    assert view.status == Status.FAILED
    assert f"'s' is that of task {root}" in view.message


def test_subtasks_and_occurrences_keep_their_order():
    """EN-190."""
    world = Sequences().work()
    world.task = world.add(member())
    world.suspend(subtask("a", sequence="t"), subtask("b", sequence="t"))
    schedule = ScheduleSpec("tick", "", member("t"), overlap=Overlap.ALLOW, every=SECOND)
    world.ask(events.PutSchedule(world.call(), schedule, None))
    world.advance(2 * SECOND)
    in_sequence = [i for i in world.ledger.rows if i != world.task]

    assert len(in_sequence) == 4
    assert world.running() == in_sequence[:1]
    assert [each for each in world.drain() if each != world.task] == in_sequence


def test_queued_occurrence_does_not_wait_for_a_redriven_one_behind_it():
    """EN-195."""
    world = Sequences()
    schedule = ScheduleSpec("tick", "", member(), overlap=Overlap.QUEUE, every=SECOND)
    world.ask(events.PutSchedule(world.call(), schedule, None))
    world.advance(3 * SECOND)
    first, second, third = world.ledger.rows
    world.cancel(first)
    world.redrive(task=first)
    world.crash()

    assert world.work().drain() == [second, third, first]


class SequenceWorkload(Workload):
    """The random workload, with every sequence option on most of its tasks."""

    def _spec(self):
        task, choice = super()._spec(), self.random.choice
        supersede = 0 if task.dependencies else choice((0, *Supersede))
        sequenced = replace(
            task,
            sequence=choice("sst"),
            tenant=choice(("", "", "x")),
            supersede=supersede,
            max_delay=task.delay and 2 * task.delay if supersede else None,
            hold_on_failure=choice((False, True)),
        )
        return choice((task, sequenced, sequenced, sequenced))

    def _capacity(self):
        pool = self.random.choice("abcd")
        return [*super()._capacity(), events.ReleaseSequence(self._call(), pool, "", "s")]


@pytest.mark.parametrize("seed", seeds(10, short=3))
def test_failover_at_any_step_keeps_every_line(seed):
    """EN-190, EN-194, EN-195: the options in combination, and nothing is left afterwards."""
    workload = SequenceWorkload(seed)
    for world in workload.run(120):
        successor = world.successor()
        # A new leader ends the attempts that cannot be resumed, and what has expired.
        if successor.ledger.ends.keys() == world.ledger.ends.keys():
            assert lines(successor) == lines(world)
    state = world.engine._state
    for session in list(state.workers.sessions):
        world.lose(session, clean=True)
    world.step(*(events.Forget(call) for call in state.calls.parked))
    world.ask(events.Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 1000))
    world.advance(2 * TTL)
    for hold in list(state.sequences.holds.values()):
        world.ask(events.ReleaseSequence(world.call(), hold.pool, hold.tenant, hold.sequence))

    assert all(change.status >= FIRST_TERMINAL for change in world.ledger.changes.values())
    assert (state.sequences.by_owner, world.ledger.holds, world.ledger.trees) == ({}, {}, {})
