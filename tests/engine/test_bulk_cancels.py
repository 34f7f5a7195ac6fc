"""Cancelling many tasks starts none of them."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.insight.views import SLOTS_WITHHELD
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    PoolSettings,
    ResourceSettings,
    Status,
    TaskFilter,
)
from cronoq_server.engine.tasks.fences import FENCE_TTL
from tests.engine.harness import World, after, spec
from tests.engine.sequences import member
from tests.engine.trees import Trees, follower

THEIRS = (("customer", "acme"),)
BY_TAG = TaskFilter(tags=THEIRS)


def page(world, cursor=0, wanted=BY_TAG):
    """Cancels one task; returns the cursor."""
    event = events.Bulk(world.call(), wanted, BulkAction.CANCEL, 1, cursor)
    return world.ask(event).next_after


def other_pages(world, cursor, wanted=BY_TAG):
    """Cancels the rest."""
    while cursor:
        cursor = page(world, cursor, wanted)


@pytest.mark.parametrize("fails_over", [False, True])
def test_tasks_on_later_pages_do_not_start_but_others_do(fails_over):
    """EN-240."""
    world = Trees()
    head = world.add(member(tags=THEIRS, delay=60 * SECOND))
    selected = world.add(member(tags=THEIRS), member(tags=THEIRS), follower(head, tags=THEIRS))
    unselected, last = world.add(follower(head), member())
    world.step(events.SlotsSet(world.worker, 0))
    cursor = page(world)
    world.fail_over() if fails_over else world.step(events.SlotsSet(world.worker, 9))

    assert world.running() == [unselected]
    assert world.view(selected[0]).waiting_for == ("a bulk cancel that may select it is under way",)
    other_pages(world, cursor)
    assert [world.view(each).attempt for each in selected] == [0, 0, 0]
    assert (world.running(), world.ledger.trees) == ([unselected, last], {})


@pytest.mark.parametrize(("size", "limit", "count"), [(1, 0, 4), (2, 0, 4), (9, 0, 4), (1, 2, 2)])
def test_selected_tasks_that_end_with_an_earlier_page_are_counted(size, limit, count):
    """The count does not depend on the page size, and stays within the caller's limit."""
    world = Trees()
    parent = world.add(spec(tags=THEIRS))
    for tags in (THEIRS, (), THEIRS):
        world.add(spec(dependencies=after(parent), tags=tags))
    world.starts(parent, tags=THEIRS)
    done = world.ask(
        events.Bulk(world.call(), BY_TAG, BulkAction.CANCEL, size, 0, caller_limit=limit)
    )

    assert (done.matched, done.changed) == (count, count)


def test_a_page_does_not_count_what_another_call_has_ended():
    """Concurrent calls share a step of the engine."""
    world = Trees()
    *_, last = world.add(*[spec(tags=THEIRS, delay=60 * SECOND)] * 3)
    event = events.Bulk(world.call(), BY_TAG, BulkAction.CANCEL, 1, 0)
    world.step(events.Cancel(world.call(), last), event)

    assert world.replies[event.call].changed == 1


def test_tasks_that_are_selected_as_blocked_stay_selected():
    """EN-240."""
    world, blocked = Trees(), TaskFilter(statuses=(Status.BLOCKED,))
    parent = world.add(spec())
    selected = world.add(member(dependencies=after(parent)), member(), member())
    other_pages(world, page(world, wanted=blocked), blocked)

    assert [world.status(each) for each in selected] == [Status.CANCELLED] * 3
    assert world.running() == [parent]


def test_subtask_of_a_selected_task_does_not_start():
    """EN-240: it inherits no tags."""
    world = Trees()
    one, other = world.add(spec(tags=THEIRS), spec(tags=THEIRS))
    world.starts(one, sequence="s", delay=SECOND)
    behind = world.starts(other, sequence="s")
    other_pages(world, page(world))

    assert (world.status(behind), world.view(behind).attempt) == (Status.CANCELLED, 0)


@pytest.mark.parametrize("scarce", ["slot", "permit"])
def test_what_a_cancelled_attempt_frees_is_withheld_until_the_last_page(scarce):
    """EN-240."""
    world = Trees(PoolSettings("default"), resources=(ResourceSettings("db", permits=1),))
    needs = (("db", 1),) if scarce == "permit" else ()
    world.step(events.SlotsSet(world.worker, 9 if needs else 1))
    running, ready, unselected = (
        world.add(spec(resources=needs, tags=t)) for t in (THEIRS, THEIRS, ())
    )
    cursor = page(world)
    world.handler_returns(running)
    other_pages(world, cursor)

    assert (world.view(ready).attempt, world.running()) == (0, [unselected])


def test_bulk_cancel_that_is_given_up_holds_tasks_back_for_a_limited_time():
    """EN-240: and never those that were submitted after its last page."""
    world = Trees()
    _, second = world.add(member(tags=THEIRS, delay=SECOND), member(tags=THEIRS))
    page(world)
    later = world.add(spec(tags=THEIRS))
    assert world.drain() == [later]
    world.advance(FENCE_TTL)

    assert (world.running(), world.ledger.trees) == ([second], {})


def test_selected_task_that_is_skipped_first_holds_nothing():
    """EN-240."""
    world = Trees()
    parent = world.add(spec(tags=THEIRS, delay=SECOND))
    child = world.add(member(tags=THEIRS, hold_on_failure=True, dependencies=after(parent)))
    other_pages(world, page(world))

    assert (world.status(child), world.holds()) == (Status.SKIPPED, [])


def test_failover_adds_no_task_to_those_selected_as_blocked():
    """EN-240: if the fence blocked them, the next page would cancel them."""
    world, blocked = Trees(), TaskFilter(statuses=(Status.BLOCKED,))
    world.step(events.SlotsSet(world.worker, 0))
    parent = world.add(spec(delay=600 * SECOND))
    selected = world.add(follower(parent), follower(parent))
    ready, scheduled = world.add(member(), spec(delay=600 * SECOND))
    cursor = page(world, wanted=blocked)
    world.fail_over()
    other_pages(world, cursor, blocked)

    assert [world.status(each) for each in selected] == [Status.CANCELLED] * 2
    assert (world.running(), world.status(scheduled)) == ([ready], Status.SCHEDULED)


@pytest.mark.parametrize("fault", ["failover", "reconnect"])
@pytest.mark.parametrize("scarce", ["slot", "permit"])
def test_ready_task_on_a_later_page_does_not_start_in_a_new_session(fault, scarce):
    """EN-240."""
    world = Trees(PoolSettings("default"), resources=(ResourceSettings("db", permits=1),))
    needs, slots = ((("db", 1),), 9) if scarce == "permit" else ((), 1)
    world.step(events.SlotsSet(world.worker, slots))
    running, ready, unselected = (
        world.add(spec(resources=needs, tags=t)) for t in (THEIRS, THEIRS, ())
    )
    wanted = TaskFilter(tags=THEIRS, statuses=(Status.READY, Status.RUNNING))
    cursor = page(world, wanted=wanted)
    world.handler_returns(running)
    world.crash() if fault == "failover" else world.lose(world.worker)
    world.work(slots=slots)
    assert world.status(ready) == Status.READY
    other_pages(world, cursor, wanted)

    assert (world.view(ready).attempt, world.running()) == (0, [unselected])


def redriven_below_ended(world, **fields):
    """A subtask in the sequence `s` that lives again although its starter has ended."""
    root = world.add(spec(**fields))
    child = world.starts(root, sequence="s", delay=SECOND)
    world.cancel(root)
    return child


@pytest.mark.parametrize("fails_over", [False, True])
def test_forced_cancel_by_owner_takes_the_subtasks_of_ended_tasks_along(fails_over):
    """EN-242: they inherit no tags."""
    world = Trees()
    owners = [{"tags": THEIRS}, {"tags": THEIRS}, {"tags": (("customer", "other"),)}]
    *selected, unselected = [redriven_below_ended(world, **owner) for owner in owners]
    for child in (*selected, unselected):
        world.redrive(task=child)
    if fails_over:
        world.fail_over()

    def cancel(force=True, **more):
        wanted = TaskFilter(tags=THEIRS, **more)
        world.ask(events.Bulk(world.call(), wanted, BulkAction.CANCEL, 1, force=force))
        return [world.status(each) == Status.CANCELLED for each in (*selected, unselected)]

    for narrower in ({"force": False}, {"kinds": ("x",)}, {"tenants": ("x",)}, {"pools": ("x",)}):
        assert not any(cancel(**narrower))
    assert cancel() == [True, True, False]
    assert world.view(selected[1]).attempt == 0


@pytest.mark.parametrize("failovers", [1, 2])
@pytest.mark.parametrize("delay", [None, 5 * SECOND])
def test_task_that_was_selected_as_blocked_stays_so_after_a_failover(failovers, delay):
    """EN-240: nothing but the fence blocks it once the task before it is cancelled."""
    world, blocked = Trees(), TaskFilter(statuses=(Status.BLOCKED,))
    parent = world.add(spec(delay=600 * SECOND))
    head = world.add(follower(parent, sequence="s"))
    selected = world.add(member(delay=delay), member(), follower(head))
    cursor = page(world, wanted=blocked)
    for _ in range(failovers):
        world.fail_over()
        assert world.running() == []
        cursor = page(world, cursor, blocked)
    other_pages(world, cursor, blocked)

    assert {(world.status(each), world.view(each).attempt) for each in selected} == {
        (Status.CANCELLED, 0)
    }
    assert world.ledger.trees == {}


@pytest.mark.parametrize("owner", [{"tags": THEIRS}, {"tenant": "acme"}])
@pytest.mark.parametrize("limit", [1, 100])
def test_forced_cancel_by_owner_counts_the_subtasks_of_ended_tasks_once(owner, limit):
    """EN-242: a subtask inherits its tenant, and is then selected in two ways."""
    world = Trees()
    world.add(spec(**owner))
    for child in [redriven_below_ended(world, **owner) for _ in range(2)]:
        world.redrive(task=child)
    wanted = BY_TAG if "tags" in owner else TaskFilter(tenants=("acme",))

    def totals(**how):
        results = []
        while not results or results[-1].next_after:
            cursor = results[-1].next_after if results else 0
            event = events.Bulk(world.call(), wanted, BulkAction.CANCEL, limit, cursor, **how)
            results.append(world.ask(event))
        return sum(each.matched for each in results), sum(each.changed for each in results)

    assert totals(force=True, dry_run=True) == (3, 0)
    assert totals(force=True) == (3, 3)
    assert not world.engine._state.tasks.live


@pytest.mark.parametrize("shape", ["plain", "head", "redriven"])
def test_failover_between_pages_keeps_the_status_and_place_of_selected_tasks(shape):
    """EN-240: blocking them would hide the backlog, and restart their wait."""
    world = Trees()
    world.step(events.SlotsSet(world.worker, 0))
    world.add(spec(tags=THEIRS))
    older = world.add((member if shape == "head" else spec)(tags=THEIRS))
    if shape == "redriven":
        world.cancel(older)
        world.redrive(task=older)
    world.advance(SECOND)
    _, scheduled = world.add(spec(), spec(tags=THEIRS, delay=600 * SECOND))
    page(world)
    world.crash()
    world.work(slots=1)

    assert (world.status(older), world.status(scheduled)) == (Status.READY, Status.SCHEDULED)
    world.advance(FENCE_TTL)
    assert world.running() == [older]


def test_task_that_is_redriven_between_pages_stays_blocked_after_a_failover():
    """EN-240."""
    world = Trees()
    *_, redriven = world.add(*[spec(tags=THEIRS, delay=600 * SECOND) for _ in range(3)])
    world.cancel(redriven)
    page(world)
    world.redrive(task=redriven)
    assert world.status(redriven) == Status.BLOCKED
    world.fail_over()

    assert world.status(redriven) == Status.BLOCKED


QUOTA = ResourceSettings("bank", "token_bucket", rate=3 / 86_400, burst=3)


@pytest.mark.parametrize("resource", [QUOTA, ResourceSettings("bank", permits=3)])
@pytest.mark.parametrize("waited_s", [0, 200])
def test_what_was_reserved_for_a_cancelled_task_is_withheld(resource, waited_s):
    """EN-240: tasks that do not need it still start."""
    world = Trees(PoolSettings("default", lease_ttl=900 * SECOND), resources=(resource,))
    first, _, small, unselected = (
        world.add(spec(resources=(("bank", amount),), tags=tags))
        for amount, tags in ((1, ()), (3, THEIRS), (1, THEIRS), (2, ()))
    )
    world.advance(waited_s * SECOND)
    cursor = page(world)
    unrelated = world.add(spec())
    world.advance(SECOND)
    assert world.running() == [first, unrelated]
    assert "bulk cancel" in world.view(unselected).waiting_for[0]
    other_pages(world, cursor)

    assert (world.view(small).attempt, world.status(unselected)) == (0, Status.RUNNING)


def test_slot_that_was_held_for_a_cancelled_fixed_start_is_withheld():
    """EN-240."""
    world = Trees()
    world.step(events.SlotsSet(world.worker, 2))
    first = world.add(spec())
    world.add(spec(tags=THEIRS, start_in=5 * SECOND))
    ready, unselected = world.add(spec(tags=THEIRS), spec())
    assert world.running() == [first]
    other_pages(world, page(world))

    assert (world.view(ready).attempt, world.running()) == (0, [first, unselected])


def test_task_that_is_held_back_after_a_failover_spends_no_tokens():
    """EN-240."""
    world = Trees(PoolSettings("default"), resources=(QUOTA,))
    world.step(events.SlotsSet(world.worker, 0))
    world.add(*[spec(resources=(("bank", 1),), tags=THEIRS) for _ in range(2)])
    cursor = page(world)
    world.fail_over()
    other_pages(world, cursor)
    unselected = world.add(spec(resources=(("bank", 3),)))

    assert world.running() == [unselected]


def test_task_that_is_held_back_after_a_failover_keeps_shares_fair():
    """It is no short attempt, which would make its tenant's next tasks seem almost free."""
    world = World(PoolSettings("default", fair_share=True))
    world.add(*[spec(tenant="a", tags=THEIRS) for _ in range(3)])
    world.add(*[spec(tenant=tenant) for tenant in "ab" * 10])
    cursor = page(world)
    world.crash()
    world.join(1)
    other_pages(world, cursor)
    world.join(9)

    assert sorted(lease.spec.tenant for lease in world.leases.values()) == sorted("ab" * 5)


def limited(world, limit, cursor=0):
    """Cancels one task, for a caller that asks for `limit`; returns the cursor."""
    event = events.Bulk(world.call(), BY_TAG, BulkAction.CANCEL, 1, cursor, caller_limit=limit)
    return world.ask(event).next_after


@pytest.mark.parametrize("first", [{"start_in": 5 * SECOND}, {"resources": (("bank", 3),)}])
def test_cancel_that_reaches_its_limit_withholds_nothing(first):
    """EN-240: its caller need not ask for another page."""
    world, small = Trees(PoolSettings("default"), resources=(QUOTA,)), (("bank", 1),)
    world.step(events.SlotsSet(world.worker, 2))
    world.add(spec(resources=small))
    world.add(spec(tags=THEIRS, **first), spec(tags=THEIRS, delay=600 * SECOND))
    unselected = world.add(spec(resources=small))
    assert world.status(unselected) == Status.READY

    assert limited(world, 1)
    assert (world.status(unselected), world.ledger.trees) == (Status.RUNNING, {})


def test_tasks_are_held_back_only_until_the_limit_is_reached():
    """EN-240: the console asks for what is left of its count."""
    world = Trees()
    head, _, beyond = world.add(*[member(tags=THEIRS) for _ in range(3)])
    cursor = limited(world, 2)
    world.handler_returns(head)
    assert world.running() == []

    assert limited(world, 1, cursor)
    assert (world.running(), world.ledger.trees) == ([beyond], {})


@pytest.mark.parametrize("owner", [{"tags": THEIRS}, {"tenant": "acme"}])
def test_a_bound_on_ids_applies_to_the_ended_task_and_not_to_its_subtasks(owner):
    """EN-242: the bound may be the newest task of a pool, and they may be in another."""
    world = Trees()
    children = [redriven_below_ended(world, **owner) for _ in range(2)]
    for child in children:
        world.redrive(task=child)
    cancel = BY_TAG if "tags" in owner else TaskFilter(tenants=("acme",)), BulkAction.CANCEL, 9
    for dry_run in True, False:
        how = {"force": True, "dry_run": dry_run, "last_id": children[0] - 1}
        assert world.ask(events.Bulk(world.call(), *cancel, **how)).matched == 1
    assert [world.status(each) == Status.CANCELLED for each in children] == [True, False]


def test_the_subtasks_of_ended_tasks_count_towards_the_limit():
    """EN-240: the caller has its number, and asks for no other page."""
    world = Trees()
    world.redrive(task=redriven_below_ended(world, tags=THEIRS))
    world.add(spec(tags=THEIRS), spec(tags=THEIRS))
    event = events.Bulk(world.call(), BY_TAG, BulkAction.CANCEL, 1, force=True, caller_limit=2)
    assert world.ask(event).matched == 2
    assert not world.engine._state.fences.by_id


@pytest.mark.parametrize("dry_run", [False, True])
def test_key_that_a_filter_repeats_selects_its_task_once(dry_run):
    """It is not counted again, and takes no other task's place within the limit."""
    world = Trees()
    world.add(spec(key="a"), spec(key="b"))
    wanted = TaskFilter(keys=("a", "b", "a"))
    done = world.ask(events.Bulk(world.call(), wanted, BulkAction.CANCEL, 2, dry_run=dry_run))

    assert (done.matched, done.next_after) == (2, 0)
    assert len(world.running()) == (2 if dry_run else 0)


def cancel_ids(world, *ids, wanted=None, scope=None):
    """Cancels tasks by id; returns the answer."""
    wanted = wanted or TaskFilter()
    return world.ask(events.Bulk(world.call(), wanted, BulkAction.CANCEL, 1, scope=scope, ids=ids))


def test_tasks_that_are_cancelled_by_id_neither_start_nor_skip_each_other():
    """EN-240: they end in one step, whatever the size of a page."""
    world = Trees()
    starter, behind, spared = world.add(member(), member(), member())
    subtask = world.starts(starter)
    children = world.add(follower(subtask), spec(dependencies=after(starter)))
    ids = (starter, behind, subtask, *children)

    assert cancel_ids(world, subtask, *ids).cancelled_ids == ids
    assert {world.status(each) for each in ids} == {Status.CANCELLED}
    assert [world.view(each).attempt for each in ids] == [1, 0, 1, 0, 0]
    assert world.status(spared) != Status.CANCELLED


def test_a_cancel_by_id_reaches_only_the_callers_live_tasks():
    """No ids select nothing."""
    world = Trees()
    own, other = world.add(spec(tenant="a"), spec(tenant="b"))

    assert not cancel_ids(world).matched
    assert not cancel_ids(world, own, scope=frozenset({"elsewhere"})).matched
    assert cancel_ids(world, own, other, wanted=TaskFilter(tenants=("a",))).cancelled_ids == (own,)
    assert not cancel_ids(world, own, other + 1).matched
    assert world.running() == [other]


def test_a_compensation_outlasts_a_cancel_by_ids():
    """Only the cancel of a single task ends it."""
    world = Trees()
    task = world.add(spec())
    world.registers(task)
    world.starts(task, delay=60 * SECOND)
    assert cancel_ids(world, task).cancelled_ids == (task,)
    compensation = world.compensation()

    assert cancel_ids(world, compensation).cancelled_ids == ()


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("status", [Status.READY, Status.SCHEDULED])
def test_tasks_that_a_page_unblocks_are_not_selected_by_the_next(status, fails_over):
    """EN-240."""
    world, wanted = World(), TaskFilter(statuses=(status,))
    fields = {"delay": 600 * SECOND} if status == Status.SCHEDULED else {}
    heads = world.add(member(**fields), spec(**fields), spec(**fields))
    behind = world.add(member(**fields), follower(heads[1], **fields))
    selected = [each for each in (*heads, *behind) if world.status(each) == status]
    cursor = page(world, page(world, 0, wanted), wanted)
    if fails_over:
        world.crash()
    other_pages(world, cursor, wanted)

    assert [
        each for each in (*heads, *behind) if world.status(each) == Status.CANCELLED
    ] == selected
    assert behind[1] not in selected
    assert world.status(behind[1]) != Status.BLOCKED


def test_a_cancel_by_ids_spares_a_compensation_and_its_subtask():
    """Only the compensation has a tag by which a caller could know."""
    world = Trees()
    world.registers(task := world.add(spec()))
    world.end(task, failure="broken")
    refund = world.compensation()
    ids = refund, world.starts(refund)

    assert cancel_ids(world, *ids).refused == 2
    assert [world.status(each) for each in ids] == [Status.BLOCKED, Status.RUNNING]


@pytest.mark.parametrize("has_limit", [False, True])
def test_a_skipped_task_beyond_the_bound_holds_its_sequence(has_limit):
    """It matches the filter, but the cancel does not select it."""
    world = World()
    funds = world.add(spec(tags=THEIRS))
    january = world.add(member(tags=THEIRS, dependencies=after(funds), hold_on_failure=True))
    february = world.add(member(tags=THEIRS))
    bound = {"caller_limit": 1} if has_limit else {"last_id": funds}
    world.ask(events.Bulk(world.call(), BY_TAG, BulkAction.CANCEL, 1, **bound))

    assert (world.status(january), world.status(february)) == (Status.SKIPPED, Status.BLOCKED)


def test_subtasks_that_end_with_an_earlier_page_are_counted_by_their_status():
    """Two are blocked, and the innermost runs."""
    world, wanted = Trees(), TaskFilter(statuses=(Status.BLOCKED,))
    world.starts(world.starts(world.add(spec())))

    assert world.ask(events.Bulk(world.call(), wanted, BulkAction.CANCEL, 1)).changed == 2


def test_a_cancel_of_running_tasks_spares_the_next_in_a_sequence():
    """The cancelled handler returns between two pages, and other slots are free."""
    world, wanted = Trees(), TaskFilter(statuses=(Status.RUNNING,))
    head, _, behind = world.add(member(), spec(), member())
    cursor = page(world, 0, wanted)
    world.end(head)
    other_pages(world, cursor, wanted)

    assert world.running() == [behind]


def test_a_task_behind_withheld_slots_names_the_cancel():
    """The worker is idle, so more slots would not help."""
    world = Trees()
    world.step(events.SlotsSet(world.worker, 0))
    *_, other = world.add(spec(tags=THEIRS), spec(tags=THEIRS), spec(tags=THEIRS), spec())
    page(world)
    world.crash()
    world.work(slots=1)
    assert SLOTS_WITHHELD in world.view(other).waiting_for
