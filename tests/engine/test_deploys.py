"""Servers and workers come and go: healthy work survives, and limits hold meanwhile."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine.events import CancelledByWorker, Failed, Resume, SlotsSet
from cronoq_server.engine.model import (
    SECOND,
    Outcome,
    PoolSettings,
    ResourceSettings,
    RetryPolicy,
    Status,
)
from tests.engine.harness import World, spec

TTL = 30 * SECOND
ONCE = RetryPolicy(max_attempts=1)
PERMIT = (("db:a", 1),)


def contended(**fields):
    """One task runs with the only permit and another waits for it."""
    world = World(
        PoolSettings("default"),
        PoolSettings("other"),
        resources=(ResourceSettings("db", permits=1, per_value=True),),
    )
    session = world.join(slots=2)
    world.add(spec(resources=PERMIT, retry=ONCE, **fields))
    return world, session, world.lease(session), world.add(spec(resources=PERMIT))


def keep_alive(world, session, lease):
    """Heartbeats for two lease TTLs."""
    for _ in range(6):
        world.advance(TTL // 3)
        world.beat(session, lease.lease)


def test_worker_takes_its_attempt_and_permit_through_failovers():
    """EN-91: however many there are, and whoever joins first."""
    world, first, lease, waiting = contended()
    for _ in range(3):
        world.crash(gap=5 * SECOND)
        world.join()
        world.advance(TTL - 1)
        session = world.resume(first, lease.lease)
        assert world.joined[session].adopted == (lease.lease,)
        keep_alive(world, session, lease)
        assert world.status(waiting) == Status.READY
    world.complete(session, lease.lease)
    change = world.ledger.changes[lease.task_id]
    assert (change.status, change.attempt, change.history) == (Status.SUCCEEDED, 1, ())
    assert world.status(waiting) == Status.RUNNING


def test_lease_that_the_old_leader_never_delivered_is_not_used():
    """EN-91: the worker returns without it."""
    world, first, lease, _ = contended()
    world.crash()
    again = world.lease(world.resume(first))
    assert (again.task_id, again.attempt) == (lease.task_id, 1)


@pytest.mark.parametrize("how", [{"old": 2}, {"credential": "other"}, {"pool": "other"}])
def test_nobody_else_adopts_or_reports_a_recovered_lease(how):
    """EN-64: not even a worker that has recovered leases of its own."""
    world, first, lease, _ = contended()
    world.join()
    world.add(spec(), spec())
    world.crash()
    how = {"old": first} | how
    session = world.resume(how.pop("old"), lease.lease, **how)
    assert world.joined[session].adopted == ()
    world.complete(session, lease.lease)
    assert world.status(lease.task_id) == Status.RUNNING


def test_report_from_before_a_restart_in_memory_meets_no_new_attempt():
    """EN-12: the epoch repeats, but not the lease ids that the worker still has."""
    _, _, old, _ = contended()
    world = World()
    task = world.add(spec())
    session = world.join(resume=Resume(b"unknown", (old.lease, (2 << 40) - 1)))
    assert world.lease(session).lease == old.lease + 1
    world.complete(session, old.lease)
    assert world.status(task) == Status.RUNNING


@pytest.mark.parametrize(("gap", "left"), [(5, 15), (3600, 2), (-3600, 20)])
def test_timeout_goes_on_under_a_new_leader(gap, left):
    """EN-98: with time to report, and no longer than itself after a clock that was ahead."""
    world, first, lease, _ = contended(timeout=20 * SECOND)
    world.crash(gap=gap * SECOND)
    world.resume(first, lease.lease)
    world.advance(left * SECOND - 1)
    assert world.status(lease.task_id) == Status.RUNNING
    world.advance(1)
    assert world.ledger.changes[lease.task_id].history[-1].outcome == Outcome.TIMED_OUT


def test_row_without_a_lease_keeps_its_permits_for_a_ttl():
    """EN-99: older versions wrote such rows, and the handler may still run."""
    world, _, lease, waiting = contended()
    changes = world.ledger.changes
    changes[lease.task_id] = replace(changes[lease.task_id], lease=0, holder=b"")
    world.crash()
    world.join()
    assert world.status(lease.task_id) == Status.DEAD_LETTERED
    world.advance(TTL - 1)
    assert world.status(waiting) == Status.READY
    world.advance(1)
    assert world.status(waiting) == Status.RUNNING


def test_worker_in_the_leaders_process_is_not_waited_for():
    """EN-99: it ended with its leader."""
    world = World()
    world.step(replace(world.registration(), in_process=True))
    task = world.add(spec())
    world.crash()
    assert world.status(task) == Status.RETRYING


@pytest.mark.parametrize("cause", ["timeout", "cancel", "cancel during failover"])
@pytest.mark.parametrize("end", ["report", "heartbeat", "close", "death", "resume without it"])
def test_aborted_handler_keeps_its_permit_until_it_ends(cause, end):
    """EN-48: and no longer, however the server learns of that."""
    world, session, lease, waiting = contended(timeout=SECOND)
    if cause == "cancel during failover":
        world.crash()
    if cause != "timeout":
        world.cancel(lease.task_id)
    world.advance(SECOND)
    world.join()
    world.lose(session)
    session = world.resume(session, lease.lease)
    keep_alive(world, session, lease)
    assert world.ended(lease.task_id)
    assert world.status(waiting) == Status.READY
    if end == "report":
        world.report(session, CancelledByWorker(lease.lease))
    elif end == "heartbeat":
        world.beat(session, last=lease.lease)
    elif end == "close":
        world.lose(session, clean=True)
    elif end == "death":
        world.lose(session)
        world.advance(TTL)
    else:
        world.resume(session)
    assert world.status(waiting) == Status.RUNNING


def test_lease_on_its_way_to_a_stopping_worker_is_not_used():
    """EN-61: one that a heartbeat named has run, and counts."""
    world = World()
    session = world.join(slots=2)
    ran = world.add(spec(retry=ONCE))
    world.beat(session, world.lease(session).lease)
    task = world.add(spec(retry=ONCE))
    world.step(SlotsSet(session, 0))
    world.lose(session, clean=True)
    again = world.lease(world.join(slots=2))
    assert (again.task_id, again.attempt) == (task, 1)
    assert world.status(ran) == Status.DEAD_LETTERED


def test_nacks_of_stopping_workers_are_not_counted():
    """EN-52: a task may meet every worker of a fleet as it stops."""
    world = World()
    task = world.add(spec(retry=ONCE))
    for _ in range(10):
        session = world.join()
        world.step(SlotsSet(session, 0))
        world.nack(session)
    assert world.status(task) == Status.READY


@pytest.mark.parametrize("has_flag", [True, False])
def test_interrupted_attempts_leave_the_budget_whole(has_flag):
    """EN-56: older SDKs say it by their message, which counts only while they drain."""
    world = World()
    task = world.add(spec(retry=ONCE))
    for number in range(1, 6):
        session = world.join()
        lease = world.lease(session)
        assert lease.attempt == number
        if not has_flag:
            world.step(SlotsSet(session, 0))
        world.report(session, Failed(lease.lease, "worker stopped", interrupted=has_flag))
        world.crash()
    world.fail(world.join(), message="worker stopped")
    change = world.ledger.changes[task]
    assert change.status == Status.DEAD_LETTERED
    assert [past.outcome for past in change.history] == ["interrupted"] * 5 + ["failed"]


@pytest.mark.parametrize("protocol", [3, 4])
@pytest.mark.parametrize("timeout", [None, TTL - 1])
def test_retry_goes_to_the_healthy_worker(protocol, timeout):
    """EN-67: although the frozen one has more free slots."""
    world = World()
    world.join(slots=8, protocol=protocol)
    world.add(spec(timeout=timeout))
    healthy = world.join()
    world.advance(TTL + SECOND)
    assert world.lease(healthy).attempt == 2


def test_frozen_worker_gets_nothing_until_it_speaks():
    """EN-67: even if it is the only one, it uses up no more attempts."""
    world = World()
    session = world.join(slots=8)
    task = world.add(spec())
    world.advance(4 * TTL)
    assert world.status(task) == Status.READY
    world.beat(session, world.lease(session).lease)
    assert world.lease_of(task).attempt == 2


def test_a_recovered_attempt_keeps_a_duration_hint_of_zero():
    """It decides the task's urgency and cost if the attempt is given back."""
    world, _, lease, _ = contended(duration_hint=0)
    world.crash()
    assert world.engine._state.tasks.live[lease.task_id].expected == 0
