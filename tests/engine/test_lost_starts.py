"""Tasks whose only attempt may be in lost commits, and whose time to start is over."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.api.outbox.admission import _backdated
from cronoq_server.engine.events import Resume
from cronoq_server.engine.model import SECOND, FailureInfo, MissPolicy, RetryPolicy, Status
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
    ("lost_commits", "expiry", "number"),
    [(0, None, 1), (0, MINUTE, 1), (1, None, 2), (1, MINUTE, 2)],
)
def test_an_attempt_whose_end_may_be_lost_keeps_its_number_to_itself(lost_commits, expiry, number):
    """Its log lines may be stored, and would mix with the next run's."""
    world = World()
    session = world.join()
    world.add(spec(expires_in=expiry))
    fail_over(world, SECOND, lost_commits=lost_commits)
    assert world.lease(world.resume(session)).attempt == number


@pytest.mark.parametrize(("expiry", "prefetch"), [(None, 0), (MINUTE, 0), (None, 1)])
@pytest.mark.parametrize(("lost_commits", "number"), [(0, 1), (1, 2)])
def test_that_number_is_skipped_after_another_leader_change_too(
    lost_commits, number, expiry, prefetch
):
    """The worker had no free slot, so the task was stored as given back."""
    world = World()
    session = world.join()
    world.add(spec(expires_in=expiry))
    fail_over(world, SECOND, lost_commits=lost_commits)
    resume = Resume(b"token-%d" % session, ())
    world.step(replace(world.registration(0, protocol=8, resume=resume), prefetch=prefetch))
    world.crash()
    assert world.lease(world.join()).attempt == number


@pytest.mark.parametrize("expiry", [None, MINUTE])
def test_an_attempt_that_was_given_back_after_the_loss_keeps_its_number(expiry):
    """No commit of it was lost."""
    world = World()
    fail_over(world, SECOND, lost_commits=1)
    session = world.join()
    world.add(spec(expires_in=expiry))
    world.resume(session, slots=0)
    world.crash()
    assert world.lease(world.join()).attempt == 1


LIMITS = [
    {"expires_in": 10 * SECOND},
    {"start_in": 0, "tolerance": 10 * SECOND, "on_miss": MissPolicy.SKIP},
]


def leased_again(limit):
    """A world, a task whose first end may be lost, the first session and the next lease."""
    world = World()
    session = world.join()
    task = world.add(spec(retry=RetryPolicy(max_attempts=1), **limit))
    fail_over(world, SECOND, lost_commits=1)
    lease = world.lease(world.resume(session))
    assert lease.attempt == 2
    return world, task, session, lease


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("crashes", [0, 1, 2])
def test_a_start_limit_outlasts_a_skipped_number(limit, crashes):
    """Neither lease may have reached the worker, so the task must not start late."""
    world, task, session, lease = leased_again(limit)
    assert lease.send_by == world.view(task).created_at + 10 * SECOND
    for _ in range(crashes):
        world.crash()
    world.jump_wall(MINUTE)
    world.resume(session)
    assert end_of(world, task) == (Status.MISSED, DOUBT)
    assert world.view(task).attempt == 0


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("crashes", [0, 1])
def test_a_skipped_number_leaves_the_budget_as_it_is(limit, crashes):
    """Also if the next lease comes back unused. That was after the loss, so its number stays."""
    world, task, session, _ = leased_again(limit)
    for _ in range(crashes):
        world.crash()
    assert world.lease(world.resume(session)).attempt == world.view(task).attempts_max == 2


@pytest.mark.parametrize("limit", LIMITS)
def test_a_second_lost_end_skips_a_second_number(limit):
    """The limit still holds for the third lease."""
    world, task, session, _ = leased_again(limit)
    fail_over(world, SECOND, lost_commits=1)
    assert world.lease(world.resume(session)).attempt == world.view(task).attempts_max == 3
    world.jump_wall(MINUTE)
    world.resume(session)
    assert end_of(world, task) == (Status.MISSED, DOUBT)


@pytest.mark.parametrize("limit", LIMITS)
def test_a_rejection_after_a_skipped_number_lifts_the_limit(limit):
    """A handler was called in time, as in any first attempt."""
    world, task, session, lease = leased_again(limit)
    world.nack(world.resume(session, lease.lease), lease.lease)
    other = world.join()
    world.crash()
    world.jump_wall(MINUTE)
    assert world.lease(world.resume(other)).task_id == task
