"""SC-73: when a schedule returns to the version of a connected worker."""

import pytest
from msgspec.structs import replace

from cronoq_server.engine import effects, events
from cronoq_server.engine.model import SECOND, Declarer, Overlap, ScheduleSpec
from tests.engine.harness import spec
from tests.engine.test_schedule_edits import DAY, Schedules

TTL = 30 * SECOND
OLD = ScheduleSpec("s", "", spec(), every=5 * DAY, is_declared=True, paused_in_code=False)
NEW = replace(OLD, every=7 * DAY)


def connect(world, schedule, may_put=True, scope=None):
    """Connects a worker that has this version."""
    version = events.ScheduleVersion("s", schedule, None, scope, may_put)
    event = replace(world.registration(), schedules=(version,), declarer=Declarer("pod"))
    world.step(event)
    return event.session


def start(world, schedule, **rights):
    """Puts a version, and connects its worker."""
    world.ask(events.PutSchedule(world.call(), schedule, None, schedule.paused_in_code))
    return connect(world, schedule, **rights)


def reverted(new=NEW, old=OLD, **rights):
    """A world in which an old worker has just come and gone."""
    world = Schedules()
    start(world, new, **rights)
    world.lose(start(world, old), clean=True)
    return world


def settled(world):
    """The committed version a while later, and whether it is reported."""
    world.advance(2 * TTL)
    return world.stored().spec, world.ask(events.GetSchedule(world.call(), "s")).has_drifted


def test_one_name_in_two_pools_is_reported():
    """Staging would otherwise stop the schedule of production in silence."""
    world = Schedules()
    start(world, NEW)
    assert not world.ask(events.GetSchedule(world.call(), "s")).is_contested
    connect(world, replace(NEW, template=replace(NEW.template, pool="staging")))
    assert world.ask(events.GetSchedule(world.call(), "s")).is_contested


def test_it_is_restored_once_after_a_lease_ttl():
    """Further workers do not prolong the wait."""
    world = reverted()
    world.advance(TTL - 1)
    connect(world, NEW)
    assert (world.stored().spec, world.wake_at.mono) == (OLD, world.mono + 1)
    assert settled(world) == (NEW, False)
    done = [effect for one in world.taken for effect in one.step.effects]
    assert done.count(effects.ScheduleRestored("default", "s", Declarer("pod"))) == 1


def test_a_rollback_wins_once_the_new_workers_are_gone():
    """The old worker has never restarted, and its version outlives it."""
    world = Schedules()
    old, new = start(world, OLD), start(world, NEW)
    assert settled(world) == (NEW, False)
    for session in new, old:
        world.lose(session)
        assert settled(world) == (OLD, False)


def test_a_failover_neither_causes_nor_prevents_it():
    """The second time, the old worker reconnects first."""
    world = reverted()
    world.crash()
    connect(world, NEW)
    assert settled(world) == (NEW, False)
    world.crash()
    connect(world, OLD)
    world.advance(TTL - 1)
    connect(world, NEW)
    assert settled(world) == (NEW, False)


def test_an_edit_stays_and_is_reported():
    """The put of a 0.5.1 worker looks the same."""
    world, edit = reverted(), replace(OLD, is_declared=False, paused_in_code=None)
    world.put(edit)
    assert settled(world) == (edit, True)
    world.crash()
    connect(world, NEW)
    assert settled(world) == (edit, True)


def test_a_removal_stays():
    """A reconnect does not bring it back either."""
    world = reverted()
    world.ask(events.RemoveSchedule(world.call(), "s"))
    for _ in range(2):
        world.advance(2 * TTL)
        connect(world, NEW)
    assert not world.ledger.schedules


@pytest.mark.parametrize(
    ("old", "new", "operator"),
    [
        (False, False, True),
        (True, False, True),
        (True, True, False),
        (True, False, None),
        (False, True, None),
    ],
)
def test_the_pause_is_the_operators_or_else_that_of_the_code(old, new, operator):
    """Each parameter says whether that party pauses."""
    wanted = replace(NEW, paused_in_code=new)
    world = reverted(wanted, replace(OLD, paused_in_code=old))
    if operator is not None:
        world.pause(operator)
    assert settled(world) == (wanted, False)
    assert world.stored().paused == (new if operator is None else operator)


def test_only_a_version_that_its_worker_could_put_is_restored():
    """It lacks the role or the stored pool, or its own pool is on another shard."""
    assert settled(reverted(may_put=False)) == (OLD, True)
    assert settled(reverted(scope=frozenset({"other"}))) == (OLD, False)
    assert settled(reverted(replace(NEW, template=spec(pool="far")))) == (OLD, True)


def test_a_worker_that_only_names_it_may_have_the_stored_version():
    """So nothing changes until it leaves."""
    world = reverted()
    session = connect(world, None, may_put=False)
    assert settled(world) == (OLD, False)
    world.lose(session)
    assert settled(world) == (NEW, False)


def test_a_payload_that_is_encrypted_anew_does_not_favor_old_code():
    """No worker has the stored bytes."""
    world, again = Schedules(), replace(NEW, template=spec(payload=b"again"))
    world.put(NEW)
    connect(world, again)
    connect(world, OLD)
    assert settled(world) == (again, False)


def test_a_worker_in_a_crash_loop_does_not_starve_an_interval():
    """It puts another interval more often than either is due."""
    world = Schedules()
    start(world, NEW)
    first = world.stored().next_at
    for _ in range(5):
        world.lose(start(world, OLD))
        assert settled(world) == (NEW, False)
        world.run_until(world.wall + 3 * DAY)
    assert world.created() == [first, first + NEW.every]


def test_the_version_of_a_draining_worker_is_not_restored():
    """It would outlast a fleet whose old worker is the slowest to stop."""
    world = Schedules()
    old = start(world, OLD)
    world.step(events.SlotsSet(old, 0))
    world.lose(start(world, NEW), clean=True)
    assert settled(world) == (NEW, False)
    world.step(events.SlotsSet(old, 1))
    assert settled(world) == (OLD, False)


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("arrive", [connect, start])
def test_an_old_worker_does_not_postpone_an_interval(arrive, fails_over):
    """The anchor returns by a restore or by a worker's start, also under another leader."""
    world = Schedules()
    start(world, NEW)
    due = world.stored().next_at
    world.advance(6 * DAY)
    for _ in range(2):
        world.lose(start(world, OLD))
    if fails_over:
        world.crash(SECOND)
    arrive(world, NEW)
    assert settled(world) == (NEW, False)
    assert world.stored().next_at == due


def test_it_follows_the_occurrences_that_wait_for_the_store():
    """SC-32: they are made from the version under which they came due."""
    world = Schedules()
    start(world, replace(NEW, template=spec(key="new")))
    world.finds_keys = False
    world.lose(start(world, replace(OLD, every=TTL - SECOND)), clean=True)
    world.advance(TTL + SECOND)
    world.finds_keys = True
    assert settled(world)[0].every == NEW.every
    assert [row.spec.key.partition("@")[0] for row in world.ledger.rows.values()] == ["s"]


def test_it_does_not_wait_for_occurrences_that_come_due_later():
    """With a store that is slower than the schedule, some occurrence always waits."""
    world = reverted(old=replace(OLD, every=SECOND, overlap=Overlap.ALLOW))
    world.advance(TTL - 4 * SECOND)
    world.finds_keys = False
    for _ in range(10):
        world.advance(2 * SECOND)
        world.find_keys()
    assert world.stored().spec == NEW
