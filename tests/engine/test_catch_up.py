"""Schedules after pauses, outages and wrong clocks, and the bounds of a step."""

import pytest

from cronoq_server.engine.effects import CaughtUpLate
from cronoq_server.engine.events import PauseSchedule
from cronoq_server.engine.model import SECOND, MissPolicy, Overlap, Status
from cronoq_server.engine.schedules.cron import CatchUp
from cronoq_server.engine.schedules.recurring import STEP_OCCURRENCES_MAX
from cronoq_server.engine.tasks.readiness import STEP_TIMERS_MAX
from tests.engine.harness import World, spec
from tests.engine.test_schedules import HOUR, MINUTE, TO_MINUTE, occurrences, put, stored


@pytest.mark.parametrize(
    ("catch_up", "made"), [(CatchUp.NONE, 0), (CatchUp.LATEST, 1), (CatchUp.ALL, 10)]
)
def test_pause_survives_deploys_and_is_caught_up(catch_up: CatchUp, made: int) -> None:
    """EN-124: neither a failover nor a put ends the pause or forgets what it missed."""
    world = World()
    put(world, catch_up=catch_up)
    world.ask(PauseSchedule(world.call(), "s", True))
    world.crash(gap=TO_MINUTE + 9 * MINUTE + 30 * SECOND)
    put(world, catch_up=catch_up)
    assert stored(world).paused
    assert not occurrences(world)
    world.ask(PauseSchedule(world.call(), "s", False))
    world.advance(SECOND)
    assert (len(occurrences(world)), stored(world).skipped) == (made, 10 - made)


@pytest.mark.parametrize(
    ("limits", "is_reported"),
    [
        ({"expires_in": 10 * SECOND}, True),
        ({"deadline_in": 10 * SECOND}, True),
        ({"expires_in": 10 * SECOND, "tolerance": 45 * SECOND, "on_miss": MissPolicy.SKIP}, True),
        ({"expires_in": MINUTE}, False),
        ({"expires_in": 10 * SECOND, "on_miss": MissPolicy.SKIP}, False),
        ({}, False),
    ],
)
def test_an_occurrence_caught_up_after_its_limits_is_reported(limits, is_reported) -> None:
    """The limits count from its creation, so it runs."""
    world = World()
    put(world, template=spec(**limits))
    world.crash(gap=TO_MINUTE + 30 * SECOND)
    world.advance(SECOND)
    effects = [effect for taken in world.taken for effect in taken.step.effects]
    assert (CaughtUpLate("s") in effects) == is_reported


def test_a_punctual_occurrence_is_not_reported() -> None:
    """Even if it must start at once."""
    world = World()
    put(world, template=spec(expires_in=0))
    world.crash(gap=TO_MINUTE + SECOND // 2)
    world.advance(SECOND)
    assert stored(world).last_task
    assert not [taken for taken in world.taken if CaughtUpLate("s") in taken.step.effects]


def test_a_pause_is_no_lag() -> None:
    """Else each resume would raise the alert about late occurrences."""
    world = World()
    put(world)
    world.ask(PauseSchedule(world.call(), "s", True))
    world.advance(TO_MINUTE + 30 * SECOND)
    world.ask(PauseSchedule(world.call(), "s", False))
    world.advance(SECOND)
    assert len(occurrences(world)) == 1
    assert world.engine._state.capacity.pools["default"].quality.lagged.spread().total <= SECOND


def test_put_ends_the_pause_that_a_put_began() -> None:
    """EN-124: unless an operator has paused it as well."""
    world = World()
    put(world, paused=True)
    put(world)
    assert not stored(world).paused
    put(world, paused=True)
    world.ask(PauseSchedule(world.call(), "s", True))
    put(world)
    assert stored(world).paused


def test_all_missed_occurrences_run_one_after_the_other() -> None:
    """SC-49: with the default overlap, through a failover and despite failures."""
    world = World()
    put(world, catch_up=CatchUp.ALL)
    world.crash(gap=TO_MINUTE + 4 * MINUTE + 30 * SECOND)
    world.advance(MINUTE)
    world.crash()
    session = world.join(slots=9)
    keys = []
    while world.out.get(session):
        keys.append(world.lease(session).spec.key)
        world.fail(session, permanent=True)
    assert keys == sorted(set(keys))
    assert (len(keys), stored(world).skipped) == (6, 0)


@pytest.mark.parametrize("tolerance", [SECOND, 2 * MINUTE, HOUR])
def test_a_long_tolerance_loses_no_occurrence_of_an_outage(tolerance: int) -> None:
    """SC-49: those that are still on time do not skip each other."""
    world = World()
    put(world, catch_up=CatchUp.ALL, template=spec(tolerance=tolerance))
    world.crash(gap=TO_MINUTE + 2 * MINUTE + 30 * SECOND)
    session = world.join(slots=9)
    assert (len(occurrences(world)), stored(world).skipped) == (3, 0)
    for made in occurrences(world):
        assert (len(world.out[session]), world.lease(session).spec.key) == (1, made.key)
        world.complete(session)


@pytest.mark.parametrize("most", [1, 2, 100])
def test_a_long_tolerance_loses_no_occurrence_behind_a_backlog(most: int) -> None:
    """SC-49: neither those beyond `catch_up_max` nor one that comes due meanwhile."""
    world = World(catch_up_max=most)
    put(world, catch_up=CatchUp.ALL, template=spec(tolerance=HOUR))
    world.crash(gap=TO_MINUTE + 2 * MINUTE + 30 * SECOND)
    world.advance(MINUTE)
    assert (len(occurrences(world)), stored(world).skipped) == (4, 0)
    session = world.join()
    for _ in range(3):
        world.complete(session)
    world.advance(30 * SECOND)
    assert stored(world).skipped == 1


@pytest.mark.parametrize("most", [1, 2, 100])
@pytest.mark.parametrize("tolerance", [SECOND, 2 * MINUTE, HOUR])
def test_latest_does_not_skip_an_occurrence_for_an_older_one(tolerance: int, most: int) -> None:
    """SC-42: only one can run under overlap `skip`, and it is the newest."""
    world = World(catch_up_max=most)
    put(world, template=spec(tolerance=tolerance))
    world.crash(gap=TO_MINUTE + 4 * MINUTE)
    newest = world.wall
    world.advance(SECOND)
    assert [made.start_at for made in occurrences(world)] == [newest]
    assert stored(world).skipped == 4


def test_latest_still_records_a_miss_beside_an_occurrence_on_time() -> None:
    """SC-42: one that its miss policy ends at once displaces nothing."""
    world = World()
    put(world, template=spec(on_miss=MissPolicy.SKIP))
    world.crash(gap=TO_MINUTE + 4 * MINUTE)
    world.step()
    assert [world.status(made.key) for made in occurrences(world)] == [Status.MISSED, Status.READY]


def test_schedule_goes_on_after_a_leader_whose_clock_was_ahead() -> None:
    """EN-123: it is not silent until the true time has caught up."""
    world = World()
    put(world, overlap=Overlap.ALLOW)
    world.jump_wall(24 * HOUR)
    before = len(occurrences(world))
    world.crash(gap=-24 * HOUR)
    world.advance(3 * MINUTE)
    assert len(occurrences(world)) == before + 3


def test_occurrence_made_early_is_not_repeated_when_its_key_is_forgotten() -> None:
    """EN-123: a nightly job runs once, though the clock passes its instant twice."""
    world = World(key_retention=SECOND)
    put(world, cron="0 0 * * *")
    world.jump_wall(stored(world).next_at - world.wall)
    world.complete(world.join())
    world.crash(gap=-HOUR)
    world.leap(MINUTE)
    world.advance(2 * HOUR)
    assert len(occurrences(world)) == 1


def test_catching_up_is_spread_over_steps() -> None:
    """SC-50: a punctual schedule does not wait for it, and a failover in the middle loses none."""
    world = World(checks=False)
    for number in range(20):
        put(world, f"s{number}", catch_up=CatchUp.ALL)
    world.crash(gap=TO_MINUTE + 179 * MINUTE + 30 * SECOND)
    world.finds_keys = False
    put(world, "punctual", cron="* * * * * *")
    world.step(*world.keys_found())
    world.leap(SECOND)
    assert any(made.key.startswith("punctual") for made in occurrences(world))
    assert 180 < len(occurrences(world)) < 10 * 180
    world.finds_keys = True
    world.crash()
    world.advance(SECOND // 2)
    assert len(occurrences(world)) == 20 * 180 + 1
    assert max(len(each.step.mutations) for each in world.taken) < STEP_OCCURRENCES_MAX + 200


def test_expiries_are_spread_over_steps_and_nothing_expired_starts() -> None:
    """EN-06: a worker that joins in the middle gets only the task that is still wanted."""
    world = World(checks=False)
    expiring = world.add(*[spec(expires_in=SECOND)] * (2 * STEP_TIMERS_MAX + 5))
    wanted = world.add(spec())
    assert len(world.leap(MINUTE).mutations) == STEP_TIMERS_MAX
    session = world.join(slots=9)
    world.advance(SECOND)
    assert world.lease(session).task_id == wanted
    assert world.status(expiring[-1]) == Status.MISSED


def test_occurrence_is_skipped_while_memory_is_overdrawn() -> None:
    """SC-51: a schedule without a worker does not fill the server for ever."""
    world = World(max_memory_bytes=50_000)
    put(world, overlap=Overlap.ALLOW, catch_up=CatchUp.NONE)
    world.advance(TO_MINUTE + 199 * MINUTE)

    assert 0 < stored(world).skipped == 200 - len(occurrences(world))
    assert "memory" in stored(world).skip_reason
