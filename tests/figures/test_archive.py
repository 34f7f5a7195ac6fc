"""Sums, bounds and trends, without a server."""

import asyncio
import random
import sqlite3
import threading
from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest

from cronoq_server.config import FiguresConfig
from cronoq_server.engine import SECOND, PoolView, Status
from cronoq_server.engine.events import SlotsSet
from cronoq_server.figures import intervals, sqlite
from cronoq_server.figures.archive import DAY, Archive, Window
from cronoq_server.figures.backlog import outlook
from cronoq_server.figures.intervals import OTHER, Counts, Errors, Figures, Hits, Sample
from cronoq_server.figures.places import Places
from cronoq_server.figures.rows import Change, Key, MemoryRows, Row
from cronoq_server.figures.sqlite import SqliteRows
from cronoq_server.figures.times import Times
from cronoq_server.stores import StoreSettings, open_store
from cronoq_server.stores.base import Unavailable
from tests.engine.harness import World, spec

NOW = 20_000 * DAY + 1234


class Unreliable(MemoryRows):
    """Some writes fail, before or after they took effect."""

    def __init__(self, rng):
        super().__init__()
        self._rng = rng

    async def save(self, changes, *, is_durable=False):
        """See `Rows.save`."""
        luck = self._rng.random()
        if luck > 0.2:
            await super().save(changes, is_durable=is_durable)
        if luck < 0.4:
            raise Unavailable("no answer")


@pytest.mark.parametrize("seed", range(5))
async def test_a_window_has_each_count_once(seed):
    """Whichever rows cover it, and whatever became of the writes."""
    rng = random.Random(seed)
    archive, added = Archive(Unreliable(rng), FiguresConfig()), []
    for _ in range(40):
        reach = rng.choice([3600, DAY, 13 * DAY])
        for _ in range(rng.randint(0, 12)):
            added.append((NOW - rng.randrange(reach)) // 60 * 60)
            archive.figures[added[-1]].count(("pool", "kind"), Counts(submitted=1), 10)
        if rng.random() < 0.7:
            with suppress(Unavailable):
                await archive.write(NOW)
        since = NOW - rng.randrange(reach)
        window = archive.widened(Window(since, rng.randint(since + 1, NOW + 1)), NOW)
        total = Figures()
        await archive.read(Figures, window, NOW, lambda _, one, to=total: to.add(one, 10))
        expected = sum(window.since <= at < window.before for at in added)
        assert sum(one.submitted for one in total.series.values()) == expected


async def test_a_row_that_changed_is_not_overwritten(tmp_path):
    """Nor is any other row of that write."""
    rows, first, second = SqliteRows(tmp_path / "q.db"), Key("errors", 60, 0), Key("errors", 60, 60)
    await rows.save([Change(Row(second, 1, b"theirs"), 0)])
    with pytest.raises(Unavailable, match="another server"):
        await rows.save([Change(Row(key, 2, b"mine"), 0) for key in (first, second)])
    assert await rows.read(first, 120, 9) == [Row(second, 1, b"theirs")]


async def test_a_cancelled_write_ends_only_with_its_thread(tmp_path, monkeypatch):
    """Otherwise the files of a stopped server could still change."""
    began, may_end, real = threading.Event(), threading.Event(), sqlite.open_existing

    def slow_open(path):
        began.set()
        may_end.wait()
        return real(path)

    monkeypatch.setattr(sqlite, "open_existing", slow_open)
    rows, row = SqliteRows(tmp_path / "q.db"), Row(Key("errors", 60, 0), 1, b"late")
    saving = asyncio.create_task(rows.save([Change(row, 0)]))
    await asyncio.to_thread(began.wait)
    saving.cancel()
    for _ in range(5):
        await asyncio.sleep(0)
    has_waited = not saving.done()
    may_end.set()
    await asyncio.wait({saving})
    assert (has_waited, saving.cancelled()) == (True, True)
    assert await rows.read(row.key, 60, 1) == [row]


async def test_no_file_is_created_on_a_nearly_full_disk(tmp_path, monkeypatch):
    """The room is left to commits."""
    monkeypatch.setattr(sqlite, "SPARE_BYTES", 1 << 60)
    with pytest.raises(Unavailable, match="nearly full"):
        await SqliteRows(tmp_path / "q.db").save([Change(Row(Key("errors", 60, 0), 1, b""), 0)])
    assert not (tmp_path / "q.db-figures").exists()


def test_rows_in_memory_are_dropped_after_another_server_has_led():
    """Its erasures did not reach them."""
    places, settings = Places(), StoreSettings()
    store = open_store(settings)
    first, second, fourth = (
        places.rows_of(store, settings, SimpleNamespace(epoch=epoch)) for epoch in (1, 2, 4)
    )
    assert first is second is not fourth


def test_percentiles_of_a_sum_are_within_five_percent():
    """From a millisecond to hours."""
    rng, total = random.Random(1), Times()
    values = [int(10 ** rng.uniform(6, 13)) for _ in range(2000)]
    for start in range(0, len(values), 100):
        total.add(Times.of(values[start : start + 100]))
    values.sort()
    for percent in (1, 50, 95, 99, 100):
        assert total.percentile(percent) == pytest.approx(values[20 * percent - 1] / 1e9, rel=0.05)
    assert Times.of([0, 1 << 62]).count == 2


def test_an_interval_is_bounded_and_keeps_its_totals():
    """A late group still names some of its tenants."""
    figures, errors = Figures(), Errors()
    for number in range(3000):
        figures.count(("pool", f"kind-{number}"), Counts(submitted=1), 10)
        errors.count(("pool", "kind", "loud"), f"tenant-{number}", Hits(1, examples=[number]))
    for number in range(3000):
        errors.count(("pool", "kind", f"error-{number}"), f"tenant-{number}", Hits(1))
    assert (len(figures.series), figures.series["pool", OTHER].submitted) == (11, 2990)
    assert len(errors.groups) == intervals.GROUPS_MAX + 1
    loud = errors.groups["pool", "kind", "loud"]
    assert (len(loud), len(loud[OTHER].examples)) == (1001, intervals.EXAMPLES_MAX)
    assert list(errors.groups["pool", "kind", "error-0"]) == ["tenant-0"]
    assert sum(hits.attempts for one in errors.groups.values() for hits in one.values()) == 6000


@pytest.mark.parametrize(
    ("ready", "trend", "drained_in_s"),
    [
        ([900, 800, 700, 600], "draining", 360),
        ([0, 900, 700, 500], "draining", 150),
        ([100, 200, 300, 400], "growing", None),
        ([500, 505, 498, 502], "steady", None),
        ([500], "unknown", None),
        ([900, 0, 100], "growing", None),
        ([0, 600, 600, 600], "steady", None),
        ([600, 600, 600, 300], "draining", 60),
        ([900, 100, 200, 300], "growing", None),
        ([900, 0, 400, 200], "draining", 60),
        ([900, 600, 600, 600], "draining", 360),
        ([2500, 20, 20, 20], "steady", None),
        ([90_000, 720, 660, 600], "draining", 600),
        ([900, 600, 300, 5], "draining", 900 / 895),
    ],
)
def test_a_trend_follows_the_ready_tasks(ready, trend, drained_in_s):
    """Samples are a minute apart, and a burst is measured from its peak."""
    *past, now = [Sample(one, (minute + 1) * 60 * SECOND) for minute, one in enumerate(ready)]
    pool = PoolView("pool", 5, 5, 0, (), 1, 0, 0, 0, (), paused=False, oldest_ready_at=0)
    found = outlook(pool, now, past, ended_per_s=2, has_started=True)
    assert (found.trend, found.drained_in_s) == (trend, pytest.approx(drained_in_s))


@pytest.mark.parametrize(
    ("unstartable", "paused", "busy", "expected"),
    [
        (10, 10, 0, ("paused", None)),
        (10, 4, 0, ("stalled", None)),
        (10, 0, 5, ("steady", None)),
        (4, 4, 5, ("draining", 6)),
    ],
)
def test_tasks_that_cannot_start_do_not_drain(unstartable, paused, busy, expected):
    """Ten tasks remain of a backlog that shrank by one a second."""
    counts = {"unstartable": unstartable, "of_paused_kinds": paused}
    pool = PoolView("pool", 5, busy, 0, (), 1, 0, 0, 0, (), False, 0, **counts)
    found = outlook(pool, Sample(10, 120 * SECOND), [Sample(70, 60 * SECOND)], 1, True)
    assert (found.trend, found.drained_in_s) == expected


@pytest.mark.parametrize(("hung", "expected"), [(1, ("draining", 10)), (2, ("stalled", None))])
def test_a_pool_is_stalled_once_all_its_handlers_hang(hung, expected):
    """Its backlog was shrinking until then."""
    pool = PoolView("pool", 2, 2, hung, (), 1, 0, 0, 0, (), False, 0, hung=hung)
    found = outlook(pool, Sample(10, 120 * SECOND), [Sample(70, 60 * SECOND)], 1, True)
    assert (found.trend, found.drained_in_s) == expected


def test_a_pool_is_stalled_while_its_tasks_wait_for_a_webhook():
    """The probing task runs, backs off and is ready anew, so its wait is always short."""
    world = World()

    def trend():
        (pool,) = world.snapshot().pools
        return outlook(pool, Sample(pool.by_status[Status.READY], world.wall), [], 0, True).trend

    webhook = world.join()
    world.step(SlotsSet(webhook, 0, "refused"))
    assert trend() == "keeping_up"
    task = world.add(spec())
    assert (world.status(task), trend()) == (Status.READY, "stalled")
    world.step(SlotsSet(webhook, 1, "refused"))
    assert (world.status(task), trend()) == (Status.RUNNING, "stalled")
    world.fail(webhook, retry_after=SECOND)
    assert (world.status(task), trend()) == (Status.RETRYING, "stalled")
    world.step(SlotsSet(webhook, 1))
    assert trend() == "keeping_up"
    world.step(SlotsSet(webhook, 0, "refused"))
    world.join()
    assert trend() == "keeping_up"


async def test_durable_writes_to_the_file_survive_a_power_loss(tmp_path, monkeypatch):
    """Deleting the journal is the commit, and only EXTRA syncs that."""
    levels = []

    class Recording(sqlite3.Connection):
        def close(self):
            levels.append(self.execute("PRAGMA synchronous").fetchone()[0])
            super().close()

    connect = partial(sqlite3.connect, isolation_level=None, factory=Recording)
    monkeypatch.setattr(sqlite, "open_existing", connect)
    rows, key = SqliteRows(tmp_path / "q.db"), Key("errors", 60, 0)
    await rows.save([Change(Row(key, 1, b"secret"), 0)])
    await rows.save([Change(Row(key, 2, b""), 1)], is_durable=True)
    await rows.scrub()
    normal, extra = 1, 3
    assert levels == [normal, extra, extra]


@pytest.mark.parametrize(
    ("change", "kept"),
    [("content = CAST(content AS TEXT)", b"\x80"), ("content = 7", b"7"), ("stamp = 'a'", b"\x80")],
)
async def test_a_value_of_another_type_is_read_and_replaced(tmp_path, change, kept):
    """Text in place of bytes would end the server, at each start."""
    rows, key = SqliteRows(tmp_path / "q.db"), Key("errors", 60, 0)
    await rows.save([Change(Row(key, 1, b"\x80"), 0)])
    with closing(sqlite3.connect(tmp_path / "q.db-figures", autocommit=True)) as db:
        db.execute(f"UPDATE figures SET {change}")
    (row,) = await rows.read(key, 60, 1)
    assert (row.content, type(row.stamp)) == (kept, int)
    await rows.save([Change(Row(key, 2, b""), row.stamp)])
    assert await rows.read(key, 60, 1) == [Row(key, 2, b"")]


async def test_a_damaged_schema_is_an_outage(tmp_path):
    """Any other error would end the server."""
    rows, file = SqliteRows(tmp_path / "q.db"), tmp_path / "q.db-figures"
    await rows.save([])
    file.write_bytes(file.read_bytes().replace(b"CREATE TABLE", b"CREATE T\xc1BLE"))
    with pytest.raises(Unavailable, match="figures"):
        await rows.save([])
