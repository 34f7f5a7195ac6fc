"""How steps renew a task's attempt budget, and steps with their own retry policy."""

from __future__ import annotations

import pytest

from cronoq_server.engine.effects import LastAttempt
from cronoq_server.engine.events import Failed, StepRetry
from cronoq_server.engine.model import SECOND, RetryPolicy, Status
from tests.engine.journals import DONE, OPEN, Journals

MINUTE = 60 * SECOND


def start(max_attempts):
    """A task with this budget on a worker of protocol 6."""
    return Journals().start(protocol=6, retry=RetryPolicy(max_attempts=max_attempts))


def fail(world, **fields):
    """The attempt fails, and the backoff passes."""
    world.report(world.worker, Failed(world.held, "broken", **fields))
    if world.status(world.task) == Status.RETRYING:
        world.leap(world.view(world.task).next_run_at - world.wall)


def test_ten_steps_that_each_fail_once_succeed():
    """EN-175."""
    world = start(2)
    for index in range(10):
        fail(world, place=f"step:{index}")
        world.record(str(index))

    assert (world.status(world.task), world.view(world.task).attempt) == (Status.RUNNING, 11)


def test_progress_before_a_failover_counts():
    """EN-175."""
    world = start(2)
    fail(world)
    world.record("charge")
    world.fail_over()
    world.advance(MINUTE)

    assert world.view(world.task).attempt == 3


def test_failing_at_the_same_place_renews_nothing():
    """EN-175."""
    world = start(3)
    for attempt in range(3):
        world.record(f"note-{attempt}")
        fail(world, place="step:charge")

    assert world.status(world.task) == Status.DEAD_LETTERED


def test_one_attempt_means_that_nothing_runs_twice():
    """EN-175."""
    world = start(1)
    assert world.lease(world.worker).last_attempt == LastAttempt(renewable=False)
    world.record("charge")
    fail(world, place="step:ship")

    assert world.status(world.task) == Status.DEAD_LETTERED


def test_lease_says_what_would_renew_a_last_attempt():
    """EN-175."""
    world = start(2)
    assert world.lease(world.worker).last_attempt is None
    world.record("charge")
    fail(world, place="step:ship")

    assert world.lease(world.worker).last_attempt == LastAttempt(True, "step:ship")


def failed_try(world, tries, **fields):
    """A step with its own policy fails; returns the backoff."""
    world.record("charge", failure="busy", tries=tries, will_retry=True)
    policy = RetryPolicy(max_attempts=5, initial_backoff=10 * SECOND, jitter=False)
    world.report(
        world.worker, Failed(world.held, "busy", step_retry=StepRetry(policy, tries), **fields)
    )
    wait = world.view(world.task).next_run_at - world.wall
    world.leap(wait)
    return wait


@pytest.mark.parametrize(("asked", "given"), [(SECOND, 10 * SECOND), (MINUTE, MINUTE)])
def test_delay_of_another_step_only_lengthens_the_backoff(asked, given):
    """EN-45."""
    assert failed_try(start(1), 1, retry_after=asked, keeps_backoff=True) == given


def test_tries_count_against_the_step_and_use_its_backoff():
    """EN-176."""
    world = start(1)

    assert [failed_try(world, tries) // SECOND for tries in (1, 2, 3)] == [10, 20, 40]
    (entry,) = world.lease(world.worker).entries
    assert (entry.state, entry.tries) == (OPEN, 3)
    world.record("charge", b"paid", tries=4)
    assert world.entries() == {"charge": (DONE, b"paid")}


def test_crash_counts_against_the_task_and_a_redrive_resets_the_tries():
    """EN-176."""
    world = start(1)
    failed_try(world, 1)
    world.lose(world.worker, clean=True)
    assert world.status(world.task) == Status.DEAD_LETTERED

    world.redrive()
    assert world.entries() == {}


@pytest.mark.parametrize(("will_retry", "protocol"), [(False, 5), (True, 6)])
def test_only_new_features_need_new_workers(will_retry, protocol):
    """EN-170."""
    world = start(3)
    world.record("charge", failure="busy", tries=1, will_retry=will_retry)
    world.lose(world.worker, clean=True)
    world.leap(MINUTE)
    workers = {version: world.join(protocol=version) for version in (4, 5, 6)}

    assert world.lease(workers[protocol]).task_id == world.task
