"""A webhook's handler outlives the leader that called it, and nobody reports its end."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Failed
from cronoq_server.engine.model import SECOND, ResourceSettings
from tests.engine.harness import World, spec

SEQUENCE, PERMIT = {"sequence": "s"}, {"resources": (("db", 1),)}


def with_webhook():
    """A world whose requests may take four lease TTLs."""
    resources = (ResourceSettings("db", permits=1),)
    return World(resources=resources, webhook_timeouts=(("default", 120 * SECOND),))


@pytest.mark.parametrize("held", [SEQUENCE, PERMIT], ids=["sequence", "permit"])
@pytest.mark.parametrize("how", ["crash", "shutdown", "crash, then cancel", "cancel"])
def test_a_new_leader_waits_out_the_timeout(held, how):
    """Neither the retry nor the next task runs beside the handler."""
    world = with_webhook()
    session = world.join(2)
    first, _ = world.add(spec(**held)), world.add(spec(**held))
    if how == "shutdown":
        lease = world.lease_of(first).lease
        world.report(session, Failed(lease, "stopped", interrupted=True, still_running=True))
    if how == "cancel":
        world.cancel(first)
    world.crash()
    session = world.join(2)
    if how == "crash, then cancel":
        world.cancel(first)
    world.advance(119 * SECOND)
    assert not world.out.get(session)
    world.advance(10 * SECOND)
    assert len(world.out[session]) == 1


def test_a_task_that_holds_nothing_is_retried_after_the_lease():
    """As under one leader, it does not wait for the timeout."""
    world = with_webhook()
    world.join()
    task = world.add(spec())
    world.crash()
    world.join()
    world.advance(40 * SECOND)
    assert world.view(task).attempt == 2
