"""Tasks that were recovered without their resource go on once it is configured again."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import SECOND, ResourceSettings, Status
from tests.engine.harness import World, spec
from tests.engine.test_capacity import reconfigure

PER_VALUE = ResourceSettings("api", permits=1, per_value=True)


@pytest.mark.parametrize(
    "resource",
    [
        ResourceSettings("api", permits=1),
        PER_VALUE,
        ResourceSettings("api", kind="token_bucket", rate=1, burst=1),
        ResourceSettings("api", kind="token_bucket", rate=1, burst=1, per_value=True),
    ],
)
def test_a_reload_restores_a_resource_of_any_kind(resource: ResourceSettings) -> None:
    """EN-97: old and new tasks run in their order, within its limit."""
    world = World(resources=(resource,))
    needing = spec(resources=(("api:a" if resource.per_value else "api", 1),))
    tasks = list(world.add(needing, needing))
    world.crash(resources=())
    session = world.join(3)
    reconfigure(world, resource)
    for task in (*tasks, world.add(needing)):
        assert world.lease(session).task_id == task
        world.complete(session)
        world.advance(SECOND)


@pytest.mark.parametrize("is_aborted", [False, True])
def test_a_handler_keeps_its_permit_of_a_restored_resource(is_aborted: bool) -> None:
    """EN-97: it has run since before the restart."""
    world = World(resources=(PER_VALUE,))
    running, waiting = world.add(*[spec(resources=(("api:a", 1),))] * 2)
    lease = world.lease(session := world.join(2)).lease
    world.crash(resources=())
    session = world.resume(session, lease, slots=2)
    if is_aborted:
        world.cancel(running)
    reconfigure(world, PER_VALUE)
    assert world.status(waiting) == Status.READY
    world.complete(session, lease)
    assert world.status(waiting) == Status.RUNNING
