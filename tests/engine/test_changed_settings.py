"""Work that was accepted before a pool or resource changed."""

from __future__ import annotations

import pytest

from cronoq_server.engine import events
from cronoq_server.engine.kinds.defaults import KindDefaults
from cronoq_server.engine.model import (
    SECOND,
    Declaration,
    EngineSettings,
    PoolSettings,
    ResourceSettings,
    ScheduleSpec,
    Status,
)
from tests.engine.harness import World, after, spec
from tests.engine.journals import Journals

DEFAULT = PoolSettings("default")
OTHER = PoolSettings("other")
AWAITING = PoolSettings("other", await_unknown_dependencies=60 * SECOND)
BANK = ResourceSettings("bank", permits=2)
BANKS = ResourceSettings("bank", permits=2, per_value=True)
NEEDS = (("bank", 2),)


@pytest.mark.parametrize("pools", [(DEFAULT,), (DEFAULT, OTHER)])
@pytest.mark.parametrize("comes_first", [False, True])
def test_child_waits_for_an_awaited_parent_after_its_pool_changed(pools, comes_first):
    """EN-34: whether the parent is submitted before or after the restart."""
    world = World(DEFAULT, AWAITING)
    child = world.add(spec(pool="other", dependencies=after("late")))
    world.advance(SECOND)
    if comes_first:
        world.add(spec(key="late"))
    world.crash(pools=pools)
    if not comes_first:
        world.add(spec(key="late"))

    assert world.status(child) == Status.BLOCKED
    world.complete(world.join())
    assert world.status(child) == Status.READY


def compensate_after(**changes):
    """A task registers a compensation, and fails under changed settings."""
    world = Journals(DEFAULT, OTHER, resources=(BANK,)).start(1, protocol=6)
    world.record("undo", compensation=spec("undo", pool="other", resources=NEEDS))
    world.give_up()
    world.crash(**changes)
    world.read_journals()
    return world


@pytest.mark.parametrize(
    "changes",
    [
        {"pools": (DEFAULT,)},
        {"resources": ()},
        {"resources": (ResourceSettings("bank", permits=1),)},
    ],
)
def test_compensation_that_lost_its_pool_or_resource_can_be_redriven(changes):
    """EN-178: it fails as a task, so the work to undo is not lost."""
    world = compensate_after(**changes)
    (undo,) = world.subtasks
    assert world.status(undo) == world.status(world.task) == Status.FAILED

    world.step(events.Reconfigured(EngineSettings((DEFAULT, OTHER), (BANK,))))
    world.redrive(task=undo)
    world.join(pool="other")
    assert world.status(undo) == Status.RUNNING


def test_compensation_runs_after_its_resource_became_per_value():
    """It shares the counter of the older tasks."""
    world = compensate_after(resources=(BANKS,))
    world.join(pool="other")
    assert [world.status(one) for one in world.subtasks] == [Status.RUNNING]


def test_task_is_redriven_after_its_resource_became_per_value():
    """The resource still exists."""
    world = Journals(resources=(BANK,))
    task = world.add(spec(resources=NEEDS))
    world.cancel(task)
    world.crash(resources=(BANKS,))
    world.redrive(task=task)
    world.join()
    assert world.status(task) == Status.RUNNING


@pytest.mark.parametrize(
    ("own", "filled"), [((), (("bank:", 2),)), ((("bank:7", 1),), (("bank:7", 1),))]
)
def test_kind_keeps_its_limit_after_the_resource_became_per_value(own, filled):
    """A task that names a value is limited by that alone."""
    defaults = KindDefaults(World(resources=(BANKS,)).engine._state, 0)
    changes = defaults.changes(spec(resources=NEEDS), spec(resources=own), has_priority=True)
    assert changes["resources"] == filled


@pytest.mark.parametrize(
    ("is_declared", "permits", "status"),
    [(False, 2, Status.READY), (False, 3, Status.RUNNING), (True, 3, Status.READY)],
)
def test_resize_applies_again_when_its_resource_returns(is_declared, permits, status):
    """EN-142: unless the file changed the size; the next leader agrees."""
    world = World(resources=(BANK,))
    world.ask(events.ResizeResource(world.call(), "bank", permits=0))
    task = world.add(spec(resources=NEEDS))
    world.crash(resources=())
    world.join()
    back = (ResourceSettings("bank", permits=permits),)
    if is_declared:
        world.ask(events.DeclareCapacity(world.call(), (), back))
    else:
        world.step(events.Reconfigured(EngineSettings((DEFAULT,), back)))
    assert world.status(task) == status

    world.crash(resources=() if is_declared else (BANK,))
    (view,) = world.ask(events.ListResources(world.call(), None))
    assert view.overridden == (status == Status.READY)


@pytest.mark.parametrize("own", [(), NEEDS])
@pytest.mark.parametrize("later", [(BANKS,), (BANK,), ()])
def test_occurrence_takes_the_resource_of_its_kind_once(own, later):
    """Also if its schedule names it too, or if `per_value` is taken back before it starts."""
    world = World(resources=(BANK,))
    kind = Declaration("work", options=spec("", pool="", resources=NEEDS))
    world.ask(events.DeclareKinds(world.call(), "default", (kind,)))
    schedule = ScheduleSpec("s", "", spec(resources=own), every=60 * SECOND, kind_defaults=True)
    world.ask(events.PutSchedule(world.call(), schedule, None))
    world.crash(resources=(BANKS,))
    world.ask(events.TriggerSchedule(world.call(), "s"))
    world.crash(resources=later)
    world.step(events.Reconfigured(EngineSettings((DEFAULT,), later or (BANK,))))

    assert len(world.out[world.join()]) == 1
    assert world.ask(events.ListResources(world.call(), None))[0].held == 2


@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("back", [BANKS, ResourceSettings("bank", "token_bucket", rate=1, burst=2)])
def test_missing_resource_returns_at_once_as_any_kind(is_declared, back):
    """Its placeholder, which is a plain semaphore, does not make that a change of kind."""
    world = compensate_after(resources=())
    if is_declared:
        assert not world.ask(events.DeclareCapacity(world.call(), (), (back,))).warnings
    else:
        world.step(events.Reconfigured(EngineSettings((DEFAULT, OTHER), (back,))))
    (undo,) = world.subtasks
    world.redrive(task=undo)
    world.join(pool="other")
    assert world.status(undo) == Status.RUNNING
