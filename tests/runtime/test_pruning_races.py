"""Pruning keeps what live tasks need, and what it removes does not come back."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from cronoq_server.engine.events import Bulk, Prune, Redrive
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    EdgeCondition,
    Overflow,
    PoolSettings,
    TaskFilter,
)
from cronoq_server.engine.mutations import TaskInserted, TasksPruned
from cronoq_server.runtime.lookups import Lookups
from cronoq_server.stores.sqlite import SqliteSettings, SqliteStore
from cronoq_server.testing import ManualClock
from cronoq_server.testing.builders import batch
from cronoq_server.testing.store_suite import lead
from tests.engine.harness import World, after, spec

MINUTE = 60 * SECOND


@pytest.mark.parametrize("in_bulk", [False, True])
@pytest.mark.parametrize("child_comes", ["never", "before", "after"])
@pytest.mark.parametrize("limit", [1, 10])
async def test_a_prune_during_a_look_up_stops_only_its_tasks(tmp_path, in_bulk, child_comes, limit):
    """The store would reject a change of a task that it no longer has, which stops the leader."""
    world = World(key_retention=SECOND)
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db")))
    term, position = await lead(store), 0

    async def step(*events):
        nonlocal position
        position += 1
        await store.commit(term, batch(position, *world.engine.step(events, world.now).mutations))

    for _ in range(3):
        await step(world.submission(spec()))
        await step(Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10))
        world.mono, world.wall = world.mono + MINUTE, world.wall + MINUTE
    young = world.engine._state.ids.last
    child = spec(dependencies=after(young - 1, on=EdgeCondition.ON_COMPLETE))
    if child_comes == "before":
        await step(world.submission(child))
    redrives = [Redrive(world.call(), task) for task in (young - 1, young)]
    if in_bulk:
        redrives = [Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10)]
    inbox = Mock(wakeup=asyncio.Event())
    lookups = Lookups(world.engine, store, inbox, ManualClock())
    try:
        prune = Prune(world.call(), world.wall - MINUTE, limit)
        entering = lookups.hold_back([prune, *redrives], position, position)
        await inbox.wakeup.wait()
        await step(*entering)
        if child_comes == "after":  # a second prune keeps it, unless it is gone
            await step(world.submission(child), Prune(world.call(), prune.before, 10))
        inbox.wakeup.clear()
        following = Prune(world.call(), prune.before, 10)  # must not overtake them again
        entering = lookups.hold_back([following], position, position)
        while len(lookups):
            await step(*entering)
            await inbox.wakeup.wait()
            inbox.wakeup.clear()
            entering = lookups.hold_back([], position, position)
        assert entering[-1] is following
        await step(*entering)
        redriven = {task for task in world.engine._state.tasks.live if task <= young}
        is_left = child_comes == "before" or limit == 1
        assert redriven == ({young - 1, young} if is_left else {young})
    finally:
        await store.close()


def test_an_old_parent_is_kept_for_its_second_child():
    """The end of the first child does not release it for good."""
    world = World(key_retention=MINUTE)
    parent = world.add(spec())
    first = world.add(spec(dependencies=after(parent)))
    worker = world.join()
    world.complete(worker)
    world.leap(10 * MINUTE)
    world.cancel(first)
    world.add(spec(dependencies=after(parent)))
    prune = Prune(world.call(), world.wall - 2 * MINUTE, 10)
    [pruned] = world.engine.step([prune], world.now).mutations
    assert pruned.keep == (parent,)


def test_an_old_parent_leaves_memory_with_its_last_child():
    """The store may prune it at once, and its key must not name a task that is gone."""
    world = World(key_retention=MINUTE)
    parent = world.add(spec(key="parent"))
    child = world.add(spec(dependencies=after(parent)))
    world.complete(world.join())
    world.leap(10 * MINUTE)
    world.add(spec())
    world.cancel(child)
    assert world.engine.wants(world.submission(spec(key="parent"))) == ([], ["parent"])


async def test_a_submit_reads_again_what_a_prune_has_overtaken(tmp_path):
    """The child would be accepted with a parent whose output is gone."""
    world = World(key_retention=SECOND)
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db")))
    term = await lead(store)
    inbox = Mock(wakeup=asyncio.Event())
    lookups = Lookups(world.engine, store, inbox, ManualClock())

    async def step(position, *events):
        await store.commit(term, batch(position, *world.engine.step(events, world.now).mutations))

    try:
        await step(1, world.submission(spec(key="parent")))
        await step(2, Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10))
        world.mono, world.wall = world.mono + MINUTE, world.wall + MINUTE
        await step(3, world.submission(spec()))
        child = world.submission(spec(dependencies=after("parent")))
        entering = lookups.hold_back([Prune(world.call(), world.wall, 10), child], 3, 3)
        await inbox.wakeup.wait()
        await step(4, *entering)
        while len(lookups):
            await inbox.wakeup.wait()
            inbox.wakeup.clear()
            entering = lookups.hold_back([], 4, 4)
        assert [event.found for event in entering] == [{}]
    finally:
        await store.close()


def test_an_old_parent_is_kept_for_a_parked_submit():
    """The call is admitted later without another look-up."""
    world = World(PoolSettings("default", max_pending=1, overflow=Overflow.WAIT))
    parent = world.add(spec(key="parent"))
    world.cancel(parent)
    world.add(spec())
    child = spec(dependencies=after("parent", on=EdgeCondition.ON_COMPLETE))
    world.engine.step([world.submission(child, patience=MINUTE)], world.now)
    assert world.engine._state.calls.parked
    [pruned] = world.engine.step([Prune(world.call(), world.wall + 1, 10)], world.now).mutations
    assert pruned.keep == (parent,)


@pytest.mark.parametrize("shared", [{"sequence": "orders"}, {"key": "child"}])
async def test_submits_wait_idly_behind_one_that_reads_again(tmp_path, shared):
    """They neither overtake it nor repeat their look-ups until the prune is durable."""
    world = World(key_retention=SECOND)
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db")))
    term = await lead(store)
    inbox = Mock(wakeup=asyncio.Event())
    lookups = Lookups(world.engine, store, inbox, ManualClock())

    async def step(position, *events):
        await store.commit(term, batch(position, *world.engine.step(events, world.now).mutations))

    try:
        await step(1, world.submission(spec(key="parent")))
        await step(2, Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10))
        world.mono, world.wall = world.mono + MINUTE, world.wall + MINUTE
        await step(3, world.submission(spec()))
        first = world.submission(spec(dependencies=after("parent"), **shared))
        second = world.submission(spec(**shared))
        [prune] = lookups.hold_back([Prune(world.call(), world.wall, 10), first, second], 3, 3)
        await inbox.wakeup.wait()
        inbox.wakeup.clear()
        running = asyncio.all_tasks()
        assert lookups.hold_back([], 4, 3) == []
        assert asyncio.all_tasks() == running
        await step(4, prune)
        lookups.hold_back([], 4, 4)
        await inbox.wakeup.wait()
        assert [event.call for event in lookups.hold_back([], 4, 4)] == [first.call, second.call]
    finally:
        await lookups.abandon()
        await store.close()


def test_a_prune_keeps_the_parent_of_a_later_submit_in_its_step():
    """A parent stays in memory until the end of the step in which its last child ends."""
    world = World(key_retention=MINUTE)
    parent = world.add(spec())
    world.add(spec(dependencies=after(parent)))
    world.complete(world.join())
    world.leap(10 * MINUTE)
    arrived = [
        Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10),
        Prune(world.call(), world.wall - 2 * MINUTE, 10),
        world.submission(spec(dependencies=after(parent))),
    ]
    entering = Lookups(world.engine, Mock(), Mock(), ManualClock()).hold_back(arrived, 0, 0)
    mutations = world.engine.step(entering, world.now).mutations
    assert any(type(one) is TaskInserted for one in mutations)
    assert [one.keep for one in mutations if type(one) is TasksPruned] == [(parent,)]
