"""An attempt does not time out while a report that came in time may be queued."""

import pytest

from cronoq_server.engine import SECOND, HeartbeatsRead, Outcome, Status
from tests.engine.harness import World, spec


@pytest.mark.parametrize(("lag_s", "status"), [(3, Status.RUNNING), (1, Status.RETRYING)])
def test_a_timeout_counts_up_to_the_oldest_queued_report(lag_s, status):
    """Only one that arrived before the timeout holds it up."""
    world = World(checks=False)
    task = world.add(spec(timeout=5 * SECOND))
    world.join()
    world.advance(4 * SECOND)
    world.mono += 2 * SECOND
    world.wall += 2 * SECOND
    world.engine.report_lag = lag_s * SECOND
    world.step()
    assert world.status(task) == status


def test_a_timeout_waits_for_an_unread_stream_but_not_forever():
    """The report may be behind those for which the server has no room."""
    world = World()
    task = world.add(spec(timeout=5 * SECOND))
    session = world.join()
    for _ in range(63):
        assert world.status(task) == Status.RUNNING
        assert world.ledger.changes[task].attempt == 1
        world.step(HeartbeatsRead(session, [], is_assumed=True, age_ms=1, is_unread=True))
        world.advance(2 * SECOND)
    assert world.status(task) != Status.RUNNING


def test_a_resumed_worker_has_time_to_resend_its_result():
    """It may send nothing before the answer to its registration."""
    world = World()
    task = world.add(spec(timeout=5 * SECOND))
    lease = world.lease(session := world.join())
    world.advance(5 * SECOND - 1)
    world.resume(session, lease.lease)
    world.advance(SECOND // 2)
    assert world.status(task) == Status.RUNNING
    world.advance(SECOND // 2)
    assert world.status(task) == Status.RETRYING


def uploading(world: World, session: int, seconds: int) -> None:
    """Lets time pass while the session's stream is busy with uploads."""
    for _ in range(2 * seconds):
        world.step(HeartbeatsRead(session, [], is_unread=True))
        world.advance(SECOND // 2)


def test_a_timeout_waits_until_an_upload_is_over():
    """The result may be behind it."""
    world = World()
    task = world.add(spec(timeout=2 * SECOND))
    uploading(world, world.join(), 5)
    assert world.status(task) == Status.RUNNING
    world.advance(SECOND // 2)
    assert world.status(task) == Status.RETRYING


def test_endless_uploads_do_not_shield_a_handler_that_hangs():
    """A report on a lease from after the timeout shows that no punctual result is left."""
    world = World()
    hanging, early = world.add(spec(timeout=2 * SECOND)), world.add(spec())
    uploading(world, session := world.join(slots=2), 3)
    late = world.add(spec())
    world.complete(session, world.lease_of(early).lease)
    uploading(world, session, 2)
    assert world.status(hanging) == Status.RUNNING
    world.complete(session, world.lease_of(late).lease)
    uploading(world, session, 1)
    assert world.status(hanging) == Status.RETRYING


def test_an_upload_that_never_ends_renews_no_lease():
    """Its worker may be dead."""
    world = World()
    task = world.add(spec(timeout=2 * SECOND))
    uploading(world, world.join(), 30)
    assert world.detail(task).attempts[-1].outcome == Outcome.LEASE_EXPIRED
