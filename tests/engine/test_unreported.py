"""Attempts that a draining worker leaves unreported when it closes its session (EN-61)."""

import pytest

from cronoq_server.engine import SECOND, Outcome, RetryPolicy, Status
from cronoq_server.engine.events import SlotsSet
from tests.engine.harness import World, spec

ONCE = RetryPolicy(1, SECOND, 1.0, SECOND, jitter=False)
TWICE = RetryPolicy(2, SECOND, 1.0, SECOND, jitter=False)


def say_goodbye(world: World, session: int, *named: int) -> None:
    """WP-46: the stream has broken, and the worker resumes only to close its session."""
    world.lose(session)
    world.lose(world.resume(session, *named, slots=0), clean=True)


def test_a_report_that_never_got_through_uses_no_attempt():
    """It was behind uploads when the drain ended."""
    world = World()
    task = world.add(spec(retry=TWICE))
    for number in (1, 2, 3):
        session = world.join()
        world.advance(1)
        lease = world.lease(session)
        assert lease.attempt == number
        say_goodbye(world, session, lease.lease)
    assert [past.outcome for past in world.detail(task).attempts] == [Outcome.WORKER_LOST] * 3


def test_a_task_with_one_attempt_does_not_run_again():
    """Its handler may have finished."""
    world = World()
    task = world.add(spec(retry=ONCE))
    lease = world.lease(session := world.join())
    say_goodbye(world, session, lease.lease)
    assert world.status(task) == Status.DEAD_LETTERED


def test_a_half_close_during_a_drain_uses_no_attempt():
    """Node sends one when it cancels a stream, while its handlers go on."""
    world = World()
    world.add(spec(retry=TWICE))
    for number in (1, 2, 3):
        session = world.join()
        world.advance(1)
        lease = world.lease(session)
        assert lease.attempt == number
        world.beat(session, lease.lease)
        world.step(SlotsSet(session, 0))
        world.lose(session, clean=True)


@pytest.mark.parametrize("is_aborted", [False, True])
def test_its_handler_keeps_its_sequence_for_a_lease_ttl(is_aborted):
    """The lost report may have said that the handler did not stop."""
    world = World()
    first = world.add(spec(sequence="a"))
    lease = world.lease(session := world.join())
    world.add(spec(sequence="a"))
    if is_aborted:
        world.cancel(first)
    say_goodbye(world, session, lease.lease)
    other = world.join()
    world.advance(29 * SECOND)
    assert not world.out.get(other)
    world.advance(SECOND)
    assert world.out.get(other)


def test_a_lease_that_never_arrived_is_offered_again_at_once():
    """It was written into a stream that had broken."""
    world = World()
    task = world.add(spec(retry=ONCE))
    say_goodbye(world, world.join())
    assert world.status(task) == Status.READY
    assert world.lease(world.join()).attempt == 1
