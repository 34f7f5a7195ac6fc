"""Counts by tenant, queue positions, sizes per value, and rare filters."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from cronoq_server.engine import SECOND, events
from cronoq_server.engine.insight import queue, views
from cronoq_server.engine.model import PoolSettings, Priority, ResourceSettings, Status, TaskFilter
from tests.engine.harness import World, spec
from tests.engine.test_kinds import declare

CALLS = ResourceSettings("calls", permits=1, per_value=True)


def load(world: World, **asked):
    """The ten busiest tenants and values."""
    return world.ask(events.GetLoad(world.call(), 10, **asked))


def test_tenants_are_counted_within_a_scope_and_over_a_failover() -> None:
    """The busiest comes first; tasks without a tenant are left out."""
    world = World(PoolSettings("default"), PoolSettings("other"))
    world.add(*[spec(tenant="big")] * 4, spec(tenant="small", pool="other"), spec())
    session = world.join()
    world.advance(2 * SECOND)
    world.complete(session)

    big, small = load(world).tenants
    assert (big.pending, big.running, big.succeeded, big.recent) == (2, 1, 1, 2 * SECOND)
    assert load(world, scope=frozenset({"other"})).tenants == (small,)
    assert load(world, text="MAL").tenants == (small,)
    world.crash()
    assert [one.pending + one.running for one in load(world).tenants] == [3, 1]


def test_only_idle_tenants_are_forgotten(monkeypatch) -> None:
    """Those idle for longest go first."""
    monkeypatch.setattr("cronoq_server.engine.insight.tenants.IDLE_MAX", 2)
    world = World()
    world.cancel(world.add(spec(tenant="back")))
    world.add(spec(tenant="back"))
    for name in "abcd":
        world.cancel(world.add(spec(tenant=name)))

    assert [one.tenant for one in load(world).tenants] == ["back", "c", "d"]


@pytest.mark.parametrize("fair", [False, True])
@pytest.mark.parametrize("needs", [(), (("calls:small", 1),)])
def test_the_estimate_comes_true_with_even_run_times(fair: bool, needs) -> None:
    """With and without fair shares and a limit."""
    world = World(PoolSettings("default", fair_share=fair), resources=(CALLS,))
    world.add(*[spec(tenant="big")] * 40)
    session = world.join(slots=4)
    world.advance(SECOND)
    world.complete(session)
    last = world.add(*[spec(tenant="small", resources=needs)] * 8)[-1]
    detail, began = world.detail(last), world.mono

    assert "other tenants hold the slots" in detail.view.waiting_for[-1]
    while world.status(last) is Status.READY:
        world.advance(SECOND)
        world.complete(session)
    assert detail.queue.start_in == pytest.approx(world.mono - began, rel=0.2)


@pytest.mark.parametrize("priority", [Priority.NORMAL, Priority.HIGH])
@pytest.mark.parametrize("value", ["calls:A", "calls:B"])
def test_the_estimate_counts_others_at_the_same_limit(priority: Priority, value: str) -> None:
    """Other tenants and higher classes delay a task only if they share its resource."""
    world = World(PoolSettings("default", fair_share=True), resources=(CALLS,))
    world.add(*[spec(tenant="big", priority=priority, resources=((value, 1),))] * 30)
    last = world.add(*[spec(tenant="small", resources=(("calls:A", 1),))] * 12)[-1]
    session = world.join(slots=8)
    world.advance(SECOND)
    world.complete(session)
    detail, began = world.detail(last), world.mono

    while world.status(last) is Status.READY:
        world.advance(SECOND)
        world.complete(session)
    assert detail.queue.start_in == pytest.approx(world.mono - began, rel=0.2)


@pytest.mark.parametrize(
    ("mine", "theirs", "backlogs"),
    [(10, 1, [100]), (1, 10, [12]), (1, 1, [100] + [2] * 60)],
)
def test_the_estimate_adds_up_what_others_need(mine: int, theirs: int, backlogs: list[int]) -> None:
    """Their amounts may differ from the task's, and one tenant of many may have most tasks."""
    limit = ResourceSettings("r", permits=10)
    world = World(PoolSettings("default", fair_share=True), resources=(limit,))
    for tenant, count in enumerate(backlogs):
        rival = spec(tenant=str(tenant), priority=Priority.HIGH, resources=(("r", theirs),))
        world.add(*[rival] * count)
    last = world.add(spec(resources=(("r", mine),)))
    session = world.join(slots=50)
    world.advance(SECOND)
    world.complete(session)
    detail, began = world.detail(last), world.mono

    while world.status(last) is Status.READY:
        world.advance(SECOND)
        world.complete(session)
    assert detail.queue.start_in == pytest.approx(world.mono - began, rel=0.2)


@pytest.mark.parametrize("priority", [Priority.NORMAL, Priority.HIGH])
@pytest.mark.parametrize(
    ("my_slots", "their_slots", "count"), [(4, 4, 2), (1, 4, 2), (4, 3, 12), (4, 1, 36), (1, 3, 12)]
)
def test_the_estimate_counts_other_workers_tasks_under_a_max(
    my_slots: int, their_slots: int, count: int, priority: Priority
) -> None:
    """They delay a task only as far as their workers can fill the pool."""
    world = World(PoolSettings("default", max=4))
    world.add(*[spec("theirs", priority=priority)] * 60)
    last = world.add(*[spec("mine")] * count)[-1]
    theirs = world.join(slots=their_slots, kinds=("theirs",))
    mine = world.join(slots=my_slots, kinds=("mine",))

    def run_for_a_second() -> None:
        world.advance(SECOND)
        world.complete(mine)
        world.complete(theirs)

    run_for_a_second()
    detail, began = world.detail(last), world.mono

    while world.status(last) is Status.READY:
        run_for_a_second()
    assert detail.queue.start_in == pytest.approx(world.mono - began, rel=0.2)


def test_cancelling_every_third_task_does_not_skew_the_position(monkeypatch) -> None:
    """The sample's stride is three as well."""
    monkeypatch.setattr(queue, "SAMPLE", 200)
    world = World()
    *before, last = world.add(*[spec()] * 451)
    for task in before[1::3]:
        world.cancel(task)

    assert world.detail(last).queue.ahead == pytest.approx(300, rel=0.05)


def test_a_task_that_nothing_can_run_counts_all_before_it() -> None:
    """Not only those with exactly its resources."""
    world = World(resources=(CALLS,))
    tasks = world.add(*[spec(resources=((f"calls:{value}", 1),)) for value in "ABCA"])

    assert [world.detail(task).queue.ahead for task in tasks] == [0, 1, 2, 3]


@pytest.mark.parametrize("had_worker", [False, True])
def test_the_estimate_leaves_out_tasks_that_nothing_can_run(had_worker: bool) -> None:
    """They take no slot, and none of a resource that they share with the task."""
    world, needs, gpu = World(resources=(CALLS,)), (("calls:A", 1),), (("gpu", "yes"),)
    session = world.join(slots=8)
    if had_worker:
        world.lose(world.join(labels=gpu), clean=True)
    world.add(*[spec(labels=gpu, resources=needs)] * 20)
    last = world.add(*[spec(resources=needs)] * 5)[-1]
    world.advance(SECOND)
    world.complete(session)

    assert world.detail(last).queue.ahead == 2
    assert world.detail(last).queue.start_in == 3 * SECOND


def test_the_estimate_grows_while_handlers_hang() -> None:
    """Quick tasks before them do not promise a quick start."""
    world = World()
    last = world.add(*[spec()] * 5)[-1]
    world.complete(world.join())
    world.advance(5 * SECOND)

    assert world.detail(last).queue.start_in == 15 * SECOND


def test_the_estimate_grows_while_a_permit_is_held() -> None:
    """Although the pool has free slots."""
    world = World(resources=(CALLS,))
    last = world.add(*[spec(resources=(("calls:A", 1),))] * 5)[-1]
    world.complete(world.join(slots=8))
    world.advance(5 * SECOND)

    assert world.detail(last).queue.start_in == 15 * SECOND


def test_the_estimate_leaves_out_workers_that_are_too_old_for_the_task() -> None:
    """After a rollback of workers, only the slots of the newer ones promise a start."""
    world = World()
    newer = world.join(protocol=8)
    _, begun, _ = world.add(spec(), spec(step_key_prefix="sabc"), spec())
    world.advance(SECOND)
    world.complete(newer)
    world.fail(newer, retry_after=SECOND)
    world.advance(SECOND)
    alone = world.detail(begun).queue.start_in

    world.join(slots=8, protocol=7)
    assert world.detail(begun).queue.start_in == alone == SECOND
    world.lose(newer, clean=True)
    assert world.detail(begun).queue.start_in is None


def test_a_slot_held_for_a_fixed_start_is_named() -> None:
    """To the tasks that could run in it, and without promising a start."""
    world = World()
    world.add(spec("a"))
    world.complete(world.join(kinds=("a",)))
    world.join(kinds=("b",))
    world.add(spec("a", start_in=5 * SECOND), spec("b"))
    same, other = (world.detail(world.add(spec(kind))) for kind in "ab")

    assert same.view.waiting_for == ("the free slots are held for fixed starts",)
    assert same.queue.start_in is None
    assert other.view.waiting_for == ("no free slot",)


def test_a_value_keeps_its_own_size_until_it_is_restored() -> None:
    """Through a resize of its resource, and through failovers."""

    def sizes() -> dict[str, int]:
        return {one.name: one.permits for one in load(world).resources}

    world = World(resources=(CALLS,))
    world.add(*(spec(resources=((f"calls:{value}", 1),)) for value in "AAAABBB"))
    world.join(slots=10)
    for name, permits in (("calls:A", 3), ("calls:unused", 0), ("calls", 2)):
        world.ask(events.ResizeResource(world.call(), name, permits))

    use = {one.name: (one.held, one.waiting) for one in load(world).resources}
    assert use == {"calls": (5, 2), "calls:A": (3, 1), "calls:B": (2, 1), "calls:unused": (0, 0)}
    world.crash()
    assert sizes() == {"calls": 2, "calls:A": 3, "calls:B": 2, "calls:unused": 0}
    for name in ("calls:A", "calls:unused", "calls"):
        world.ask(events.ResizeResource(world.call(), name, restore=True))
    assert sizes() == {"calls": 1, "calls:A": 1, "calls:B": 1}
    world.crash()
    assert sizes() == {"calls": 1, "calls:A": 1, "calls:B": 1}


def test_a_backlog_elsewhere_causes_no_empty_pages(monkeypatch) -> None:
    """Counts and queues spare the scan."""

    def page(**wanted) -> tuple[list[int], int]:
        part = world.ask(events.ListTasks(world.call(), TaskFilter(**wanted), 0, 10, False))
        return [view.task_id for view in part.live], part.live_next

    monkeypatch.setattr(views, "LOOKED_AT_MAX", 5)
    world = World(PoolSettings("default"), PoolSettings("gpu"))
    rare = world.add(*[spec()] * 20, spec(pool="gpu"))[-1]

    assert page(pools=("gpu",)) == ([rare], 0)
    assert page(statuses=(Status.FAILED,)) == page(ended_since=0) == ([], 0)


@pytest.mark.parametrize("timeout", [None, SECOND])
def test_a_worker_that_misses_a_heartbeat_shows_as_unresponsive(timeout) -> None:
    """Long before its lease expires, also if its attempt timed out; being idle does not count."""
    world = World(PoolSettings("default", lease_ttl=30 * SECOND))

    def after(seconds: int) -> bool:
        world.advance(seconds * SECOND)
        return world.ask(events.ListWorkers(world.call()))[0].unresponsive

    session = world.join()
    assert not after(60)
    world.add(spec(timeout=timeout))
    lease = world.lease(session).lease
    assert [after(11), after(2)] == [False, True]
    world.step(events.HeartbeatsRead(session, [lease]))
    assert [after(11), after(2), after(60)] == [False, True, True]


def test_a_worker_that_states_its_interval_owes_heartbeats_while_it_is_idle() -> None:
    """A frozen one shows as unresponsive, until it is heard of again."""
    world = World(PoolSettings("default", lease_ttl=30 * SECOND))

    def after(seconds: int) -> bool:
        world.advance(seconds * SECOND)
        return world.ask(events.ListWorkers(world.call()))[0].unresponsive

    joined = replace(world.registration(), heartbeat=2 * SECOND)
    world.step(joined)
    assert [after(3), after(2)] == [False, True]
    world.step(events.HeartbeatsRead(joined.session, []))
    assert [after(3), after(2)] == [False, True]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_busy_worker_owes_heartbeats_sooner_than_it_has_stated(is_cancelled: bool) -> None:
    """From the start of its attempt on, also if that is aborted."""
    world = World(PoolSettings("default", lease_ttl=30 * SECOND))

    def after(seconds: int) -> bool:
        world.advance(seconds * SECOND)
        return world.ask(events.ListWorkers(world.call()))[0].unresponsive

    world.step(replace(world.registration(), heartbeat=60 * SECOND))
    assert not after(15)
    task = world.add(spec())
    if is_cancelled:
        world.ask(events.Cancel(world.call(), task))
    assert [after(11), after(2)] == [False, True]


def test_a_running_task_says_what_is_wrong_with_its_worker() -> None:
    """The pool counts the worker as well."""
    world = World(PoolSettings("default", lease_ttl=30 * SECOND))
    session = world.join()
    task = world.add(spec())

    def problem() -> tuple[list[str], int]:
        reasons = world.ask(events.Get(world.call(), task)).waiting_for
        (pool,) = world.ask(events.SnapshotQuery(world.call())).pools
        return [reason.partition(":")[0] for reason in reasons], pool.unresponsive

    assert problem() == ([], 0)
    world.advance(13 * SECOND)
    assert problem() == (["its worker does not respond"], 1)
    world.step(events.WorkerLost(session, False))
    assert problem() == (["its worker is disconnected"], 1)
    world.advance(31 * SECOND)
    assert problem()[1] == 0


def test_unserved_tasks_beyond_the_listed_groups_are_counted() -> None:
    """Each of these is a group."""
    world = World(PoolSettings("default"))
    world.join()
    world.add(*(spec(labels=(("host", str(number)),)) for number in range(50)))
    assert [one.count for one in load(world).unserved] == [1] * 20 + [30]


def test_tasks_that_no_worker_fits_are_found_behind_a_backlog() -> None:
    """Until they end, or a worker for them joins."""
    world = World(PoolSettings("default"))
    world.join(kinds=("work",))
    ids = world.add(*[spec()] * 5, *[spec("typo")] * 20, spec(labels=(("card", "h100"),)))
    assert [(one.count, *one.waiting_for) for one in load(world).unserved] == [
        (20, "kind typo: no worker serves it"),
        (1, "label card=h100"),
    ]
    world.cancel(ids[-1])
    world.join(kinds=("typo",))
    assert not load(world).unserved


def test_tasks_that_no_worker_fits_are_counted_among_many_resource_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each value makes a demand of its own, which must not hide the tasks after it."""
    monkeypatch.setattr("cronoq_server.engine.insight.load.DEMANDS_MAX", 3)
    world = World(PoolSettings("default"), resources=(CALLS,))
    world.join(kinds=("work",))
    for kind in ("work", "typo"):
        world.add(*[spec(kind, resources=((f"calls:{n}", 1),)) for n in range(5)])
    assert [(one.kind, one.count) for one in load(world).unserved] == [("typo", 5)]


@pytest.mark.parametrize("seed", range(6))
def test_served_and_unstartable_tasks_are_counted_wherever_they_are_queued(seed: int) -> None:
    """In any class and tenant, near a deadline, behind a value's limit, or paused."""
    pick = random.Random(seed).choice
    world = World(PoolSettings("default", fair_share=seed % 2 == 1), resources=(CALLS,))
    declare(world, "paused")
    world.ask(events.SetKindPaused(world.call(), "default", "paused", True))
    world.add(spec(resources=(("calls:A", 1),)), spec("odd"))
    world.join(kinds=("work", "paused"))
    queued = []
    for _ in range(80):
        task = spec(
            pick(["odd", "work", "paused"]),
            priority=pick([2, 3, 3, 3]),
            tenant=pick("aaab"),
            resources=pick([(), (("calls:A", 1),), (("calls:B", 1),)]),
            deadline_in=pick([None, None, 5 * SECOND]),
        )
        queued.append((world.add(task), task.kind, world.mono))
        world.advance(1000)
    while queued:
        world.cancel(queued.pop(0)[0])
        waits = [world.mono - since for _, kind, since in queued if kind != "odd"]
        (served,) = load(world).served
        assert (served.ready, served.waited) == (len(waits), max(waits, default=0))
        kinds, (pool,) = [kind for _, kind, _ in queued], world.snapshot().pools
        assert pool.of_paused_kinds == kinds.count("paused")
        assert pool.unstartable == 1 + len(kinds) - kinds.count("work")


@pytest.mark.parametrize("has_worker", [False, True])
@pytest.mark.parametrize(
    ("place", "rivals"),
    [
        ({}, 20),
        ({"tenant": "other"}, 3),
        ({"priority": Priority.HIGH}, 20),
        ({"priority": Priority.HIGH, "deadline_in": SECOND}, 20),
    ],
)
def test_a_paused_kind_is_not_ahead_of_others(place, rivals: int, has_worker: bool) -> None:
    """In the task's own queue, another tenant's or a higher class, until it is resumed."""
    world = World(PoolSettings("default", fair_share=True))
    if has_worker:
        world.join(slots=1)
        world.add(spec())
    world.ask(events.SetKindPaused(world.call(), "default", "paused", True))
    world.add(*[spec("paused", **place)] * 20)
    last = world.add(*[spec()] * 4)[-1]
    assert world.detail(last).queue.ahead == 3

    world.ask(events.SetKindPaused(world.call(), "default", "paused", False))
    assert world.detail(last).queue.ahead == 3 + rivals


@pytest.mark.parametrize(("name", "text"), [("ΠΡΟΣΦΟΡΑ", "ΠΡΟΣ"), ("Straße", "STRASSE")])
def test_names_are_found_in_any_case(name: str, text: str) -> None:
    """Lowercasing is not enough: a sigma's small form depends on the next letter."""
    world = World(resources=(CALLS,))
    declare(world, name)
    world.add(spec(sequence=name, hold_on_failure=True), spec(resources=((f"calls:{name}", 1),)))
    session = world.join()
    world.fail(session, permanent=True)

    assert world.ask(events.ListKinds(world.call(), text=text))
    assert world.ask(events.ListHolds(world.call(), text=text))
    assert f"calls:{name}" in [one.name for one in load(world, text=text).resources]


@pytest.mark.parametrize("fair", [False, True])
def test_other_tenants_are_not_blamed_while_all_workers_drain(fair: bool) -> None:
    """Neither the end of their attempts nor a fair share would start the task."""
    world = World(PoolSettings("default", fair_share=fair))
    world.add(spec(tenant="running"))
    session = world.join()
    waiting = world.add(spec(tenant="waiting"))
    assert "other tenants" in world.detail(waiting).view.waiting_for[-1]

    world.step(events.SlotsSet(session, 0))
    assert world.detail(waiting).view.waiting_for == ("no free slot",)


@pytest.mark.parametrize(
    "shared",
    [ResourceSettings("a", permits=1), ResourceSettings("a", "token_bucket", rate=1, burst=1)],
)
@pytest.mark.parametrize(("rate", "values"), [(0.001, 1), (0.25, 1), (0.25, 5), (2, 1)])
def test_the_estimate_passes_tasks_at_another_limit(shared, rate: float, values: int) -> None:
    """They take a shared resource only as fast as their own quotas refill."""
    quota = ResourceSettings("b", "token_bucket", rate=rate, burst=1, per_value=True)
    world = World(resources=(shared, quota))
    world.add(*[spec(resources=(("a", 1), (f"b:{n % values}", 1))) for n in range(40)])
    last = world.add(*[spec(resources=(("a", 1),))] * 12)[-1]
    session = world.join(slots=8)
    world.advance(SECOND)
    world.complete(session)
    detail, began = world.detail(last), world.mono

    while world.status(last) is Status.READY:
        world.advance(SECOND)
        world.complete(session)
    assert detail.queue.start_in == pytest.approx(world.mono - began, rel=0.2)


def test_the_estimate_passes_tasks_of_a_stopped_resource() -> None:
    """With no permits, they take none of the tokens that they also need."""
    bucket = ResourceSettings("a", "token_bucket", rate=0.1, burst=1)
    world = World(resources=(bucket, ResourceSettings("b", permits=1)))
    world.add(*[spec(resources=(("a", 1), ("b", 1)))] * 20)
    last = world.add(spec(resources=(("a", 1),)))
    session = world.join()
    world.ask(events.ResizeResource(world.call(), "b", permits=0))
    world.advance(SECOND)
    world.complete(session)
    assert world.detail(last).queue.start_in == pytest.approx(9 * SECOND, rel=0.2)


@pytest.mark.parametrize(("permits", "blocked"), [(2, 2), (3, 0)])
def test_tasks_that_need_a_hung_handlers_permits_are_unstartable(permits, blocked) -> None:
    """Not while the handler may still stop, nor if the other permits suffice."""
    world = World(resources=(ResourceSettings("r", permits=permits),))
    session = world.join(slots=1)
    first = world.add(spec(resources=(("r", 1.0),)))
    lease = world.lease(session).lease
    for _ in range(2):
        world.add(spec(resources=(("r", 2.0),)))
    world.cancel(first)
    seen = []
    for _ in range(12):
        seen += world.ask(events.SnapshotQuery(world.call(), with_refills=True)).pools
        world.advance(5 * SECOND)
        world.beat(session, lease)
    assert (seen[0].unstartable, seen[-1].unstartable) == (0, blocked)


def test_a_blocked_task_shows_its_own_start() -> None:
    """It would otherwise seem to run as soon as its turn comes."""
    world = World()
    _, plain, delayed = (world.add(spec(sequence="s", delay=one)) for one in (None, None, SECOND))
    assert world.status(delayed) == Status.BLOCKED
    assert [world.view(one).next_run_at for one in (plain, delayed)] == [None, world.wall + SECOND]


def test_a_task_that_fits_no_worker_blames_no_other_tenant() -> None:
    """It could not use their slots, and is not behind the tasks of another region."""
    world = World()
    world.join()
    world.add(spec(tenant="big"))
    world.add(*[spec(labels=(("region", "us"),))] * 3)
    task = world.add(spec(tenant="small", labels=(("region", "eu"),)))
    assert world.view(task).waiting_for == ("label region=eu",)
    assert world.detail(task).queue.ahead == 0
