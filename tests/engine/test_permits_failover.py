"""The aborted handler of an ended task keeps its permits under a new leader (EN-233)."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Cancel, CancelledByWorker, Delete
from cronoq_server.engine.model import SECOND, ResourceSettings, Status
from tests.engine.harness import World, spec

RESOURCES = (ResourceSettings("db", permits=2), ResourceSettings("user", permits=2, per_value=True))


def aborted(name, release=False):
    """A world, session and lease of a cancelled task that has all permits of a resource."""
    world = World(resources=RESOURCES)
    session = world.join()
    task = world.add(spec(resources=((name, 2),)))
    lease = world.lease_of(task).lease
    step = world.step(Cancel(world.call(), task, release=release))
    assert "alice" not in repr(step.mutations), "the branch may outlast an erasure"
    return world, session, lease


@pytest.mark.parametrize("release", [False, True])
@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("name", ["db", "user:alice"])
def test_permits_are_held_until_the_handler_returns(name, is_queued, release):
    """Also for a value that no task names at the failover, and through a second failover."""
    world, first, lease = aborted(name, release)
    task = world.add(spec(resources=((name, 1),))) if is_queued else None
    for _ in range(2):
        world.crash()
        session = world.resume(first, lease, slots=2)
        for _ in range(2):
            world.advance(20 * SECOND)
            world.beat(session, lease)
    task = task or world.add(spec(resources=((name, 1),)))
    assert world.view(task).status == Status.READY
    world.report(session, CancelledByWorker(lease))
    assert world.view(task).status == Status.RUNNING


@pytest.mark.parametrize("release", [False, True])
@pytest.mark.parametrize(
    "resources",
    [RESOURCES, (), (ResourceSettings("db", kind="token_bucket", rate=1.0, burst=2),)],
    ids=["same", "removed", "bucket"],
)
@pytest.mark.parametrize("name", ["db", "user:alice"])
def test_permits_expire_without_the_worker(name, resources, release):
    """Nothing stays behind, whatever the new leader's configuration says of the resource."""
    world, _, _ = aborted(name, release)
    world.crash(resources=resources)
    world.advance(31 * SECOND)
    world.crash(resources=RESOURCES)
    world.join()
    assert world.view(world.add(spec(resources=((name, 2),)))).status == Status.RUNNING


@pytest.mark.parametrize(
    ("limit", "release"),
    [
        ({"sequence": "member"}, False),
        ({"resources": (("db", 2),)}, False),
        ({"resources": (("db", 2),)}, True),
    ],
)
def test_the_handler_of_a_deleted_task_is_resumed(limit, release):
    """It keeps its turn and its permits for as long as it runs, not for one lease TTL."""
    world = World(resources=RESOURCES)
    first = world.join()
    deleted = world.add(spec(**limit))
    lease = world.lease_of(deleted).lease
    world.step(Cancel(world.call(), deleted, release=release))
    assert world.ask(Delete(world.call(), deleted)).changed
    task = world.add(spec(**limit))
    for _ in range(2):
        world.crash()
        session = world.resume(first, lease, slots=2)
        for _ in range(2):
            world.advance(20 * SECOND)
            world.beat(session, lease)
        assert world.view(task).status in (Status.BLOCKED, Status.READY)
    world.report(session, CancelledByWorker(lease))
    assert world.view(task).status == Status.RUNNING
