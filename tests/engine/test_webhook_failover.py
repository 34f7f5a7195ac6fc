"""A webhook's handler outlives the leader that called it, and nobody reports its end."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine.events import Failed, Get, SlotsSet, SnapshotQuery
from cronoq_server.engine.model import SECOND, Overlap, ResourceSettings, Status
from tests.engine.harness import World, spec
from tests.engine.test_schedules import TO_MINUTE, put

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


def with_occurrence(overlap):
    """A world, its session, and the first occurrence of a minutely schedule, which has started."""
    world = with_webhook()
    session = world.join(9)
    put(world, overlap=overlap)
    world.advance(TO_MINUTE)
    (first,) = world.ledger.rows
    return world, session, first


@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.QUEUE])
@pytest.mark.parametrize(
    "how",
    [
        "lose",
        "lose crash",
        "retry",
        "retry crash",
        "cancel lose",
        "cancel crash",
        "crash",
        "crash cancel",
    ],
)
def test_the_next_occurrence_waits_out_the_timeout(overlap, how):
    """The handler of a request without a response may still run, even after a retry succeeded."""
    world, session, first = with_occurrence(overlap)
    lease = world.lease_of(first).lease
    for event in how.split():
        if event == "lose":
            world.report(session, Failed(lease, "504", permanent=True, still_running=True))
        elif event == "retry":
            world.report(session, Failed(lease, "504", retry_after=0, still_running=True))
            world.advance(1)
            world.complete(session)
            assert world.status(first) == Status.SUCCEEDED
        elif event == "cancel":
            world.cancel(first)
        else:
            world.crash()
            session = world.join(9)

    def attempts():
        return sum(world.view(task).attempt for task in list(world.ledger.rows))

    before = attempts()
    world.advance(119 * SECOND)
    assert attempts() == before
    world.advance(10 * SECOND)
    assert attempts() == before + 1


def test_an_occurrence_that_may_overlap_is_retried_after_the_lease():
    """Nothing waits for its handler."""
    world, _, first = with_occurrence(Overlap.ALLOW)
    world.crash()
    world.join()
    world.advance(40 * SECOND)
    assert world.view(first).attempt == 2


@pytest.mark.parametrize("is_webhook", [True, False])
def test_a_lost_request_is_not_shown_as_a_lost_worker(is_webhook):
    """A worker of the same pool still is, since it can return."""
    world = with_webhook()
    world.step(replace(world.registration(), is_webhook=is_webhook))
    running, ready = world.add(spec()), world.add(spec())
    world.crash()
    (reason,) = world.ask(Get(world.call(), running)).waiting_for
    assert reason.startswith("its webhook" if is_webhook else "its worker")
    assert ("not respond" in str(world.ask(Get(world.call(), ready)).waiting_for)) != is_webhook
    (pool,) = world.ask(SnapshotQuery(world.call())).pools
    assert pool.workers_disconnected == pool.unresponsive == (0 if is_webhook else 1)


def after_lost_requests(held, how="crash", *, is_webhook=True):
    """A world whose last leader left two requests open, and its webhook of three slots."""
    resources = (ResourceSettings("db", permits=2),)
    world = World(resources=resources, webhook_timeouts=(("default", 120 * SECOND),))
    old = replace(world.registration(3), is_webhook=is_webhook)
    world.step(old)
    other = {"sequence": "t"} if held is SEQUENCE else held
    tasks = [world.add(spec(**held)), world.add(spec(**other))]
    for event in how.split():
        if event == "crash":
            world.crash()
        for task in tasks:
            if event == "cancel":
                world.cancel(task)
            elif event == "stop":
                lease = world.lease_of(task).lease
                world.report(old.session, Failed(lease, "", interrupted=True, still_running=True))
    new = replace(world.registration(3), is_webhook=True)
    world.step(new)
    return world, new.session


@pytest.mark.parametrize("held", [SEQUENCE, PERMIT], ids=["sequence", "permit"])
@pytest.mark.parametrize(
    "how", ["crash", "crash crash", "stop crash", "cancel crash", "crash cancel"]
)
def test_lost_requests_keep_their_slots_until_the_timeout(held, how):
    """All slots return then, whatever became of the tasks."""
    world, session = after_lost_requests(held, how)
    world.advance(119 * SECOND)
    *_, last = [world.add(spec()) for _ in range(4)]
    assert len(world.out[session]) == 1
    assert "earlier leader" in str(world.ask(Get(world.call(), last)).waiting_for)
    world.advance(2 * SECOND)
    assert len(world.out[session]) == 3


@pytest.mark.parametrize("how", ["crash", "cancel crash"])
@pytest.mark.parametrize(("held", "is_webhook"), [({}, True), (SEQUENCE, False)])
def test_other_lost_attempts_take_no_slot_of_the_webhook(held, is_webhook, how):
    """They hold nothing, or ran in a worker of the same pool."""
    world, session = after_lost_requests(held, how, is_webhook=is_webhook)
    for _ in range(3):
        world.add(spec())
    assert len(world.out[session]) == 3


@pytest.mark.parametrize(("concurrency", "probes"), [(3, 1), (2, 0)])
def test_lost_requests_hold_up_a_probe_only_if_they_fill_the_webhook(concurrency, probes):
    """They count against its current concurrency, not against the one slot of an outage."""
    world, session = after_lost_requests(SEQUENCE)
    world.step(SlotsSet(session, concurrency))
    world.step(SlotsSet(session, 1, "refused"))
    world.add(spec())
    assert len(world.out.get(session, ())) == probes
