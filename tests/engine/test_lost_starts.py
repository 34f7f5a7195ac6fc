"""Tasks whose only attempt may be in lost commits, and whose time to start is over."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.api.outbox.admission import _backdated
from cronoq_server.engine.model import SECOND, FailureInfo, MissPolicy, Status
from cronoq_server.stores.forks import Fork, Lineage
from tests.engine.harness import World, spec
from tests.engine.test_schedules import MINUTE, put, stored

DOUBT = FailureInfo("may_have_run")


def fail_over(world, gap, **loss):
    """A leader without workers takes over on another database."""
    lineage = Lineage(forks=(Fork(1, world.wall + gap, "promoted", 1, 1, 1, 2, **loss),))
    world.settings = replace(world.settings, lost_until=lineage.lost_until)
    world.crash(gap)
    world.advance(SECOND)


def end_of(world, task):
    """The committed status and failure."""
    change = world.ledger.changes[task]
    return change.status, change.failure


@pytest.mark.parametrize("loss", [{"lost_commits": 1}, {"is_doubtful": True}])
@pytest.mark.parametrize(
    ("limit", "status"),
    [
        ({"expires_in": SECOND}, Status.MISSED),
        ({"start_in": 0, "on_miss": MissPolicy.SKIP}, Status.MISSED),
        ({"start_in": 0, "on_miss": MissPolicy.FAIL}, Status.FAILED),
    ],
)
def test_a_task_whose_attempt_is_lost_says_that_it_may_have_run(limit, status, loss):
    """Its policy still decides the status."""
    world = World()
    task = world.add(spec(**limit))
    replica = world.ledger.copy()
    world.join()
    assert world.status(task) == Status.RUNNING
    world.ledger = replica
    fail_over(world, MINUTE, **loss)
    assert end_of(world, task) == (status, DOUBT)


def test_occurrences_and_outbox_rows_from_before_the_loss_may_have_run():
    """Although their tasks are created after it."""
    world = World()
    put(world, template=spec(on_miss=MissPolicy.SKIP))
    fail_over(world, stored(world).next_at - world.wall + 10 * SECOND, lost_commits=1)
    row = world.add(_backdated(spec(expires_in=SECOND), world.wall, MINUTE))
    world.advance(SECOND)
    assert end_of(world, stored(world).last_task) == end_of(world, row) == (Status.MISSED, DOUBT)


def test_a_task_that_cannot_have_run_is_plainly_missed():
    """Nothing was lost, or it was due or submitted only afterwards."""
    world = World()
    tasks = [world.add(spec(expires_in=SECOND))]
    fail_over(world, MINUTE)
    tasks.append(world.add(spec(delay=2 * MINUTE, expires_in=3 * MINUTE)))
    fail_over(world, MINUTE, lost_commits=1)
    tasks.append(world.add(spec(not_before=world.wall - MINUTE, expires_in=SECOND)))
    world.advance(3 * MINUTE)
    assert {end_of(world, task) for task in tasks} == {(Status.MISSED, None)}


@pytest.mark.parametrize(
    ("lost_commits", "expiry", "number"), [(0, None, 1), (1, None, 2), (1, MINUTE, 1)]
)
def test_an_attempt_whose_end_may_be_lost_keeps_its_number_to_itself(lost_commits, expiry, number):
    """Its log lines may be stored, and would mix with the next run's. An expiry matters more."""
    world = World()
    session = world.join()
    world.add(spec(expires_in=expiry))
    fail_over(world, SECOND, lost_commits=lost_commits)
    assert world.lease(world.resume(session)).attempt == number


@pytest.mark.parametrize(("lost_commits", "number"), [(0, 1), (1, 2)])
def test_that_number_is_skipped_after_another_leader_change_too(lost_commits, number):
    """The worker had no free slot, so the task was stored as given back."""
    world = World()
    session = world.join()
    world.add(spec())
    fail_over(world, SECOND, lost_commits=lost_commits)
    world.resume(session, slots=0)
    world.crash()
    assert world.lease(world.join()).attempt == number


def test_an_attempt_that_was_given_back_after_the_loss_keeps_its_number():
    """No commit of it was lost."""
    world = World()
    fail_over(world, SECOND, lost_commits=1)
    session = world.join()
    world.add(spec())
    world.resume(session, slots=0)
    world.crash()
    assert world.lease(world.join()).attempt == 1
