"""Pruning keeps what live tasks need, and what it removes does not come back."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from cronoq_server.engine.events import Bulk, Prune, Redrive
from cronoq_server.engine.model import SECOND, BulkAction, TaskFilter
from cronoq_server.runtime.lookups import Lookups
from cronoq_server.stores.sqlite import SqliteSettings, SqliteStore
from cronoq_server.testing import ManualClock
from cronoq_server.testing.builders import batch
from cronoq_server.testing.store_suite import lead
from tests.engine.harness import World, after, spec

MINUTE = 60 * SECOND


@pytest.mark.parametrize("in_bulk", [False, True])
async def test_a_task_pruned_during_its_look_up_is_not_redriven(tmp_path, in_bulk):
    """The store would reject a change of a task that it no longer has, which stops the leader."""
    world = World(key_retention=SECOND)
    store = SqliteStore(SqliteSettings(str(tmp_path / "queue.db")))
    term, position = await lead(store), 0

    async def step(*events):
        nonlocal position
        position += 1
        await store.commit(term, batch(position, *world.engine.step(events, world.now).mutations))

    for _ in range(2):
        await step(world.submission(spec()))
        await step(Bulk(world.call(), TaskFilter(), BulkAction.CANCEL, 10))
        world.mono, world.wall = world.mono + MINUTE, world.wall + MINUTE
    young = world.engine._state.ids.last
    redrives = [Redrive(world.call(), task) for task in (young - 1, young)]
    if in_bulk:
        redrives = [Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10)]
    inbox = Mock(wakeup=asyncio.Event())
    lookups = Lookups(world.engine, store, inbox, ManualClock())
    try:
        prune = Prune(world.call(), world.wall - MINUTE, 10)
        entering = lookups.hold_back([prune, *redrives], position, position)
        await inbox.wakeup.wait()
        await step(*entering)
        await step(*lookups.hold_back([], position, position))
        assert list(world.engine._state.tasks.live) == [young]
    finally:
        await store.close()


def test_an_old_parent_is_kept_for_its_second_child():
    """The end of the first child made the engine remember the parent anew."""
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
