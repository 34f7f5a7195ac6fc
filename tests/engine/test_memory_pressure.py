"""Evicted histories, readings of the real memory, and fan-out that is held back."""

from __future__ import annotations

import random
from typing import Any

import pytest

from cronoq_server.engine import effects, events
from cronoq_server.engine.insight.signature import signature
from cronoq_server.engine.memory import guards
from cronoq_server.engine.memory.fan_out import HELD
from cronoq_server.engine.memory.pressure import Pressure
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    ErrorReason,
    PoolSettings,
    Refusal,
    RetryPolicy,
    ScheduleSpec,
    Status,
    TaskFilter,
)
from cronoq_server.engine.mutations import ABRIDGED
from cronoq_server.engine.schedules.cron import CatchUp
from cronoq_server.engine.workers.isolation import is_suspect
from tests.engine.harness import World, spec
from tests.engine.journals import receive, sleep, subtask
from tests.engine.test_memory import LARGE, evicted, fill, memory

PATIENT = RetryPolicy(max_attempts=30)
CAP = 1_000_000


def trace(number: int) -> str:
    """A long message that is different for each number."""
    frames = "".join(f"\n  File 'app.py', line {number + line}" for line in range(120))
    return f"Traceback (most recent call last):{frames}\nOSError: request {number} was refused"


def test_histories_beyond_the_budget_are_left_to_the_store() -> None:
    """Memory stays level, and the store has the last twenty attempts whole, also after crashes."""
    world = World(payload_budget=0)
    task = world.add(spec(retry=PATIENT))
    for number in range(25):
        session = world.join()
        world.fail(session, message=trace(number), retry_after=SECOND)
        assert memory(world).used < 1500
        assert world.view(task).message == f"OSError: request {number} was refused{ABRIDGED}"
        assert signature(world.view(task).message) == signature(trace(number))
        world.lose(session, clean=True)
        if number % 3 == 0:
            world.crash()
            assert memory(world).used < 1500
        world.advance(SECOND)
    world.step(events.Signal(world.call(), task, "go", b"", ""))
    assert world.ledger.changes[task].message == trace(24)
    world.cancel(task)
    end = world.ledger.changes[task]
    assert [past.message for past in end.history] == [trace(number) for number in range(5, 25)]


def test_histories_within_the_budget_stay() -> None:
    """Their tasks change without a read."""
    world = World(payload_budget=10_000)
    ids = world.add(*[spec()] * 2)
    world.fail(world.join(2), message=trace(1))
    assert sorted(world.view(task).message == trace(1) for task in ids) == [False, True]


def test_a_suspect_stays_one_without_its_history() -> None:
    """It is still kept away from other suspects."""
    world = World(payload_budget=0)
    task = world.add(spec(retry=PATIENT))
    for _ in range(2):
        session = world.join(protocol=3)
        world.advance(10 * SECOND)
        world.lose(session)
    assert is_suspect(world.engine._state.tasks.live[task])


def test_near_its_cap_the_process_refuses_and_evicts() -> None:
    """Whatever the estimate says; both end when the process is small again."""
    world = World(payload_budget=1 << 30, max_memory_bytes=1 << 40)
    failed = world.add(spec())
    session = world.join()
    world.fail(session, message=trace(1))
    world.lose(session, clean=True)
    ids = world.add(*[spec(payload=LARGE)] * 5, *[spec()] * 60)
    world.step(events.MemoryRead(CAP * 9 // 10, CAP))
    assert all(evicted(world, *ids[:5]))
    assert world.view(failed).message.endswith(ABRIDGED)
    refusal = world.submit(spec())
    assert refusal.reason == ErrorReason.QUEUE_FULL
    assert f"cap of {CAP}" in refusal.message
    world.step(events.MemoryRead(CAP // 2, CAP))
    assert evicted(world, world.add(spec(payload=LARGE))) == [False]


def test_the_real_limit_leaves_room_for_failures_and_a_restart() -> None:
    """Tasks that have been admitted still grow."""
    world = World(max_memory_bytes=1 << 40)
    world.step(events.MemoryRead(CAP * 2 // 10, CAP))
    assert memory(world).limit == CAP * 6 // 10 * 2 // 3


def test_memory_that_the_process_keeps_is_used_again() -> None:
    """A reading that stays high does not refuse for ever, but one that rises is believed."""
    world = World(max_memory_bytes=1 << 40, key_retention=0, checks=False)
    ids = world.add(*[spec()] * 300)
    world.step(events.MemoryRead(CAP * 82 // 100, CAP))
    assert isinstance(world.submit(spec()), Refusal)
    world.step(*[events.Cancel(world.call(), task) for task in ids])
    world.step(events.MemoryRead(CAP * 82 // 100, CAP))
    world.add(*[spec()] * 100)
    world.add(spec())
    world.step(events.MemoryRead(CAP * 83 // 100, CAP))
    assert isinstance(world.submit(spec()), Refusal)


@pytest.mark.parametrize(
    ("percents", "room_percent"),
    [
        pytest.param([70, *[68, 70] * 10], 38, id="swings are deducted once"),
        pytest.param([70, *[72, 70] * 10], 40, id="brief growth costs nothing"),
        pytest.param([70, 71, 72], 38, id="slight growth costs its size"),
        pytest.param([70, 71, 72, 73], 13, id="gradual growth adds up"),
        pytest.param([70, 50, 70], 20, id="regrowth is occupied"),
        pytest.param([79, 81], 5, id="any growth counts near the cap"),
    ],
)
def test_room_after_a_backlog(percents: list[int], room_percent: int) -> None:
    """Tasks take 30 % of the cap at the first reading, and 6 % in each later leadership."""
    pressure = Pressure()
    pressure.read(CAP * percents[0] // 100, CAP, CAP * 30 // 100)
    for percent in percents[1:]:
        earlier, pressure = pressure, Pressure()
        pressure.inherit(earlier)
        pressure.read(CAP * percent // 100, CAP, CAP * 6 // 100)
    assert pressure.limit == pytest.approx(CAP * room_percent // 100 * 2 // 3, abs=1)


def test_no_task_is_admitted_while_others_leave_the_process_no_room() -> None:
    """A task whose payload is evicted weighs little, but would still fill a store on a tmpfs."""
    world = World(max_memory_bytes=1 << 40)
    world.step(events.MemoryRead(CAP, CAP))
    refusal = world.submit(spec())
    assert isinstance(refusal, Refusal)
    assert refusal.reason == ErrorReason.QUEUE_FULL
    world.step(events.MemoryRead(CAP, 2 * CAP))
    world.add(spec())


def test_calls_that_add_tasks_are_refused_beyond_the_ceiling() -> None:
    """A redrive and a first signal wait for room; a cancel makes it."""
    world = World()
    dead, *ids = world.add(*[spec()] * 30)
    world.cancel(dead)
    world.crash(max_memory_bytes=10_000)
    found = world.ledger.find([dead], [])
    for call in (
        events.Redrive(world.call(), dead, found=found),
        events.Signal(world.call(), ids[0], "go", b"", ""),
    ):
        assert world.ask(call).reason == ErrorReason.QUEUE_FULL
    world.step(*[events.Cancel(world.call(), task) for task in ids[1:]])
    answer = world.ask(events.Signal(world.call(), ids[0], "go", b"", ""))
    assert isinstance(answer, effects.Done)


@pytest.mark.parametrize(
    ("catch_up", "minutes"), [(CatchUp.LATEST, [3]), (CatchUp.ALL, [1, 2, 3]), (CatchUp.NONE, [])]
)
def test_a_schedule_catches_up_once_there_is_memory(catch_up: CatchUp, minutes: list[int]) -> None:
    """SC-51: what came due beyond the ceiling is missed, also across a change of leader."""
    world = World()
    ids = world.add(*[spec()] * 30)
    every_minute = ScheduleSpec("tick", "", spec(), every=60 * SECOND, catch_up=catch_up)
    began = world.now.wall
    world.ask(events.PutSchedule(world.call(), every_minute, None))
    for _ in range(2):
        world.crash(max_memory_bytes=10_000)
        world.advance(105 * SECOND)
    assert list(world.ledger.rows) == ids
    world.step(*[events.Cancel(world.call(), task) for task in ids])
    world.advance(SECOND)
    starts = [row.spec.start_at for row in world.ledger.rows.values() if row.spec.start_at]
    assert starts == [began + 60 * SECOND * minute for minute in minutes]
    view = world.ask(events.GetSchedule(world.call(), "tick"))
    assert view.stored.skipped == 3 - len(minutes)


def test_a_new_leader_counts_its_queues_before_schedules_catch_up() -> None:
    """SC-51 holds in a leader's first step if the tenants' queues are what exceeds the ceiling."""
    world = World(PoolSettings("default", fair_share=True))
    ids = world.add(*[spec(tenant=f"t{number}") for number in range(20)])
    every_minute = ScheduleSpec("tick", "", spec(), every=60 * SECOND, catch_up=CatchUp.ALL)
    world.ask(events.PutSchedule(world.call(), every_minute, None))
    world.crash(200 * SECOND, max_memory_bytes=world.engine.memory().used * 100 // 160)
    world.advance(SECOND)
    assert list(world.ledger.rows) == ids


def test_queues_count_once_delayed_tasks_are_ready() -> None:
    """Becoming ready writes nothing, but the next submit sees the memory that it takes."""
    world = World(PoolSettings("default", fair_share=True))
    world.add(*[spec(tenant=f"t{number}", delay=SECOND) for number in range(20)])
    limit = world.engine.memory().used * 110 // 100
    world.crash(max_memory_bytes=limit)
    world.advance(SECOND)
    assert memory(world).used > limit
    assert world.submit(spec()).reason == ErrorReason.QUEUE_FULL


class Trees:
    """Runs tasks whose kind is their number of levels, each with so many subtasks."""

    def __init__(self, world: World, width: int) -> None:
        self.world, self.width = world, width
        self.session = world.join(7, protocol=6)
        self.leaves = self.peak = self.most_held = 0

    def turn(self) -> bool:
        """Reports on all leases; returns whether there were any."""
        leases = list(self.world.out.get(self.session, {}).values())
        self.world.report(self.session, *map(self._report, leases))
        view = self.world.engine.memory()
        self.peak, self.most_held = max(self.peak, view.used), max(self.most_held, view.held)
        return bool(leases)

    def _report(self, lease: effects.Lease) -> events.Report:
        levels = int(lease.spec.kind)
        if lease.journal_rows or not levels:
            self.leaves += not levels
            return events.Completed(lease.lease, b"", "")
        part = spec(str(levels - 1), pool="")
        waits = [events.WaitSpec(f"part#{n}", subtask=part) for n in range(self.width)]
        return events.Suspended(lease.lease, tuple(waits))


@pytest.mark.parametrize(("roots", "levels", "width"), [(40, 1, 20), (3, 3, 6), (30, 6, 1)])
@pytest.mark.parametrize("limit", [1, 60_000])
def test_fan_out_is_held_back_and_finishes(roots: int, levels: int, width: int, limit: int) -> None:
    """Without the clock, at any depth, through failovers, and even with no room at all."""
    world, rng = World(checks=False, finished_max=0), random.Random(roots)
    ids = world.add(*[spec(str(levels), retry=RetryPolicy(max_attempts=1))] * roots)
    world.crash(max_memory_bytes=limit)
    trees = Trees(world, width)
    while trees.turn():
        if rng.random() < 0.02:
            world.step(events.SlotsSet(trees.session, 0))
            trees.turn()
            world.crash()
            trees.session = world.join(7, protocol=6)
    assert {world.status(task) for task in ids} == {Status.SUCCEEDED}
    assert trees.leaves == roots * width**levels
    assert trees.most_held > 0
    assert trees.peak < 1.5 * limit + 1100 * roots + 2 * 1700 * levels * width


@pytest.mark.parametrize("options", [{"payload": bytes(5000)}, {"tags": (("note", "x" * 5000),)}])
def test_large_subtasks_leave_room_for_submits(options: dict[str, Any]) -> None:
    """Their payloads and options count against the share that is reserved for subtasks."""
    world = World(max_memory_bytes=200_000)
    world.add(spec("other", payload=bytes(140_000)))
    ids = world.add(*[spec()] * 12)
    session = world.join(12, kinds=("work",), protocol=6)
    for task in ids:
        world.report(session, events.Suspended(world.lease_of(task).lease, (subtask(**options),)))
    assert memory(world).held == 8  # three fit the share, and one may pass it
    assert not isinstance(world.submit(spec()), Refusal)


def held_world(**first: Any) -> tuple[World, int, list[int]]:
    """Two starters in a world without room: the first has its subtask, the second is held."""
    world = World()
    ids = world.add(spec(), spec())
    world.crash(max_memory_bytes=4000)
    session = world.join(2, kinds=("work",), protocol=6)
    for task in ids:
        world.report(session, events.Suspended(world.lease_of(task).lease, (subtask(**first),)))
    return world, session, ids


def test_a_held_task_says_why_and_can_be_cancelled() -> None:
    """It has no history, and is not run again while the other's subtask waits for a worker."""
    world, _, (_, held) = held_world()
    world.advance(5 * SECOND)
    detail = world.detail(held)
    assert (detail.view.status, detail.view.message, detail.attempts) == (Status.RETRYING, HELD, ())
    assert memory(world).held == 1
    world.cancel(held)
    assert (world.status(held), memory(world).held) == (Status.CANCELLED, 0)


def test_a_held_task_does_not_count_as_a_retry() -> None:
    """Alerts and lists of failures leave out what is snoozed; a later failure counts again."""
    world, session, (first, held) = held_world()
    assert world.view(held).snoozed
    world.cancel(first)
    world.report(session, events.Failed(world.lease_of(held).lease, "down"))
    assert (world.status(held), world.view(held).snoozed) == (Status.RETRYING, False)


def test_a_held_task_goes_on_when_the_subtasks_in_memory_only_wait() -> None:
    """They may be waiting for it."""
    world, session, (_, held) = held_world(delay=3600 * SECOND)
    world.step(events.Reconfigured(World(max_memory_bytes=5000).settings))
    assert world.status(held) == Status.RETRYING
    world.advance(2 * SECOND)
    world.report(session, events.Suspended(world.lease_of(held).lease, (subtask(delay=1),)))
    assert world.status(held) == Status.BLOCKED


@pytest.mark.parametrize("wait", [sleep(), receive()])
def test_other_waits_are_held_only_at_the_ceiling(wait: events.WaitSpec) -> None:
    """Sleeping takes memory too, so a full queue of tasks that all sleep could double."""
    world = World(max_memory_bytes=30_000)
    fill(world, spec())
    session = world.join(100, protocol=6)
    for lease in list(world.out[session]):
        world.report(session, events.Suspended(lease, (wait,)))
    view = memory(world)
    assert view.held > 0
    assert 40_000 < view.used < 55_000


def test_sleepers_beyond_the_ceiling_hold_up_no_starter() -> None:
    """A sleep keeps its own place, also beside a subtask that has ended."""
    world = World()
    ids = world.add(*[spec()] * 6)
    world.crash(max_memory_bytes=1000)
    session = world.join(6, kinds=("work",), protocol=6)
    for task, waits in zip(ids, [(sleep(),), (subtask(), sleep()), (subtask(),)] * 2, strict=True):
        world.report(session, events.Suspended(world.lease_of(task).lease, waits))
    assert [task for task in ids if world.view(task).message == HELD] == ids[3:]
    world.complete(world.join(2, kinds=("sub",), protocol=6))
    assert [task for task in ids if world.view(task).message == HELD] == ids[3:5]


def test_a_bulk_cancel_of_wide_trees_takes_short_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each starter takes its subtasks with it, in the same commit."""
    monkeypatch.setattr(guards, "PAGE_SUBTASKS", 40)
    world = World(checks=False)
    world.add(*[spec("1")] * 7)
    Trees(world, 20).turn()
    page = world.ask(events.Bulk(world.call(), TaskFilter(kinds=("1",)), BulkAction.CANCEL, 1000))
    assert page.changed == 2


def test_new_schedules_have_a_reserve_beyond_the_ceiling() -> None:
    """The worker that declares one may be the only one that can drain the backlog."""
    world = World()
    ids = world.add(*[spec()] * 30)
    world.crash(max_memory_bytes=10_000)

    def is_admitted(name: str, size: int) -> bool:
        schedule = ScheduleSpec(name, "", spec(payload=bytes(size)), every=SECOND)
        return not isinstance(world.ask(events.PutSchedule(world.call(), schedule, None)), Refusal)

    half = guards.SCHEDULE_RESERVE_BYTES // 2
    assert is_admitted("first", half)
    assert not is_admitted("second", half)
    assert is_admitted("small", 10)
    world.advance(2 * SECOND)
    assert list(world.ledger.rows) == ids
