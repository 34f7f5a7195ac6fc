"""Tasks that were recovered without their resource go on once it is configured again."""

from __future__ import annotations

import pytest

from cronoq_server.engine.model import SECOND, ErrorReason, ResourceSettings, Status
from tests.engine.harness import World, spec
from tests.engine.test_capacity import reconfigure
from tests.engine.test_kinds import declare
from tests.engine.test_redriven_occurrences import trigger
from tests.engine.test_schedules import put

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


def test_the_values_of_a_removed_resource_get_no_new_tasks() -> None:
    """The next leader could not start them. A kind's default is left out."""
    world = World(resources=(PER_VALUE,))
    needs = (("api:a", 1),)
    declare(world, resources=needs)
    put(world, kind_defaults=True)
    reconfigure(world)
    assert world.submit(spec(resources=needs)).reason == ErrorReason.RESOURCE_UNKNOWN
    assert not world.view(trigger(world)).spec.resources
    reconfigure(world, PER_VALUE)
    assert world.view(trigger(world)).spec.resources == needs
