"""Evicted payloads, the byte limit, and the room that far-future tasks leave."""

from __future__ import annotations

from typing import Any

import pytest

from cronoq_server.engine import effects, events
from cronoq_server.engine.memory.payloads import MISSING
from cronoq_server.engine.model import (
    SECOND,
    ErrorReason,
    Overflow,
    PoolSettings,
    Refusal,
    RetryPolicy,
    Status,
    Supersede,
    TaskSpec,
)
from tests.engine.harness import WALL_ZERO, World, spec

LARGE = b"x" * 10_000
HOUR = 3600 * SECOND
FAR: list[dict[str, Any]] = [
    {"delay": HOUR + 1},
    {"not_before": WALL_ZERO + 2 * HOUR},
    {"start_in": 2 * HOUR},
]


def memory(world: World) -> effects.MemoryView:
    """What the engine says that it takes."""
    view = world.snapshot().memory
    assert view is not None
    return view


def evicted(world: World, *ids: int) -> list[bool]:
    """Which of these tasks lack their payloads."""
    return [bool(world.detail(task_id).evicted_bytes) for task_id in ids]


def fill(world: World, task: TaskSpec) -> Refusal:
    """Submits a task again and again, until it is refused."""
    for _ in range(1000):
        if isinstance(answer := world.submit(task, patience=HOUR), Refusal):
            return answer
        assert answer is not None, "it was parked"
    raise AssertionError("nothing was refused")


def test_cancelling_part_of_a_full_backlog_frees_its_demands() -> None:
    """Those that are kept for reuse must not cause refusals."""
    world = World(max_memory_bytes=1_500_000)
    labels = [tuple((name, str(number)) for name in "abcd") for number in range(800)]
    ids = world.add(*(spec(labels=each) for each in labels))
    assert isinstance(world.submit(spec()), Refusal)
    world.step(*(events.Cancel(world.call(), task_id, None) for task_id in ids[:390]))
    assert not isinstance(world.submit(spec()), Refusal)


def test_payloads_beyond_the_budget_are_left_to_the_store() -> None:
    """The oldest stay, as they run first. The store gets all, and small ones never leave."""
    world = World(payload_budget=25_000)
    ids = world.add(*[spec(payload=LARGE)] * 4, spec(payload=b"s" * 1024))
    assert evicted(world, *ids) == [False, False, True, True, False]
    assert world.ledger.stored(ids[3]).spec.payload == LARGE
    session = world.join(5)
    leases = list(world.out[session].values())
    assert [lease.evicted_bytes for lease in leases] == [0, 0, len(LARGE), len(LARGE), 0]
    world.complete(session)
    assert memory(world).evicted == 0
    assert evicted(world, world.add(spec(payload=LARGE, delay=SECOND))) == [False]


def test_a_task_that_starts_in_its_admitting_step_needs_no_read() -> None:
    """Its lease has the payload; a retry reads it."""
    world = World(payload_budget=0)
    session = world.join()
    world.add(spec(payload=LARGE))
    assert (world.lease(session).spec.payload, world.lease(session).evicted_bytes) == (LARGE, 0)
    world.fail(session)
    world.advance(SECOND)
    assert world.lease(session).evicted_bytes == len(LARGE)


@pytest.mark.parametrize("far", FAR)
def test_far_future_payloads_leave_within_the_budget_too(far: dict[str, Any]) -> None:
    """Also in recovery."""
    world = World(payload_budget=1 << 30)
    ids = world.add(spec(payload=LARGE, delay=HOUR), spec(payload=LARGE, **far))
    assert evicted(world, *ids) == [False, True]
    world.crash()
    assert evicted(world, *ids) == [False, True]


def test_without_a_budget_every_payload_stays() -> None:
    """A store in memory holds the same bytes."""
    world = World()
    assert evicted(world, world.add(spec(payload=LARGE, delay=2 * HOUR))) == [False]


def test_recovery_keeps_to_the_budget_and_takes_more_than_the_limit() -> None:
    """What was admitted is never refused."""
    world = World()
    ids = world.add(*[spec(payload=LARGE)] * 30)
    world.crash(payload_budget=0, max_memory_bytes=10_000)
    assert all(evicted(world, *ids))
    assert memory(world).used > 10_000
    assert isinstance(world.submit(spec()), Refusal)


def test_a_superseding_task_is_stored_with_its_payload() -> None:
    """Its spec is rewritten with what it inherits, before the payload leaves."""
    world = World(payload_budget=0)
    task = spec(payload=LARGE, sequence="s", supersede=Supersede.ALL)
    world.add(task)
    newer = world.add(task)
    assert world.ledger.stored(newer).spec.payload == LARGE
    assert (evicted(world, newer), memory(world).evicted) == ([True], 1)


def test_a_missing_payload_fails_its_task_and_frees_the_slot() -> None:
    """The worker is told nothing: it never saw the lease."""
    world = World(payload_budget=0)
    lost, other = world.add(*[spec(payload=LARGE)] * 2)
    session = world.join()
    world.step(events.PayloadsMissing(session, (world.lease_of(lost).lease,)))
    assert (world.status(lost), world.view(lost).message) == (Status.FAILED, MISSING)
    assert (world.status(other), world.aborts) == (Status.RUNNING, {})


@pytest.mark.parametrize("overflow", list(Overflow))
def test_beyond_the_limit_submits_are_refused_at_once(overflow: Overflow) -> None:
    """Nothing is parked or shed; duplicates, cancels and reports go on, and make room."""
    world = World(PoolSettings("default", overflow=overflow), max_memory_bytes=100_000)
    first = world.add(spec(key="first", priority=4, payload=LARGE))
    refusal = fill(world, spec(payload=LARGE, priority=1))
    assert refusal.reason == ErrorReason.QUEUE_FULL
    assert dict(refusal.details)["no_wait"] == "true"
    assert "limits.max_memory_bytes" in refusal.message
    assert 100_000 <= memory(world).used < 115_000
    many = world.submit(spec(), spec(key="first"), mode=events.SubmitMode.MANY)
    assert (many.ids, many.refusals) == ([0, first], ((0, refusal),))
    assert world.status(first) == Status.READY
    world.cancel(first)
    world.complete(world.join())
    world.add(spec())


def test_parked_calls_count_and_get_in_when_their_pool_has_room() -> None:
    """Their own bytes do not keep them out."""
    world = World(PoolSettings("default", max_pending=1), max_memory_bytes=10_000)
    first = world.add(spec())
    parked = world.submission(spec(payload=LARGE), patience=HOUR)
    world.step(parked)
    assert isinstance(world.submit(spec(), patience=HOUR), Refusal)
    world.cancel(first)
    assert isinstance(world.replies[parked.call], effects.Admitted)


def test_error_histories_count() -> None:
    """Also after a failover."""
    world = World()
    session = world.join()
    world.add(spec(retry=RetryPolicy(max_attempts=9)))
    before = memory(world).used
    world.fail(session, message="e" * 4000)
    assert memory(world).used > before + 4000
    world.crash()
    assert memory(world).used > before + 4000


def test_finished_records_never_fill_the_limit() -> None:
    """The oldest are forgotten early; the store still knows their keys."""
    world = World(max_memory_bytes=20_000)
    session = world.join()
    ids = []
    for number in range(100):
        ids.append(world.add(spec(key=f"key-{number}")))
        world.complete(session)
    assert 4000 < memory(world).used < 5500
    assert world.add(spec(key="key-0")) == ids[0]


@pytest.mark.parametrize("far", FAR)
def test_far_future_tasks_leave_a_tenth_of_the_bytes(far: dict[str, Any]) -> None:
    """Today's tasks get it."""
    world = World(max_memory_bytes=50_000)
    assert "90 % of limits.max_memory_bytes" in fill(world, spec(**far)).message
    assert 45_000 <= memory(world).used < 46_500
    world.add(spec(), spec(delay=HOUR))


def test_one_call_with_many_far_future_tasks_leaves_that_tenth_too() -> None:
    """As an outbox's batch, whose size the user does not choose."""
    world = World(max_memory_bytes=500_000)
    reminder = spec(delay=2 * HOUR, tags=tuple((f"t{n}", "x" * 200) for n in range(10)))
    world.submit(*[reminder] * 200, mode=events.SubmitMode.MANY)
    assert 450_000 <= memory(world).used < 480_000


def test_finished_records_leave_room_beside_a_backlog() -> None:
    """They must not take the tenth that far-future tasks leave; the store knows their keys."""
    world = World(max_memory_bytes=50_000)
    fill(world, spec(delay=2 * HOUR))
    session = world.join()
    ids = []
    for number in range(40):
        ids.append(world.add(spec(key=f"key-{number}")))
        world.complete(session)
    assert world.add(spec(key="key-0")) == ids[0]


def test_a_backlog_frees_no_keys_that_only_memory_knows() -> None:
    """Without a store that remembers, finished records keep their whole share."""
    world = World(max_memory_bytes=50_000, store_remembers=False)
    session = world.join()
    ids = []
    for number in range(10):
        ids.append(world.add(spec(key=f"key-{number}")))
        world.complete(session)
    fill(world, spec(delay=HOUR))
    assert world.add(spec(key="key-0")) == ids[0]


def test_far_future_tasks_leave_room_in_their_pool() -> None:
    """Each task of a call is counted, and ready tasks take none of their share."""
    world = World(PoolSettings("default", max_pending=20, max_far_future=9))
    world.add(*[spec()] * 5)
    answer = world.submit(*[spec(delay=2 * HOUR)] * 11, spec(), mode=events.SubmitMode.MANY)
    assert [index for index, _ in answer.refusals] == [9, 10]
    assert "max_pending" in answer.refusals[0][1].message
