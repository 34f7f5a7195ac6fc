"""Open alerts, lost workers, and what a task is told when its pool's workers are silent."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine import SECOND, ErrorReason, OpenAlert, events
from cronoq_server.engine.insight import silent
from cronoq_server.engine.model import PoolSettings, Status
from cronoq_server.engine.workers import lost
from tests.engine.harness import World, spec

BEHIND = OpenAlert("a1", "pool_behind", "warning", "Pool mail is behind", "mail", since=7)
TURN = "its tenant's turn: other tenants hold the slots"
SILENT = "pool default: a worker does not respond"


def set_alert(world: World, is_open: bool, pool: str = "default"):
    """Fires or clears the alert."""
    task = spec("alert", pool, sequence="alert-a1")
    return world.ask(events.SetAlert(world.call(), BEHIND, is_open, task))


def test_an_alert_changes_once_across_failovers() -> None:
    """EN-310. The task that clears it waits for the one that fired it."""
    world = World()
    assert not set_alert(world, False).changed
    for is_open, expected in ((True, (BEHIND,)), (False, ())):
        assert set_alert(world, is_open).changed
        world.crash()
        assert world.ask(events.ListAlerts(world.call())) == expected
        assert not set_alert(world, is_open).changed
    (pool,) = world.snapshot().pools
    assert (pool.by_status[Status.READY], pool.by_status[Status.BLOCKED]) == (1, 1)


def test_an_open_alert_fires_again_with_a_later_start() -> None:
    """EN-310. The new row replaces the old one, so a failover does not repeat it."""
    world, later = World(), replace(BEHIND, since=8)
    set_alert(world, True)
    for is_new in (True, False):
        done = world.ask(events.SetAlert(world.call(), later, True, spec("alert")))
        assert done.changed == is_new
        world.crash()
    assert world.ask(events.ListAlerts(world.call())) == (later,)


def test_an_open_alert_escalates_once() -> None:
    """EN-310. The severity is stored, so a failover does not repeat the escalation."""
    world, critical = World(), replace(BEHIND, severity="critical")
    set_alert(world, True)
    for alert, is_new in ((critical, True), (critical, False), (BEHIND, False)):
        done = world.ask(events.SetAlert(world.call(), alert, True, spec("alert")))
        assert done.changed == is_new
        world.crash()
    assert world.ask(events.ListAlerts(world.call())) == (critical,)


def test_an_alert_without_room_stays_as_it_was() -> None:
    """EN-310. The server's bound does not apply, and the pool's does."""
    world = World(PoolSettings("default"), PoolSettings("few", max_pending=1), max_pending_total=1)
    world.add(spec())
    assert set_alert(world, True, "nowhere").reason is ErrorReason.POOL_UNKNOWN
    assert set_alert(world, True, "few").changed
    assert set_alert(world, False, "few").reason is ErrorReason.QUEUE_FULL
    assert world.ask(events.ListAlerts(world.call())) == (BEHIND,)


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_silent_worker_is_not_blamed_on_fair_share(is_connected: bool) -> None:
    """Whether its connection broke or its heartbeats stopped, and with or without a tenant."""
    world = World(PoolSettings("default", fair_share=True))
    world.add(spec(tenant="big"), spec(tenant="big"))
    session = world.join(2)
    small, plain = world.add(spec(tenant="small"), spec())
    assert TURN in world.view(small).waiting_for
    if is_connected:
        world.advance(15 * SECOND)
    else:
        world.lose(session)
    for task in (small, plain):
        assert SILENT in world.view(task).waiting_for
        assert TURN not in world.view(task).waiting_for


def test_many_workers_are_counted_once_a_second(monkeypatch) -> None:
    """Otherwise each look at a ready task would visit all sessions."""
    monkeypatch.setattr(silent, "FEW_SESSIONS", 1)
    world = World()
    world.add(spec(), spec())
    session, _ = world.join(), world.join()
    task = world.add(spec())
    assert SILENT not in world.view(task).waiting_for
    world.lose(session)
    assert SILENT not in world.view(task).waiting_for
    world.advance(silent.REUSED_FOR)
    assert SILENT in world.view(task).waiting_for


def test_a_lost_worker_is_shown_until_it_returns_or_for_an_hour() -> None:
    """One that says goodbye is not lost."""
    world = World()

    def shown() -> list[tuple[int, int]]:
        return [(one.attempts, one.leases) for one in world.snapshot().pools[0].lost_workers]

    world.lose(world.join(), clean=True)
    world.add(spec())
    session = world.join()
    lease = world.lease(session).lease
    world.lose(session)
    assert shown() == [(1, 1)]
    session = world.resume(session, lease)
    assert shown() == []
    world.lose(session)
    world.advance(60 * SECOND)
    assert shown() == [(1, 0)]
    world.advance(lost.KEPT)
    assert shown() == []


def test_idle_losses_do_not_push_out_a_busy_one() -> None:
    """The list is bounded."""
    world = World()
    world.add(spec())
    for _ in range(lost.POOL_MAX + 5):
        world.lose(world.join())
    shown = world.snapshot().pools[0].lost_workers
    assert [one.attempts for one in shown] == [1] + [0] * (lost.POOL_MAX - 1)


def test_a_worker_that_froze_before_it_was_lost_was_not_idle() -> None:
    """Its attempts count although their leases have expired."""
    world = World()
    world.add(spec(), spec())
    session = world.join(2)
    world.advance(60 * SECOND)
    world.lose(session)
    (shown,) = world.snapshot().pools[0].lost_workers
    assert (shown.attempts, shown.leases) == (2, 0)
