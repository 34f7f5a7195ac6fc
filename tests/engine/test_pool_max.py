"""A pool's `max` limits what runs, whichever workers run it."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Bulk, ListWorkers, SlotsSet
from cronoq_server.engine.model import SECOND, BulkAction, PoolSettings, Status, TaskFilter
from cronoq_server.engine.placement.placement import SLOTS_HELD
from tests.engine.harness import World, spec


def two_kinds() -> tuple[World, int, int]:
    """A pool with a `max` of 2, and a worker with 2 slots for each of the kinds a and b."""
    world = World(PoolSettings("default", max=2))
    return world, world.join(2, kinds=("a",)), world.join(2, kinds=("b",))


def test_an_idle_worker_takes_nothing_of_max() -> None:
    """EN-66: and the pool's capacity stays within `max`."""
    world, _, second = two_kinds()
    world.add(spec("b"), spec("b"))
    assert len(world.out[second]) == 2
    assert world.view(world.add(spec("a"))).waiting_for == ("pool default is full (max 2)",)
    workers = world.ask(ListWorkers(world.call()))
    assert [(one.slots, one.busy) for one in workers] == [(2, 0), (2, 2)]
    (pool,) = world.snapshot().pools
    assert (pool.capacity, pool.busy, pool.utilization) == (2, 2, 1.0)


def test_a_full_pool_starts_tasks_in_queue_order() -> None:
    """EN-66: a freed slot does not stay with its worker."""
    world, first, second = two_kinds()
    kinds = "aabbabaa"
    tasks = list(world.add(*(spec(kind) for kind in kinds)))
    for index, kind in enumerate(kinds):
        assert [one for one in tasks if world.status(one) == Status.RUNNING] == tasks[index:][:2]
        session = first if kind == "a" else second
        world.complete(session, min(world.out[session]))


def test_a_pool_below_its_max_is_not_called_full() -> None:
    """Raising `max` would not help."""
    world = World(PoolSettings("default", max=2))
    world.join()
    _, waiting = world.add(spec(), spec())
    assert world.view(waiting).waiting_for == ("no free slot",)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_held_slot_counts_against_max(is_cancelled: bool) -> None:
    """EN-66: a fixed start gets the next slot that any worker frees."""
    world, first, _ = two_kinds()
    *_, waiting = world.add(*[spec("a")] * 3)
    fixed = world.add(spec("b", start_in=SECOND // 2))
    world.complete(first, min(world.out[first]))
    assert world.view(waiting).waiting_for == (SLOTS_HELD,)
    if is_cancelled:
        world.cancel(fixed)
    world.advance(SECOND // 2)
    assert world.status(waiting if is_cancelled else fixed) == Status.RUNNING
    assert world.snapshot().running == 2


def test_an_aborted_handler_counts_against_max_until_it_ends() -> None:
    """EN-66."""
    world, first, _ = two_kinds()
    cancelled, _, waiting = world.add(*(spec(kind) for kind in "aab"))
    lease = min(world.out[first])
    world.cancel(cancelled)
    assert world.status(waiting) == Status.READY
    world.complete(first, lease)
    assert world.status(waiting) == Status.RUNNING


def test_recovered_attempts_count_against_max_once() -> None:
    """EN-66: before their worker is back, and after."""
    world, first, _ = two_kinds()
    world.add(spec("a"))
    lease = world.lease(first).lease
    world.crash()
    second = world.join(2, kinds=("b",))
    world.add(*[spec("b")] * 4)
    assert len(world.out[second]) == 1
    first = world.resume(first, lease, slots=2, kinds=("a",))
    world.complete(second)
    assert len(world.out[second]) == 1
    world.complete(first, lease)
    assert len(world.out[second]) == 2


@pytest.mark.parametrize("slots", [0, 1, 2])
def test_a_bulk_cancel_frees_nothing_of_max_for_its_later_pages(slots: int) -> None:
    """EN-240: also if the worker drains, or has given up the slot."""
    world, first, second = two_kinds()
    world.add(*(spec(kind) for kind in "aab"))
    lease = min(world.out[first])
    world.step(SlotsSet(first, slots))
    world.ask(Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, limit=1))
    world.complete(first, lease)
    assert not world.out.get(second)
