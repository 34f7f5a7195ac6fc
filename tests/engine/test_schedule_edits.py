"""No edit of a schedule repeats an occurrence, or loses one without counting it."""

from __future__ import annotations

import random
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from cronoq_server.engine import effects, events, parse_cron, schedule_warnings
from cronoq_server.engine.model import SECOND, Overlap, PoolSettings, ScheduleSpec, Supersede
from cronoq_server.engine.mutations import ChildLinked, StoredSchedule
from cronoq_server.engine.schedules.cron import Calendar, CatchUp, Fold, Gap, occurrence_key
from tests.engine.harness import WALL_ZERO, World, spec
from tests.seeds import seeds

HOUR = 3600 * SECOND
DAY = 24 * HOUR
MIDNIGHT = WALL_ZERO + -WALL_ZERO % DAY
BERLIN = ZoneInfo("Europe/Berlin")


class Schedules(World):
    """A world that forgets the key of an occurrence at once, so that keys hide no repetition."""

    def __init__(self, **settings: Any) -> None:
        pools = (PoolSettings("default"), PoolSettings("other"))
        super().__init__(*pools, checks=False, key_retention=1, **settings)

    def put(self, schedule: ScheduleSpec) -> None:
        """Puts a schedule that must be accepted."""
        calendar = parse_cron(schedule.cron, schedule.zone) if schedule.cron else None
        assert calendar is None or isinstance(calendar, Calendar)
        assert self.ask(events.PutSchedule(self.call(), schedule, calendar)) == effects.Done(True)

    def pause(self, paused: bool, name: str = "s") -> None:
        """Pauses or resumes a schedule."""
        self.ask(events.PauseSchedule(self.call(), name, paused))

    def run_until(self, wall: int) -> None:
        """Steps whenever a schedule is due, and ends the occurrences."""
        while True:
            self.leap(max(1, min(wall, self.wake_at.wall) - self.wall))
            live = [task for task in self.ledger.rows if task not in self.ledger.ends]
            self.step(*(events.Cancel(self.call(), task) for task in live))
            if self.wall >= wall and self.wake_at.wall > self.wall:
                self.leap(2)
                return

    def created(self) -> list[int]:
        """The nominal instant of each occurrence."""
        keys = (row.spec.key for row in self.ledger.rows.values())
        return [instant(key.partition("@")[2]) for key in keys]

    def local_times(self) -> list[str]:
        """Those instants in Berlin."""
        times = (datetime.fromtimestamp(at // SECOND, BERLIN) for at in self.created())
        return [time.strftime("%m-%d %H:%M") for time in times]

    def stored(self, name: str = "s") -> StoredSchedule:
        """A schedule as it was committed."""
        return self.ledger.schedules[name]


def instant(text: str) -> int:
    """Unix nanoseconds of a time in ISO 8601."""
    return round(datetime.fromisoformat(text).timestamp() * 1000) * 1_000_000


def daily(name: str = "s", **fields: Any) -> ScheduleSpec:
    """A schedule at midnight."""
    return ScheduleSpec(name, "0 0 * * *", spec(), **fields)


@pytest.mark.parametrize("is_old_row", [False, True])
@pytest.mark.parametrize(("before", "after"), [(0, 6), (6, 0), (6, 3), (3, 12)])
def test_edit_of_the_jitter_creates_each_occurrence_once(
    before: int, after: int, is_old_row: bool
) -> None:
    """SC-70: 20 schedules, two hours after midnight; also if an older server stored them."""
    world = Schedules()
    names = [f"s{number}" for number in range(20)]
    for name in names:
        world.put(daily(name, jitter=before * HOUR, catch_up=CatchUp.NONE))
    world.run_until(MIDNIGHT + 2 * HOUR)
    if is_old_row:
        rows = world.ledger.schedules
        rows.update({name: replace(row, nominal_at=None) for name, row in rows.items()})
        world.crash()

    for name in names:
        world.put(daily(name, jitter=after * HOUR, catch_up=CatchUp.NONE))
    world.crash()
    world.run_until(MIDNIGHT + max(2, after) * HOUR + SECOND)

    keys = sorted(row.spec.key for row in world.ledger.rows.values())
    assert keys == sorted(occurrence_key(name, MIDNIGHT) for name in names)
    assert not any(world.stored(name).skipped for name in names)


def test_new_schedule_has_no_occurrence_before_it_was_put() -> None:
    """SC-70: otherwise removing it and putting it with jitter would repeat one."""
    world = Schedules()
    world.run_until(MIDNIGHT + SECOND)
    world.put(daily(jitter=6 * HOUR))
    world.run_until(MIDNIGHT + DAY + 6 * HOUR)

    assert world.created() == [MIDNIGHT + DAY]


def test_edit_during_a_pause_keeps_what_was_missed() -> None:
    """SC-71: the occurrences keep their old instants."""
    world = Schedules()
    world.put(daily(catch_up=CatchUp.ALL))
    world.pause(True)
    world.run_until(MIDNIGHT + DAY + 5 * HOUR)
    world.put(replace(daily(catch_up=CatchUp.ALL), cron="0 3 * * *"))
    world.run_until(MIDNIGHT + 2 * DAY + 5 * HOUR)
    world.pause(False)
    world.run_until(world.wall)

    assert world.created() == [MIDNIGHT, MIDNIGHT + DAY, MIDNIGHT + 2 * DAY + 3 * HOUR]


def test_waiting_occurrence_beyond_a_new_end_is_counted() -> None:
    """SC-71."""
    world = Schedules()
    world.put(daily(jitter=6 * HOUR))
    world.run_until(MIDNIGHT + SECOND)
    world.put(daily(jitter=6 * HOUR, end_at=MIDNIGHT - 1))

    assert (world.created(), world.stored().skipped, world.stored().next_at) == ([], 1, None)
    assert "an edit" in world.stored().skip_reason


@pytest.mark.parametrize("is_paused", [False, True])
def test_backfilled_occurrence_is_not_created_again(is_paused: bool) -> None:
    """SC-72: it was waiting for its jitter, or for the end of a pause."""
    world = Schedules()
    world.put(daily(jitter=0 if is_paused else 6 * HOUR))
    world.pause(is_paused)
    world.run_until(MIDNIGHT + SECOND)
    world.ask(events.BackfillSchedule(world.call(), "s", MIDNIGHT, world.wall))
    world.run_until(world.wall)
    world.pause(False)
    world.run_until(MIDNIGHT + 12 * HOUR)

    assert (world.created(), world.stored().skipped) == ([MIDNIGHT], 0)


PERIODS = {"*/5 * * * * *": 5, "*/12 * * * * *": 12, "*/30 * * * * *": 30, "* * * * *": 60}
"""Expressions that are due at each multiple of so many seconds, in every zone used here."""


def random_edit(rng: random.Random, old: ScheduleSpec, wall: int) -> ScheduleSpec:
    """Changes up to three settings."""
    near = wall // SECOND * SECOND + rng.randint(-40, 40) * SECOND
    edits: list[dict[str, Any]] = [
        {"cron": rng.choice(list(PERIODS)), "every": 0},
        {"cron": "", "every": rng.choice((7, 20, 45)) * SECOND},
        {"jitter": rng.choice((0, 4, 11, 29, 59)) * SECOND},
        {"jitter": rng.choice((0, 4, 11, 29, 59)) * SECOND},
        {"zone": rng.choice(("UTC", "Europe/Berlin", "Asia/Kolkata"))},
        {"start_at": rng.choice((None, near))},
        {"end_at": rng.choice((None, None, near))},
        {"gap": rng.choice(list(Gap)), "fold": rng.choice(list(Fold))},
        {"both_days": not old.both_days},
        {"catch_up": rng.choice(list(CatchUp))},
        {"overlap": rng.choice((Overlap.SKIP, Overlap.ALLOW, Overlap.QUEUE))},
        {"template": spec(pool=rng.choice(("default", "other")), key=rng.choice(("", "k")))},
    ]
    for fields in rng.sample(edits, rng.randrange(4)):
        old = replace(old, **fields)
    return old


def nominal_instants(schedule: ScheduleSpec, anchor: int, after: int, until: int) -> list[int]:
    """The model: tries every second."""
    period = schedule.every // SECOND or PERIODS[schedule.cron]
    origin = (schedule.start_at or anchor) // SECOND if schedule.every else 0
    return [
        second * SECOND
        for second in range(after // SECOND + 1, until // SECOND + 1)
        if (second - origin) % period == 0
        and (schedule.start_at or 0) <= second * SECOND <= (schedule.end_at or until)
    ]


@pytest.mark.parametrize("seed", seeds(60, short=20))
def test_every_occurrence_is_created_once_or_counted(seed: int) -> None:
    """SC-70, SC-71: under random edits of every setting, with pauses and failovers in half."""
    rng = random.Random(seed)
    is_calm = seed % 2 == 0
    world = Schedules(catch_up_max=rng.choice((2, 1000)))
    current = ScheduleSpec("s", "*/12 * * * * *", spec(), overlap=Overlap.ALLOW)
    expected: list[int] = []
    has_cause_to_skip = not is_calm
    world.put(current)
    put_at = anchor = world.wall
    for _ in range(25):
        wait = rng.choice((0, 1, rng.randrange(40) * SECOND, rng.randrange(40 * SECOND)))
        if not is_calm and rng.random() < 0.3:
            world.crash(gap=wait)
        elif wait:
            world.run_until(world.wall + wait)
        if not is_calm and rng.random() < 0.3:
            world.pause(rng.random() < 0.5)
        edited = random_edit(rng, current, world.wall)
        if is_calm and seed % 4 == 0:
            edited = replace(edited, overlap=Overlap.ALLOW, start_at=None, end_at=None)
        elif edited != current:
            has_cause_to_skip = True
        expected += nominal_instants(current, anchor, put_at, world.wall)
        anchor = anchor if edited.every == current.every else world.wall
        current, put_at = edited, world.wall
        world.put(current)
    world.put(replace(current, end_at=world.wall))
    world.pause(False)
    world.run_until(world.wall + HOUR)

    created = world.created()
    assert created == sorted(set(created))
    assert set(created) <= set(expected)
    assert len(created) + world.stored().skipped == len(expected)
    assert has_cause_to_skip or created == expected


def fortnightly(**fields: Any) -> ScheduleSpec:
    """Every 14 days from 09:00 in Berlin, two weeks before the clocks go forward."""
    start_at = instant("2024-03-18T09:00+01:00")
    return ScheduleSpec(
        "s", "", spec(), "Europe/Berlin", **{"every": 14 * DAY, "start_at": start_at, **fields}
    )


def test_interval_of_days_keeps_its_local_time() -> None:
    """SC-65: also under the next leader, which counts what it has missed."""
    world = Schedules()
    world.put(fortnightly())
    world.run_until(instant("2024-04-02T00:00Z"))
    world.crash(gap=instant("2024-11-01T00:00Z") - world.wall)
    world.run_until(world.wall)

    assert world.local_times() == ["03-18 09:00", "04-01 09:00", "10-28 09:00"]
    assert world.stored().skipped == 14
    assert not schedule_warnings(world.stored())


@pytest.mark.parametrize(("gap", "times"), [(Gap.RUN_AFTER, ["03-31 03:00"]), (Gap.SKIP, [])])
def test_interval_of_days_follows_gap(gap: Gap, times: list[str]) -> None:
    """SC-65."""
    world = Schedules()
    world.put(fortnightly(every=DAY, start_at=instant("2024-03-30T02:30+01:00"), gap=gap))
    world.run_until(instant("2024-04-02T00:00Z"))

    assert world.local_times() == ["03-30 02:30", *times, "04-01 02:30"]


@pytest.mark.parametrize(
    ("offset", "fold", "count"),
    [("+01:00", Fold.FIRST, 1), ("+01:00", Fold.LAST, 0), ("+02:00", Fold.FIRST, 0)],
)
def test_start_that_fold_leaves_out_gets_a_warning(offset: str, fold: Fold, count: int) -> None:
    """SC-65."""
    world = Schedules()
    world.put(fortnightly(start_at=instant(f"2024-10-27T02:30{offset}"), fold=fold))

    assert len(schedule_warnings(world.stored())) == count


def test_stored_interval_of_days_keeps_its_timing() -> None:
    """SC-65: also when its application puts it again; it has a warning instead."""
    world = Schedules()
    world.put(fortnightly())
    world.ledger.schedules["s"] = replace(world.stored(), counts_local_days=False, nominal_at=None)
    world.crash()
    world.put(fortnightly(catch_up=CatchUp.ALL))
    world.run_until(instant("2024-04-02T00:00Z"))

    assert world.local_times() == ["03-18 09:00", "04-01 10:00"]
    assert "Europe/Berlin" in schedule_warnings(world.stored())[0]


SUPERSEDING = spec(sequence="a", supersede=Supersede.ALL)


@pytest.mark.parametrize(
    ("fields", "setting"),
    [
        ({"template": SUPERSEDING}, "`supersede`"),
        ({"template": SUPERSEDING, "overlap": Overlap.ALLOW}, None),
        ({"template": spec(delay=HOUR)}, "`delay`"),
        ({"cron": "", "every": HOUR, "zone": "Europe/Berlin"}, "Europe/Berlin"),
        ({"cron": "", "every": HOUR, "fold": Fold.BOTH}, "`fold`"),
        ({"cron": "*/5 * * * *", "zone": "Europe/Berlin", "gap": Gap.SKIP}, "`gap`"),
        ({"zone": "Europe/Berlin", "gap": Gap.SKIP}, None),
        ({"cron": "0 0 9 1/1 * MON"}, "'1/1' matches every day"),
        ({"cron": "0 9 15 * 0-6"}, "'0-6' matches every day"),
        ({"cron": "0 9 15 * 0-6", "both_days": True}, None),
        ({"cron": "0 9 1-31 * 0-6"}, None),
        ({"cron": "0 0 9 1/1 * ?"}, None),
    ],
)
def test_setting_without_effect_gets_a_warning(fields: dict[str, Any], setting: str | None) -> None:
    """SC-64."""
    world = Schedules()
    world.put(replace(daily(), **fields))

    warnings = schedule_warnings(world.stored())

    assert len(warnings) == (setting is not None)
    assert setting is None or setting in warnings[0]


def backfill(world: Schedules, first: int, last: int, dry_run: bool = False) -> int:
    """Backfills a range of days; returns when the last skip that is left was."""
    start, end = MIDNIGHT + first * DAY, MIDNIGHT + last * DAY
    world.ask(events.BackfillSchedule(world.call(), "s", start, end, dry_run))
    return world.stored().skipped_at


@pytest.mark.parametrize("jitter", [0, 6 * HOUR])
@pytest.mark.parametrize("is_edited", [False, True])
def test_backfills_clear_a_skip_once_they_cover_all_of_it(jitter: int, is_edited: bool) -> None:
    """SC-72: in any order and in pages, across a put and a failover."""
    world, schedule = Schedules(backfill_max=2, catch_up_max=2), daily(jitter=jitter)
    world.put(schedule)
    world.pause(True)
    world.run_until(MIDNIGHT + 5 * DAY + 12 * HOUR)
    world.put(replace(schedule, jitter=HOUR) if is_edited else schedule)
    world.pause(False)
    world.run_until(world.wall)
    assert backfill(world, 1, 1)
    world.put(schedule)
    world.crash()
    assert backfill(world, 0, 0)
    assert backfill(world, 2, 4), "a page has two"
    assert backfill(world, 4, 4, dry_run=True)
    assert not backfill(world, 4, 4)
    assert (world.stored().skipped, world.stored().skip_reason) == (5, "")


def test_an_earlier_skip_shows_again_and_ranges_are_bounded() -> None:
    """SC-72: the first occurrence never ends, so overlap skips all others."""
    world = Schedules()
    world.put(daily(overlap=Overlap.SKIP))
    world.leap(MIDNIGHT - world.wall)
    for _ in range(12):
        world.leap(DAY)
    assert len(world.stored().skips) == 8
    assert backfill(world, 12, 12) == MIDNIGHT + 11 * DAY
    assert backfill(world, 2, 11)
    assert not backfill(world, 1, 1)


def test_a_skip_of_an_older_server_is_not_cleared() -> None:
    """SC-72: its row does not say which occurrences it was."""
    world = Schedules()
    world.put(daily(overlap=Overlap.SKIP))
    world.leap(MIDNIGHT - world.wall)
    world.ledger.schedules["s"] = replace(world.stored(), skipped_at=MIDNIGHT)
    world.crash()
    assert backfill(world, 0, 0) == MIDNIGHT
    world.leap(DAY)
    assert backfill(world, 0, 1) == MIDNIGHT


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_limit_of_zero_makes_up_for_nothing(is_edited: bool) -> None:
    """SC-41, SC-71: the occurrence that is on time is still created."""
    world, schedule = Schedules(catch_up_max=0), daily(catch_up=CatchUp.ALL)
    world.put(schedule)
    world.pause(True)
    world.run_until(MIDNIGHT + 2 * DAY + 12 * HOUR)
    if is_edited:
        world.put(replace(schedule, jitter=HOUR))
    world.pause(False)
    world.run_until(MIDNIGHT + 3 * DAY + 12 * HOUR)
    assert (world.stored().skipped, world.stored().latest_at) == (3, MIDNIGHT + 3 * DAY)


@pytest.mark.parametrize(
    ("catch_up", "backfilled_day", "days"),
    [(CatchUp.LATEST, 2, [2]), (CatchUp.LATEST, 1, [1, 2]), (CatchUp.ALL, 2, [2, 0, 1])],
)
def test_backfill_does_not_make_an_older_occurrence_the_latest(
    catch_up: CatchUp, backfilled_day: int, days: list[int]
) -> None:
    """SC-72: yesterday's report would replace today's."""
    world = Schedules()
    world.put(daily(catch_up=catch_up))
    world.pause(True)
    world.run_until(MIDNIGHT + 2 * DAY + HOUR)
    backfill(world, backfilled_day, backfilled_day)
    world.run_until(world.wall)
    world.crash()
    world.pause(False)
    world.run_until(world.wall)

    assert world.created() == [MIDNIGHT + day * DAY for day in days]
    assert world.stored().skipped == 3 - len(days)
    assert not backfill(world, 0, 1)


def test_backfill_during_a_pause_covers_what_catching_up_leaves_out() -> None:
    """SC-72: every occurrence is created, so no skip is shown."""
    world = Schedules(catch_up_max=2)
    world.put(daily(catch_up=CatchUp.ALL))
    world.pause(True)
    world.run_until(MIDNIGHT + 3 * DAY + HOUR)
    backfill(world, 0, 1)
    world.pause(False)
    world.run_until(world.wall)

    assert world.created() == [MIDNIGHT + day * DAY for day in range(4)]
    assert not world.stored().skipped_at


def test_occurrence_of_a_broken_chain_is_a_child_of_the_one_before() -> None:
    """A redrive of that one must name the skipped children that need a redrive too."""
    world = World()
    schedule = ScheduleSpec("s", "", spec(), overlap=Overlap.QUEUE_ON_SUCCESS, every=SECOND)
    world.ask(events.PutSchedule(world.call(), schedule, None))
    world.advance(SECOND)
    (first,) = world.ledger.rows
    world.ask(events.Cancel(world.call(), first))
    world.advance(SECOND)
    _, second = world.ledger.rows

    assert any(ChildLinked(first, second) in taken.step.mutations for taken in world.taken)


@pytest.mark.parametrize("backfilled_day", [0, 4])
@pytest.mark.parametrize("tolerance", [3 * DAY, 9 * DAY])
def test_backfill_drops_nothing_that_catching_up_would_create(
    backfilled_day: int, tolerance: int
) -> None:
    """SC-41: occurrences within their tolerance do not count against `catch_up_max`."""
    world = Schedules(catch_up_max=2)
    world.put(replace(daily(catch_up=CatchUp.ALL), template=spec(tolerance=tolerance)))
    world.pause(True)
    world.run_until(MIDNIGHT + 4 * DAY + HOUR)
    backfill(world, backfilled_day, backfilled_day)
    world.run_until(world.wall)
    world.crash()
    world.pause(False)
    world.run_until(world.wall)

    assert sorted(world.created()) == [MIDNIGHT + day * DAY for day in range(5)]
    assert not world.stored().skipped


@pytest.mark.parametrize("shift", [-HOUR, HOUR])
def test_the_next_occurrence_follows_new_zone_data(shift: int) -> None:
    """SC-18: the stored instant was computed with the earlier data."""
    world = Schedules()
    world.put(daily(catch_up=CatchUp.NONE))
    world.ledger.schedules["s"] = replace(world.stored(), next_at=MIDNIGHT + shift)
    world.crash()
    assert world.ask(events.GetSchedule(world.call(), "s")).stored.next_at == MIDNIGHT
    world.run_until(MIDNIGHT + 2 * HOUR)
    assert world.created() == [MIDNIGHT]


@pytest.mark.parametrize("restart_after", [HOUR // 2, 5 * HOUR])
def test_new_zone_data_repeats_no_occurrence(restart_after: int) -> None:
    """Today's midnight has become an hour later, and an older server has stored no offset."""
    world = Schedules()
    world.put(daily(zone="Etc/GMT"))
    world.run_until(MIDNIGHT + restart_after)
    world.ledger.schedules["s"] = replace(world.stored(), latest_offset_s=None)
    with_other_zone_data(world, "Etc/GMT+1")
    world.run_until(MIDNIGHT + DAY + 2 * HOUR)
    assert world.created() == [MIDNIGHT, MIDNIGHT + DAY + HOUR]


def test_a_change_of_the_clocks_that_is_called_off_drops_no_occurrence() -> None:
    """SC-18: the next one comes sooner than stored, but is not the latest one again."""
    world = Schedules()
    world.put(replace(daily(zone="Etc/GMT"), cron="0,30 0,1 * * *"))
    world.run_until(MIDNIGHT + 3 * HOUR // 4)
    world.ledger.schedules["s"] = replace(world.stored(), next_at=MIDNIGHT + 2 * HOUR)
    world.crash()
    world.run_until(MIDNIGHT + 2 * HOUR)
    assert world.created()[-4:] == [MIDNIGHT + half * HOUR // 2 for half in range(4)]


def with_other_zone_data(world: Schedules, zone: str) -> None:
    """A leader takes over whose data gives the schedule's zone the rules of this one."""
    stored = world.stored()
    world.ledger.schedules["s"] = replace(stored, spec=replace(stored.spec, zone=zone))
    world.crash()


@pytest.mark.parametrize("jitter", [0, HOUR // 10])
@pytest.mark.parametrize("hours", [1, 2])
@pytest.mark.parametrize("cron", ["0 0 * * *", "0,30 0 * * *", "0 0,1,3 * * *"])
@pytest.mark.parametrize("restart_after", [HOUR // 4, 3 * HOUR // 4, 7 * HOUR // 2])
def test_new_zone_data_repeats_no_local_time(
    cron: str, hours: int, jitter: int, restart_after: int
) -> None:
    """SC-18: nor does it lose one, also over a worker's put and a second failover."""
    runs = []
    for zone in ("Etc/GMT", f"Etc/GMT+{hours}"):
        world = Schedules()
        world.put(replace(daily(zone="Etc/GMT"), cron=cron, jitter=jitter))
        world.run_until(MIDNIGHT + restart_after)
        with_other_zone_data(world, zone)
        world.put(world.stored().spec)
        world.crash()
        world.run_until(MIDNIGHT + DAY + 12 * HOUR)
        runs.append([at for at in world.created() if at >= MIDNIGHT])
    unchanged, moved = runs
    done = [at for at in unchanged if at < MIDNIGHT + restart_after]
    assert moved == done + [at + hours * HOUR for at in unchanged[len(done) :]]


def test_new_zone_data_holds_up_neither_real_time_nor_an_edit() -> None:
    """SC-18, SC-21, SC-70."""
    world = Schedules()
    world.put(replace(daily(zone="Etc/GMT"), cron="*/30 * * * *"))
    world.run_until(MIDNIGHT + 1)
    with_other_zone_data(world, "Etc/GMT+2")
    world.run_until(MIDNIGHT + HOUR + 1)
    assert world.created()[-3:] == [MIDNIGHT, MIDNIGHT + HOUR // 2, MIDNIGHT + HOUR]
    with_other_zone_data(world, "Etc/GMT+4")
    world.put(replace(daily(zone="Etc/GMT+4"), cron="0 22 * * *"))
    world.run_until(MIDNIGHT + 3 * HOUR)
    assert world.created()[-1] == MIDNIGHT + 2 * HOUR
