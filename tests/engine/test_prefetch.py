"""Workers hold leases ahead of their slots."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.effects import Publish
from cronoq_server.engine.events import CancelledByWorker, Completed, Nacked, SlotsSet
from cronoq_server.engine.insight.views import PREFETCHED
from cronoq_server.engine.model import (
    MILLISECOND,
    SECOND,
    BulkAction,
    Outcome,
    PoolSettings,
    Priority,
    Rescheduling,
    ResourceSettings,
    RetryPolicy,
    Status,
    Supersede,
    TaskFilter,
)
from cronoq_server.engine.workers import prefetch
from tests.engine.harness import World, spec
from tests.engine.test_insight import load
from tests.engine.trees import Trees

RESOURCES = (
    ResourceSettings("db", permits=4),
    ResourceSettings("gpu", permits=1),
    ResourceSettings("mail", kind="token_bucket", rate=100.0, burst=100),
    ResourceSettings("user", permits=2, per_value=True),
)
DB = (("db", 1),)


class Ahead(World):
    """A world whose `worker` has one slot, prefetches, and runs the first task."""

    def __init__(self, *pools: PoolSettings, most: int = 10, **how: Any) -> None:
        super().__init__(*pools, resources=RESOURCES)
        self.worker = self.prefetcher(most=most, **how)
        self.add(spec())

    def prefetcher(self, slots: int = 1, most: int = 10, protocol: int = 8, **how: Any) -> int:
        """Registers a worker that asks for prefetch."""
        event = self.registration(slots, protocol=protocol, **how)
        self.step(replace(event, prefetch=most))
        return event.session

    def finish(self, count: int = 1, session: int = 0) -> None:
        """Completes the oldest leases in one message."""
        session = session or self.worker
        self.complete(session, *list(self.out[session])[:count])

    def held(self, session: int = 0) -> list[int]:
        """The tasks of a session's leases, in order."""
        return [lease.task_id for lease in self.out.get(session or self.worker, {}).values()]

    def give_back(self, task: int) -> None:
        """The worker gives back a task's lease."""
        (lease,) = [one.lease for one in self.out[self.worker].values() if one.task_id == task]
        self.report(self.worker, Nacked(lease, "", unstarted=True))

    def come_back(self, held: dict[int, Any], slots: int = 1) -> None:
        """The worker resumes its session, and names these leases."""
        self.out.pop(self.worker, None)
        self.worker = self.prefetcher(slots, resume=events.Resume(b"token-1", tuple(held)))
        self.out[self.worker] = {**held, **self.out.get(self.worker, {})}

    def listed(self) -> tuple[int, int, int]:
        """Slots, busy slots and leases ahead of the first worker in the listing."""
        view = self.ask(events.ListWorkers(self.call()))[0]
        return view.slots, view.busy, view.ahead


def with_one_waiting(*pools: PoolSettings, **fields: Any) -> tuple[Ahead, int, int]:
    """A world, the task that runs, and the one with these fields that waits behind it."""
    world = Ahead(*pools)
    running, waiting = world.add(spec(priority=2), spec("waits", **fields))
    world.finish()
    assert world.held() == [running, waiting]
    return world, running, waiting


def test_a_session_holds_what_it_has_just_finished_up_to_its_prefetch():
    """EN-400, EN-402: and slots in listings stay real slots."""
    world = Ahead(most=5)
    world.add(*[spec()] * 30)
    sizes = []
    for _ in range(4):
        world.finish(len(world.held()))
        sizes.append(len(world.held()))
    assert sizes == [2, 4, 6, 6]
    assert world.listed() == (1, 1, 5)
    (pool,) = world.snapshot().pools
    assert (pool.capacity, pool.busy, pool.ahead, world.joined[1].prefetch) == (1, 1, 5, 5)
    world.advance(prefetch.WINDOW)
    world.finish(2)
    assert world.listed() == (1, 1, 3)


def test_a_slow_attempt_earns_nothing_ahead():
    """EN-402."""
    world = Ahead()
    world.add(spec(), spec())
    world.advance(prefetch.SLOW)
    world.finish()
    assert len(world.held()) == 1


def test_the_waiting_payloads_are_bounded_in_bytes(monkeypatch):
    """EN-402, EN-403: a small task does not pass the one that is too large."""
    monkeypatch.setattr(prefetch, "BYTES_MAX", 100)
    world = Ahead()
    ids = world.add(*(spec(payload=b"x" * size) for size in (0, 0, 500, 60, 60, 1)))
    world.finish()
    world.finish(2)
    assert world.held() == ids[2:4]


def test_a_free_slot_comes_first():
    """EN-401."""
    world = Ahead()
    ids = world.add(spec(), spec(), spec())
    other = world.registration(2)
    world.step(other, events.AttemptsReported(1, [Completed(world.lease(1).lease, b"", "")], 0))
    assert len(world.held(other.session)) == 2
    assert all(world.view(task).started_at for task in ids)


@pytest.mark.parametrize("account", ["db", "user:a"])
def test_permits_go_ahead_only_while_no_task_with_a_free_slot_wants_them(account):
    """EN-401: here that task also lacks another resource."""
    world = Ahead(kinds=("work",))
    world.join(2, kinds=("heavy",))
    world.add(spec("heavy", resources=(("gpu", 1),)))
    rival = world.add(spec("heavy", resources=((account, 1), ("gpu", 1))))
    ids = world.add(spec(), *[spec(resources=((account, 1),))] * 4)
    world.finish()
    assert world.held() == ids[:1]
    world.cancel(rival)
    world.finish()
    assert world.held() == ids[1 : 4 if account == "db" else 3]


def test_a_task_with_a_token_waits_for_a_real_slot_and_nothing_passes_it():
    """EN-403, EN-404."""
    world = Ahead()
    ids = world.add(spec(), spec(), spec(resources=(("mail", 1),)), spec(), spec())
    world.finish()
    world.finish()
    assert world.held() == ids[1:2]
    world.finish()
    assert world.held() == ids[2:]


def test_leases_go_ahead_in_the_order_of_scores():
    """EN-403."""
    world = Ahead()
    low, high, critical = world.add(spec(priority=4), spec(priority=2), spec(priority=1))
    world.finish()
    world.finish()
    assert world.held() == [high, low]
    assert world.ended(critical)


@pytest.mark.parametrize(
    "fields",
    [
        {"expires_in": 60 * SECOND},
        {"sequence": "s", "supersede": Supersede.WAITING},
        {"retry": RetryPolicy(max_attempts=1)},
    ],
)
def test_some_tasks_never_wait_in_a_worker(fields):
    """EN-404."""
    world = Ahead()
    first, second = world.add(spec(), spec(**fields))
    world.finish()
    assert (world.held(), world.status(second)) == ([first], Status.READY)


def test_a_missed_fixed_start_never_waits_in_a_worker():
    """EN-404: it holds no slot any more, but should still start as soon as it can."""
    world = Ahead()
    world.add(spec(priority=1), spec(priority=1))
    late = world.add(spec(priority=4, start_in=0, tolerance=0))
    world.advance(MILLISECOND)
    world.finish()
    world.finish()
    assert (len(world.held()), world.status(late)) == (1, Status.READY)


def test_a_crash_costs_a_waiting_task_one_attempt_and_its_retry_gets_a_real_slot():
    """EN-404."""
    world, running, waiting = with_one_waiting()
    world.lose(world.worker)
    assert [(x.attempts, x.leases) for x in world.snapshot().pools[0].lost_workers] == [(1, 2)]
    world.advance(120 * SECOND)
    assert [past.outcome for past in world.ledger.changes[waiting].history] == [
        Outcome.LEASE_EXPIRED
    ]
    urgent = world.add(spec(priority=1))
    world.worker = world.prefetcher()
    assert world.held() == [urgent]
    world.finish()
    assert world.held() in ([running], [waiting])


def test_a_session_with_fewer_slots_than_it_asked_for_gets_nothing_ahead():
    """EN-405: its worker would start them at once."""
    world = Ahead(PoolSettings("default", max=1), slots=2)
    world.add(spec(), spec())
    world.finish()
    assert len(world.held()) == 1


def test_prefetch_does_not_keep_a_full_pool_from_other_workers():
    """EN-405: the line runs out, and the slot goes to the oldest task."""
    world, _, _ = with_one_waiting(PoolSettings("default", max=1))
    other = world.join(labels=(("gpu", "yes"),))
    oldest, *_ = world.add(spec(labels=(("gpu", "yes"),)), spec(), spec())
    world.finish()
    assert not world.held(other)
    world.finish()
    assert (world.held(), world.held(other)) == ([], [oldest])


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_worker_that_gets_its_slots_back_stays_within_max(reconnects):
    """EN-405: as after the restart of a child process, which would start a waiting lease."""
    world = Ahead(PoolSettings("default", max=2), slots=2)
    if reconnects:
        world.come_back(world.out[world.worker], slots=1)
    else:
        world.step(SlotsSet(world.worker, 1))
    world.join()
    world.add(*[spec()] * 4)
    world.finish()
    world.step(SlotsSet(world.worker, 2))
    assert world.snapshot().pools[0].busy == 2


def test_a_worker_that_registers_with_part_of_its_slots_stays_within_max():
    """EN-405: as with a new leader, while a child process restarts."""
    world = World(PoolSettings("default", max=1))
    joined = replace(world.registration(1, protocol=8), prefetch=10, max_slots=2)
    world.step(joined)
    world.add(*[spec()] * 4)
    world.complete(joined.session, *world.out[joined.session])
    world.step(SlotsSet(joined.session, 2))
    assert len(world.out[joined.session]) == 1


def test_a_lease_that_a_draining_worker_may_have_started_counts_against_max():
    """EN-66: until the worker gives it back."""
    world, _, waiting = with_one_waiting(PoolSettings("default", max=1))
    other = world.join()
    world.add(spec())
    world.step(SlotsSet(world.worker, 0))
    world.finish()
    assert not world.held(other)
    world.give_back(waiting)
    assert world.held(other) == [waiting]


def test_a_session_that_could_serve_a_fixed_start_gets_nothing_ahead():
    """EN-405: also while another session keeps the slot."""
    world = Ahead()
    other = world.join()
    fixed = world.add(spec(start_in=SECOND))
    world.add(spec(), spec(), spec(), spec())
    world.finish()
    assert (len(world.held()), world.held(other)) == (1, [])
    world.cancel(fixed)
    world.finish()
    assert len(world.held()) == 2


def test_a_session_of_an_older_protocol_gets_nothing_ahead():
    """EN-405."""
    world = Ahead(protocol=7)
    world.add(spec(), spec())
    world.finish()
    assert (len(world.held()), world.joined[1].prefetch) == (1, 0)


def test_nothing_goes_ahead_in_a_paused_pool():
    """EN-405."""
    world, _, waiting = with_one_waiting()
    world.ask(events.SetPoolPaused(world.call(), "default", paused=True))
    world.add(spec())
    world.finish()
    assert world.held() == [waiting]


def test_nothing_goes_ahead_between_the_pages_of_a_bulk_cancel():
    """EN-405."""
    world = Ahead()
    ids = world.add(spec(priority=1), *[spec("doomed")] * 3)
    world.ask(events.Bulk(world.call(), TaskFilter(kinds=("doomed",)), BulkAction.CANCEL, 1))
    world.finish()
    assert world.held() == ids[:1]


def doomed_line() -> tuple[Ahead, list[int], events.Bulk]:
    """A world, the four tasks that its worker holds, and a paged cancel of all but the last."""
    world = Ahead()
    ids = world.add(spec(), spec(), *[spec("doomed")] * 3, spec())[2:]
    world.finish()
    world.finish(2)
    assert world.held() == ids
    return (
        world,
        ids,
        events.Bulk(world.call(), TaskFilter(kinds=("doomed",)), BulkAction.CANCEL, 1),
    )


@pytest.mark.parametrize(("limit", "last", "count"), [(0, 3, 3), (1, 3, 1), (2, 3, 2), (0, 1, 2)])
def test_a_page_that_frees_a_slot_cancels_the_selected_tasks_that_wait_for_it(limit, last, count):
    """EN-240: the worker would start them before the next page. The caller's bounds hold."""
    world, ids, event = doomed_line()
    done = world.ask(replace(event, caller_limit=limit, last_id=ids[last]))
    assert [task for task in ids if world.status(task) == Status.CANCELLED] == ids[:count]
    assert (done.matched, done.changed) == (count, count)


@pytest.mark.parametrize("comes_back", [False, True])
def test_a_reschedule_with_a_search_in_the_store_does_not_pass_a_waiting_task(comes_back):
    """EN-400: it is counted, or moved if it was given back during the look-up."""
    world, _, waiting = with_one_waiting()
    world.add(spec("waits"))
    wanted = TaskFilter(text="wait", statuses=(Status.READY,))
    event = events.Bulk(
        world.call(), wanted, BulkAction.RESCHEDULE, 10, change=Rescheduling(SECOND)
    )
    views, following = world.engine.cancel_candidates(event)
    if comes_back:
        world.give_back(waiting)
    selected = tuple(view.task_id for view in views)
    world.step(replace(event, selected=selected, found_next=following))
    world.advance(2 * SECOND)
    result = world.replies[event.call]
    assert (result.matched, result.changed, result.refused) == (2, 1 + comes_back, 1 - comes_back)


def give_back_around_a_failover(world: Ahead, task: int, failover: str) -> None:
    """Gives a task back, with a failover "before" or "after" that, or "never"."""
    if failover == "before":
        held = dict(world.out[world.worker])
        world.crash()
        world.come_back(held)
    world.give_back(task)
    if failover == "after":
        world.crash()


FAILOVERS = pytest.mark.parametrize("failover", ["never", "before", "after"])


@FAILOVERS
def test_a_task_that_was_given_back_looks_like_one_that_was_never_leased(failover):
    """EN-406: also once it is postponed, and its first run is attempt 1."""
    world, _, waiting = with_one_waiting()
    twin, lease = world.add(spec("waits")), world.lease_of(waiting).lease
    give_back_around_a_failover(world, waiting, failover)
    assert replace(world.view(waiting), task_id=twin) == world.view(twin)
    for task in (waiting, twin):
        world.ask(events.Reschedule(world.call(), task, Rescheduling(SECOND)))
    assert replace(world.view(waiting), task_id=twin) == world.view(twin)
    assert (world.status(waiting), world.view(waiting).attempt) == (Status.SCHEDULED, 0)
    world.advance(SECOND)
    again = next(iter(world.out[world.join()].values()))
    assert (again.task_id, again.attempt, again.lease > lease) == (waiting, 1, True)


@FAILOVERS
def test_a_task_that_was_given_back_is_not_superseded_as_a_running_one(failover):
    """EN-406."""
    world, _, waiting = with_one_waiting(sequence="s")
    give_back_around_a_failover(world, waiting, failover)
    newcomer = world.add(spec(sequence="s", supersede=Supersede.ALL))
    assert (world.status(waiting), world.status(newcomer)) == (Status.READY, Status.BLOCKED)


@FAILOVERS
def test_a_resumed_task_that_was_given_back_keeps_the_attempt_that_it_had(failover):
    """EN-406."""
    world = Ahead()
    (task,), started_at = world.held(), world.wall
    world.add(spec(priority=1))
    world.advance(MILLISECOND)
    world.report(world.worker, events.Suspended(world.lease(world.worker).lease, ()))
    give_back_around_a_failover(world, task, failover)
    view = world.view(task)
    assert (view.status, view.attempt) == (Status.READY, 1)
    if failover != "before":  # the row of the lease has replaced that instant
        assert view.started_at == started_at
    assert world.lease(world.join()).attempt == 2


def test_a_redriven_task_that_was_given_back_keeps_its_place_after_a_failover():
    """EN-406."""
    world = Ahead()
    task = world.add(spec())
    world.cancel(task)
    world.ask(events.Redrive(world.call(), task, found=world.ledger.find([task], [])))
    world.advance(MILLISECOND)
    world.add(spec(priority=1), spec())
    world.finish()
    world.advance(MILLISECOND)
    give_back_around_a_failover(world, task, "after")
    assert world.view(task).attempt == 0
    assert world.held(world.join()) == [task]


@pytest.mark.parametrize("failover", [False, True])
def test_a_lease_ahead_that_never_arrived_leaves_its_task_unstarted(failover):
    """EN-406."""
    world, running, waiting = with_one_waiting()
    arrived = world.lease_of(running)
    if failover:
        world.crash()
    world.come_back({arrived.lease: arrived})
    assert (world.status(waiting), world.view(waiting).attempt) == (Status.READY, 0)


@FAILOVERS
def test_a_task_that_a_stopping_worker_gave_back_still_expires(failover):
    """EN-406: it was leased for a free slot."""
    world = Ahead()
    task = world.add(spec(expires_in=SECOND))
    world.finish()
    if failover == "before":
        held = dict(world.out[world.worker])
        world.crash()
        world.come_back(held)
    world.step(SlotsSet(world.worker, 0))
    world.give_back(task)
    if failover == "after":
        world.crash()
    world.advance(SECOND)
    assert (world.status(task), world.ledger.changes[task].attempt) == (Status.MISSED, 0)


def test_a_give_back_does_not_forget_the_rejections_of_an_attempt():
    """EN-406: its handler has run under that number."""
    world, _, waiting = with_one_waiting()
    world.report(world.worker, Nacked(world.lease_of(waiting).lease, "not now"))
    world.advance(5 * SECOND)
    world.add(spec(priority=1), spec(priority=1))
    world.finish()
    world.finish()
    world.give_back(waiting)
    task = world.engine._state.tasks.live[waiting]
    assert (task.attempt, task.same_attempt, task.offers.nacks) == (1, True, 1)


def test_a_task_that_was_given_back_may_still_go_to_an_older_worker():
    """EN-406: only a first attempt that runs decides on the keys of its steps."""
    world, _, waiting = with_one_waiting(step_key_prefix="sabc")
    world.give_back(waiting)
    assert world.held(world.join(protocol=7)) == [waiting]


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("is_occurrence", [False, True])
def test_so_may_one_that_was_on_its_way_to_a_stopping_worker(arrives, is_occurrence):
    """EN-406: also without prefetch, as when workers are rolled back."""
    world = Ahead(most=0)
    start = {"start_at": world.wall} if is_occurrence else {}
    task = world.add(spec(step_key_prefix="sabc", **start))
    world.finish()
    world.step(SlotsSet(world.worker, 0))
    if arrives:
        world.give_back(task)
    else:
        world.step(events.WorkerLost(world.worker, clean=True))
    assert world.held(world.join(protocol=7)) == [task]


def test_so_may_one_whose_start_was_not_yet_committed_when_its_worker_closed():
    """EN-406."""
    world = Ahead(most=0)
    task = world.add(spec(step_key_prefix="sabc"))
    world.releases = False
    world.finish()
    world.step(SlotsSet(world.worker, 0))
    world.step(events.WorkerLost(world.worker, clean=True))
    world.releases = True
    world.release(world.taken[-1].step.number)
    assert world.held(world.join(protocol=7)) == [task]


def test_a_give_back_uses_no_attempt_or_rejection_and_keeps_the_place():
    """EN-406: more often than a task may be rejected, and across a failover."""
    world, _, waiting = with_one_waiting(retry=RetryPolicy(max_attempts=2))
    later = world.add(spec(priority=4))
    for _ in range(8):
        world.report(world.worker, Nacked(world.lease_of(waiting).lease, "", unstarted=True))
        view = world.view(waiting)
        assert (view.status, view.started_at, view.message) == (Status.READY, None, "")
        world.add(spec(priority=1))
        world.advance(prefetch.WINDOW)
        world.finish()
        assert world.held()[1:] == [waiting]
    world.report(world.worker, Nacked(world.lease_of(waiting).lease, "", unstarted=True))
    world.crash()
    world.worker = world.join(2)
    assert world.held() == [waiting, later]
    change = world.ledger.changes[waiting]
    assert (change.attempt, change.attempts_max, change.history) == (1, 2, ())


def test_a_give_back_after_a_failover_keeps_the_attempt_number():
    """EN-406, EN-408."""
    world, _, waiting = with_one_waiting()
    held, lease = dict(world.out[world.worker]), world.lease_of(waiting).lease
    world.crash()
    world.come_back(held)
    assert world.listed() == (1, 1, 1)
    world.report(world.worker, Nacked(lease, "", unstarted=True))
    world.finish()
    again = world.lease_of(waiting)
    assert (again.attempt, again.lease > lease) == (1, True)


def test_a_cancelled_waiting_lease_takes_no_slot_but_keeps_its_permits_until_its_report():
    """EN-406."""
    world, _, waiting = with_one_waiting(resources=(("gpu", 1),))
    lease = world.lease_of(waiting).lease
    rival, other = world.add(spec(resources=(("gpu", 1),))), world.join()
    world.cancel(waiting)
    assert world.aborts[world.worker] == [(lease, "cancelled by a client")]
    assert (world.snapshot().pools[0].stuck, world.held(other)) == (0, [])
    world.report(world.worker, CancelledByWorker(lease))
    assert (world.listed(), world.held(other)) == ((1, 1, 0), [rival])


def test_a_cancelled_lease_that_the_worker_had_started_takes_the_slot():
    """EN-406: the abort crossed the report that freed the slot."""
    world, _, waiting = with_one_waiting()
    world.cancel(waiting)
    following = world.add(spec(expires_in=60 * SECOND))
    world.finish()
    assert (world.listed(), world.status(following)) == ((1, 1, 0), Status.READY)
    world.report(world.worker, CancelledByWorker(world.lease_of(waiting).lease))
    assert world.held() == [following]


def test_the_wait_counts_against_neither_the_timeout_nor_the_run_time():
    """EN-407."""
    fair = PoolSettings("default", fair_share=True)
    world, _, waiting = with_one_waiting(fair, timeout=100 * MILLISECOND, tenant="t")
    view = world.view(waiting)
    assert (view.status, view.started_at, view.waiting_for) == (Status.READY, None, (PREFETCHED,))
    world.advance(900 * MILLISECOND)
    world.finish()
    view = world.view(waiting)
    assert (view.started_at, view.waiting_for) == (world.wall, ())
    world.advance(99 * MILLISECOND)
    world.finish()
    pool = world.engine._state.capacity.pools["default"]
    assert world.status(waiting) == Status.SUCCEEDED
    assert pool.means["waits"] == pool.tenants.usage["t"].used == 99 * MILLISECOND
    assert list(pool.quality.waits) == [0, 0, 900 * MILLISECOND]


@pytest.mark.parametrize("is_fair", [False, True])
def test_learned_run_times_hold_when_many_leases_start_and_end_between_two_steps(is_fair):
    """EN-407: each takes 2 ms and has a message of its own; kinds and tenants are mixed."""
    world = Ahead(PoolSettings("default", fair_share=is_fair), most=20)
    world.checks = False
    world.add(*(spec(tenant=f"t{number % 30}") for number in range(150)))
    world.add(*(spec(f"k{number % 7}", priority=4) for number in range(150)))
    pool = world.engine._state.capacity.pools["default"]
    while held := list(world.out.pop(world.worker, {})):
        world.advance(2 * MILLISECOND * len(held))
        world.step(*(events.AttemptsReported(1, [Completed(x, b"", "")], 0) for x in held))
        assert pool.mean == 2 * MILLISECOND
        if len(pool.means) == 1:
            assert pool.means["work"] == 2 * MILLISECOND
    assert abs(pool.quality.ran.spread().total - 301 * 2 * MILLISECOND) < 301


def test_the_timeout_runs_from_the_report_that_frees_the_slot():
    """EN-407."""
    world, _, waiting = with_one_waiting(timeout=SECOND)
    world.advance(SECOND // 2)
    world.finish()
    world.advance(SECOND)
    assert world.ledger.changes[waiting].history[0].outcome == Outcome.TIMED_OUT


def test_a_lease_that_started_just_before_a_drain_still_times_out():
    """EN-407: the report that freed its slot comes after the slot is gone."""
    world, _, waiting = with_one_waiting(timeout=SECOND)
    world.step(SlotsSet(world.worker, 0))
    world.finish()
    world.beat(world.worker, world.lease_of(waiting).lease)
    assert world.view(waiting).started_at is not None
    world.advance(prefetch.WAIT_MAX + SECOND)
    assert world.ledger.changes[waiting].history[0].outcome == Outcome.TIMED_OUT


def test_a_lease_that_started_before_a_resume_with_fewer_slots_still_times_out():
    """EN-407: the slot went while the worker was disconnected."""
    world, _, waiting = with_one_waiting(timeout=SECOND)
    world.lose(world.worker)
    world.come_back(dict(world.out[world.worker]), slots=0)
    world.finish()
    world.advance(prefetch.WAIT_MAX + SECOND)
    assert world.ledger.changes[waiting].history[0].outcome == Outcome.TIMED_OUT


def test_more_slots_start_waiting_leases():
    """EN-407."""
    world, _, _ = with_one_waiting()
    world.step(SlotsSet(world.worker, 2))
    assert world.listed() == (2, 2, 0)


def test_a_resumed_session_keeps_its_line():
    """EN-408."""
    world, _, waiting = with_one_waiting(timeout=100 * MILLISECOND)
    world.lose(world.worker)
    world.come_back(dict(world.out[world.worker]))
    world.advance(SECOND // 2)
    assert (world.listed(), world.status(waiting)) == ((1, 1, 1), Status.READY)


def test_a_new_leader_allows_for_the_wait_in_a_timeout():
    """EN-408."""
    world, _, waiting = with_one_waiting(timeout=5 * SECOND)
    held = dict(world.out[world.worker])
    world.crash()
    world.come_back(held)
    world.finish()
    world.advance(5 * SECOND + prefetch.WAIT_MAX - 1)
    assert world.status(waiting) == Status.RUNNING
    world.advance(1)
    assert world.status(waiting) == Status.RETRYING


def test_a_task_that_resumes_from_a_wait_may_go_ahead():
    """EN-404: its next attempt is no retry."""
    world = Ahead()
    (task,) = world.held()
    others = world.add(spec(priority=1))
    world.report(world.worker, events.Suspended(world.lease(world.worker).lease, ()))
    assert world.held() == [others, task]


def test_a_starved_task_collects_its_resources_behind_a_worker_that_is_never_free():
    """EN-409: two other workers take turns with what it needs."""
    world = Ahead(kinds=("work", "big"))
    users = [world.join(kinds=(name,)) for name in ("db", "gpu")]
    for name, amount in (("db", 4), ("gpu", 1)):
        world.add(*[spec(name, priority=4, resources=((name, amount),))] * 3)
    big = world.add(spec("big", resources=(("db", 4), ("gpu", 1))))
    for _ in range(61):
        for session in (world.worker, *users):
            world.beat(session, *world.out[session])
        world.advance(SECOND)
    world.add(*[spec(priority=4)] * 20)
    world.finish()
    for user in users:
        world.finish()
        world.finish(session=user)
    world.finish(len(world.held()))
    assert big in world.held()


def test_a_start_that_is_not_yet_committed_is_not_undone():
    """EN-406: callers may be shown its attempt, and the commit keeps only the last change."""
    world = Ahead()
    running, waiting = world.add(spec(), spec())
    world.releases = False
    world.finish()
    arrived = world.lease_of(running)
    world.come_back({arrived.lease: arrived})
    assert (world.status(waiting), world.ledger.changes[waiting].attempt) == (Status.READY, 1)


READY = TaskFilter(statuses=(Status.READY,))


def test_views_filters_and_counts_take_a_waiting_task_for_ready():
    """EN-410."""
    world, running, waiting = with_one_waiting(tenant="t")
    view = world.view(waiting)
    assert (view.status, view.attempt) == (Status.READY, 0)
    for status, task in ((Status.READY, waiting), (Status.RUNNING, running)):
        wanted = TaskFilter(statuses=(status,))
        page = world.ask(events.ListTasks(world.call(), wanted, after=0, limit=10))
        assert [each.task_id for each in page.live] == [task]
        dry = world.ask(events.Bulk(world.call(), wanted, BulkAction.CANCEL, 10, dry_run=True))
        assert (dry.matched, world.snapshot().pools[0].by_status[status]) == (1, 1)
    assert sum(world.snapshot().pools[0].pending_by_class) == 1
    assert world.ask(events.Reschedule(world.call(), waiting, Rescheduling(SECOND), True)).changed


def test_watchers_hear_of_a_waiting_task_when_it_starts():
    """EN-410."""
    world = Ahead()
    running, waiting = world.add(spec(), spec())
    world.step(events.Watch(world.call(), (), ()))
    for task in (running, waiting):
        report = Completed(world.out[1].pop(next(iter(world.out[1]))).lease, b"", "")
        step = world.step(events.AttemptsReported(1, [report], 0))
        (published,) = (each for each in step.effects if isinstance(each, Publish))
        assert [one.task_id for one in published.events if one.status == Status.RUNNING] == [task]


def test_a_waiting_task_is_not_superseded_as_a_running_one():
    """EN-410."""
    world, _, waiting = with_one_waiting(sequence="s")
    world.add(spec(sequence="s", supersede=Supersede.ALL))
    assert world.status(waiting) == Status.READY


def test_a_bulk_cancel_of_ready_tasks_cancels_one_that_is_given_back():
    """EN-411: before a free slot can take it."""
    world, running, waiting = with_one_waiting()
    queued, call = world.add(spec()), world.call()
    assert world.ask(events.Bulk(call, READY, BulkAction.CANCEL, 10)) is None
    assert world.status(queued) == Status.CANCELLED
    other = world.join()
    world.give_back(waiting)
    assert (world.replies[call].matched, world.replies[call].changed) == (2, 2)
    end = world.ledger.changes[waiting]
    assert (end.status, end.attempt, end.history) == (Status.CANCELLED, 0, ())
    assert (world.held(), world.held(other)) == ([running], [])


@pytest.mark.parametrize("also", [Status.RETRYING, Status.SCHEDULED])
def test_a_bulk_cancel_applies_its_statuses_to_a_task_whose_worker_is_lost(also):
    """EN-411: a task that it selects both before and after the loss does not escape."""
    world, _, waiting = with_one_waiting()
    call, wanted = world.call(), TaskFilter(statuses=(Status.READY, also))
    world.lose(world.worker)
    world.advance(world.joined[world.worker].lease_ttl - SECOND)
    world.step(events.Bulk(call, wanted, BulkAction.CANCEL, 10))
    world.advance(SECOND)
    expected = (1, Status.CANCELLED) if also == Status.RETRYING else (0, Status.RETRYING)
    assert (world.replies[call].changed, world.status(waiting)) == expected


def test_a_bulk_cancel_of_ready_tasks_interrupts_no_handler():
    """EN-411: the report that started it was on its way."""
    world, _, waiting = with_one_waiting()
    call = world.call()
    world.step(events.Bulk(call, READY, BulkAction.CANCEL, 10))
    world.finish()
    assert (world.replies[call].matched, world.status(waiting)) == (0, Status.RUNNING)


def test_a_silent_worker_holds_calls_up_for_two_seconds():
    """EN-411."""
    world, _, waiting = with_one_waiting()
    move, cancel = world.call(), world.call()
    world.step(events.Reschedule(move, waiting, Rescheduling(SECOND)))
    world.step(events.Bulk(cancel, READY, BulkAction.CANCEL, 10))
    world.advance(2 * SECOND)
    assert world.replies[move].details == (("cause", "running"),)
    answer = world.replies[cancel]
    assert (answer.matched, answer.changed, answer.refused) == (1, 0, 1)
    assert answer.refused_by_cause == (("running", 1),)


@pytest.mark.parametrize("force", [False, True])
def test_a_bulk_cancel_of_ready_tasks_keeps_the_result_of_a_silent_worker(force):
    """EN-411: a handler that blocks its worker had started the task."""
    world, _, waiting = with_one_waiting()
    world.step(events.Bulk(world.call(), READY, BulkAction.CANCEL, 10, force=force))
    world.advance(2 * SECOND)
    world.finish(2)
    assert world.status(waiting) == Status.SUCCEEDED


@pytest.mark.parametrize("in_bulk", [False, True])
@pytest.mark.parametrize("comes_back", [False, True])
def test_a_reschedule_moves_a_waiting_task_unless_it_starts(in_bulk, comes_back):
    """EN-411."""
    world, _, waiting = with_one_waiting()
    call, change = world.call(), Rescheduling(SECOND)
    bulk = events.Bulk(call, READY, BulkAction.RESCHEDULE, 10, change=change)
    assert world.ask(bulk if in_bulk else events.Reschedule(call, waiting, change)) is None
    if comes_back:
        world.give_back(waiting)
        assert (world.replies[call].changed, world.status(waiting)) == (1, Status.SCHEDULED)
    else:
        world.finish(2)
        answer = world.replies[call]
        assert answer.refused_by_cause == (("running", 1),) if in_bulk else answer.details


@pytest.mark.parametrize("kind", ["", "waits", "other"])
def test_a_pause_is_answered_once_nothing_of_it_can_start(kind):
    """EN-411."""
    world, running, waiting = with_one_waiting()
    call = world.call()
    of_kind = events.SetKindPaused(call, "default", kind, True)
    answer = world.ask(of_kind if kind else events.SetPoolPaused(call, "default", True))
    assert (answer is None) == (kind != "other")
    world.give_back(waiting)
    assert (world.replies[call].changed, world.held()) == (True, [running])


@pytest.mark.parametrize(
    ("name", "permits", "waits"),
    [("user:1", 0, True), ("user", 0, True), ("user", 1, False), ("user:2", 0, False)],
)
def test_a_resize_is_answered_once_nothing_can_start_beyond_it(name, permits, waits):
    """EN-411."""
    world, running, waiting = with_one_waiting(resources=(("user:1", 1),))
    call = world.call()
    assert (world.ask(events.ResizeResource(call, name, permits)) is None) == waits
    world.give_back(waiting)
    assert (world.replies[call].permits, world.replies[call].held > 0) == (permits, permits > 0)
    assert world.held() == [running]


@pytest.mark.parametrize("name", ["pump", "pump:1"])
@pytest.mark.parametrize("permits", [1, 2])
def test_a_declaration_is_answered_once_nothing_can_start_beyond_it(name, permits):
    """EN-411."""
    world, pump = Ahead(), ResourceSettings("pump", permits=3, per_value=":" in name)
    world.ask(events.DeclareCapacity(world.call(), resources=(pump,)))
    _, waiting = world.add(*[spec(resources=((name, 1),))] * 2)
    world.finish()
    smaller = events.DeclareCapacity(world.call(), resources=(replace(pump, permits=permits),))
    assert (world.ask(smaller) is None) == (permits == 1)
    world.give_back(waiting)
    assert smaller.call in world.replies


def test_a_resize_also_waits_for_a_task_from_before_its_resource_had_values():
    """EN-411."""
    world, pump = Ahead(), ResourceSettings("pump", permits=3)
    world.finish()
    world.ask(events.DeclareCapacity(world.call(), resources=(pump,)))
    *_, waiting = world.add(*[spec(resources=(("pump", 1),), delay=SECOND)] * 3)
    world.ask(events.DeclareCapacity(world.call(), resources=(replace(pump, per_value=True),)))
    world.crash(SECOND)
    world.worker = world.prefetcher()
    world.finish()
    assert world.held()[1:] == [waiting]
    resize = events.ResizeResource(world.call(), "pump", 0)
    assert world.ask(resize) is None
    world.give_back(waiting)
    assert resize.call in world.replies


class TreesAhead(Trees):
    """A world of tasks with steps, whose worker prefetches."""

    def registration(self, *args: Any, **how: Any) -> Any:
        """Asks for prefetch."""
        return replace(super().registration(*args, **how | {"protocol": 8}), prefetch=10)


@pytest.mark.parametrize("compensates", [False, True])
def test_a_page_that_frees_a_slot_cancels_the_selected_starter_of_a_waiting_task(compensates):
    """EN-240: it counts once, even if it is still live on its own page."""
    world = TreesAhead()
    _, starter, other = world.add(spec("doomed"), spec("doomed"), spec())
    if compensates:
        world.registers(starter)
    world.step(SlotsSet(world.worker, 1))
    subtask = world.starts(starter)
    world.complete(world.worker, world.lease_of(other).lease)
    assert world.view(subtask).waiting_for == (PREFETCHED,)
    event = events.Bulk(world.call(), TaskFilter(kinds=("doomed",)), BulkAction.CANCEL, 1)
    first = world.ask(event)
    assert world.status(subtask) == Status.CANCELLED
    rest = world.ask(replace(event, call=world.call(), after=first.next_after))
    assert first.changed + rest.changed == 2


def cancel_ahead_of_a_ready_task(limit: int) -> tuple[TreesAhead, int, events.Bulk]:
    """Cancels a starter whose subtask runs. Also returns the selected task that waits behind it."""
    world = TreesAhead()
    starter, other = world.add(spec("doomed"), spec())
    subtask = world.starts(starter)
    world.step(SlotsSet(world.worker, 1))
    waiting = world.add(spec("doomed"))
    world.complete(world.worker, world.lease_of(other).lease)
    assert world.view(waiting).waiting_for == (PREFETCHED,)
    wanted = TaskFilter(kinds=("doomed",), statuses=(Status.READY, world.status(starter)))
    event = events.Bulk(world.call(), wanted, BulkAction.CANCEL, limit)
    world.step(event)
    assert world.status(subtask) == Status.CANCELLED
    return world, waiting, event


@pytest.mark.parametrize("limit", [1, 10], ids=["later page", "same page"])
def test_a_cancel_of_ready_tasks_frees_no_slot_for_one_that_waits_in_the_worker(limit):
    """EN-411: it would start, and so escape the cancel."""
    world, waiting, event = cancel_ahead_of_a_ready_task(limit)
    assert not world.aborts
    world.report(world.worker, Nacked(world.lease_of(waiting).lease, "", unstarted=True))
    [(aborted, _)] = world.aborts[world.worker]
    world.report(world.worker, CancelledByWorker(aborted))
    pages = [world.replies[event.call]]
    if pages[0].next_after:
        pages.append(world.ask(replace(event, call=world.call(), after=pages[0].next_after)))
    assert world.status(waiting) == Status.CANCELLED
    assert [page.changed for page in pages] == ([1, 1] if limit == 1 else [2])


def test_a_silent_worker_gets_its_delayed_abort_with_the_answer():
    """EN-411: the waiting task is left to its own page."""
    world, _, event = cancel_ahead_of_a_ready_task(1)
    world.advance(2 * prefetch.WAIT_MAX)
    assert (len(world.aborts[world.worker]), world.replies[event.call].matched) == (1, 1)


def test_a_task_that_comes_back_before_its_page_does_not_start_in_another_worker():
    """EN-240: the free slot would have gone to the task ahead of it, which was cancelled."""
    world, (_, first, second, other), event = doomed_line()
    idle = world.join()
    event = replace(event, filter=replace(event.filter, statuses=(Status.READY,)))
    assert world.ask(event) is None
    world.give_back(first)
    world.give_back(second)
    assert not world.held(idle)
    assert world.ask(replace(event, call=world.call(), after=first)).changed == 1
    world.give_back(other)
    assert world.held(idle) == [other]


def test_a_task_for_which_an_earlier_page_waits_does_not_start_in_another_worker():
    """EN-411: it is cancelled, as it would be on the same page."""
    world, waiting, event = cancel_ahead_of_a_ready_task(1)
    world.join()
    world.report(world.worker, Nacked(world.lease_of(waiting).lease, "", unstarted=True))
    world.ask(replace(event, call=world.call(), after=world.replies[event.call].next_after))
    assert world.status(waiting) == Status.CANCELLED


def test_a_task_that_comes_back_before_its_page_keeps_only_one_slot_from_others():
    """EN-240: the tasks behind it start, in this step and in later ones."""
    world, (_, first, second, other), event = doomed_line()
    idle = world.join(4)
    world.ask(replace(event, filter=replace(event.filter, statuses=(Status.READY,))))
    for task in (first, second, other):
        world.give_back(task)
    later = [world.add(spec()) for _ in range(2)]
    assert world.held(idle) == [other, *later]


def test_a_task_that_comes_back_before_its_page_yields_its_slot_to_a_higher_priority():
    """EN-240: the slot is offered again in each step."""
    world, (_, first, second, _), event = doomed_line()
    idle = world.join()
    world.ask(replace(event, filter=replace(event.filter, statuses=(Status.READY,))))
    world.give_back(first)
    world.give_back(second)
    urgent = world.add(spec(priority=Priority.HIGH))
    assert world.held(idle) == [urgent]


def test_permits_that_prefetched_tasks_hold_do_not_cost_their_tenant_its_turns():
    """With one slot, a limit of two permits never binds."""
    world = Ahead(PoolSettings("default", fair_share=True))
    world.checks = False
    world.add(*[spec(tenant="a", resources=(("user:a", 1),)), spec(tenant="b")] * 200)
    ran = []
    for _ in range(200):
        world.advance(2 * MILLISECOND)
        ran.append(next(iter(world.out[world.worker].values())).spec.tenant)
        world.finish()
    assert ran.count("a") == pytest.approx(100, abs=10)


def test_a_long_attempt_at_its_tenants_limit_does_not_end_prefetching():
    """Its permits are unlikely to come free within the wait of a prefetched task."""
    world = Ahead(PoolSettings("default", fair_share=True), slots=2)
    world.add(*[spec(tenant="a", resources=(("user:a", 2),))] * 2)
    world.advance(prefetch.SLOW)
    world.add(*[spec(tenant="b")] * 9)
    world.finish()
    world.complete(world.worker, list(world.out[world.worker])[1])
    assert len(world.held()) > 2


def test_a_prefetched_task_is_the_oldest_ready_one() -> None:
    """Of its pool, and among the tasks that a worker fits."""
    world, _, _ = with_one_waiting()
    ready_at = world.snapshot().pools[0].oldest_ready_at
    world.advance(5 * SECOND)
    world.add(spec(labels=(("os", "none"),)))
    (pool,) = world.snapshot().pools
    assert ready_at is not None
    assert (pool.ahead, pool.oldest_ready_at, pool.waiting_for) == (1, ready_at, (PREFETCHED,))
    (served,) = load(world).served
    assert (served.ready, served.waited) == (1, 5 * SECOND)
