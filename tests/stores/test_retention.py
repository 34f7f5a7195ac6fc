"""An expired task's data leaves the tables, whatever else lives."""

from __future__ import annotations

import asyncio
import pickle
import random

import asyncpg
import pytest

from cronoq_server.engine.model import SECOND, Dependency, Status, TaskFilter
from cronoq_server.engine.mutations import (
    RESIZE_ENDED,
    JournalAppended,
    JournalEntry,
    ResourceResized,
    TaskDeleted,
    TasksPruned,
)
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.stores import groups
from cronoq_server.stores.base import LATEST, FinishedQuery
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.stores.postgres import pruning, reads
from cronoq_server.stores.postgres.session import connect, quoted
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted, output
from cronoq_server.testing.store_suite import all_pages, ids, lead, recovered
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.stores.raw import as_in_view, dump, in_view, marked, marker
from tests.stores.test_postgres_tables import segments
from tests.stores.test_sqlite import SqlitePlace

HOUR = 3600 * SECOND
KEEP, GRACE = 20 * HOUR, 2 * HOUR


class Log:
    """Writes to a store at whole hours, and prunes as the pruner does."""

    def __init__(self, place, store):
        self.place, self.store = place, store
        self.term = None
        self.position = self.hour = 0

    @property
    def now(self):
        """The instant of the current hour."""
        return EPOCH_START + self.hour * HOUR

    async def take_over(self):
        """Begins a new term."""
        if self.term is not None:
            await self.store.release_leadership(self.term)
        self.term = await lead(self.store)
        return self

    async def write(self, *rows):
        """Commits the next batch."""
        self.position += 1
        await self.store.commit(self.term, batch(self.position, *rows))

    async def prune(self, hour, *, keep=(), limit=50):
        """Moves on to this hour, and prunes until nothing is left to do."""
        self.hour = hour
        for _ in range(100):
            await self.write(TasksPruned(self.now - KEEP, limit, keep, GRACE))
            if not self.store.has_more_to_prune():
                return
        raise AssertionError("pruning does not end")

    async def stored(self):
        """The tasks of which anything is in the raw tables."""
        if isinstance(self.place, MemoryDisk):
            return marked(pickle.dumps(vars(self.place)))
        return marked(await dump(self.place))

    def submitted(self, numbers, *, keyed=False):
        """New tasks; with keys they form mixed groups."""
        return [
            inserted(
                n,
                at=self.now,
                payload=marker("payload", n).encode(),
                key=marker("key", n) if keyed else "",
                tags=(("tag", marker("tag", n)),) if keyed else (),
            )
            for n in numbers
        ]

    def retried(self, numbers):
        """A failed attempt and a journal row for each."""
        rows = []
        for n in numbers:
            entry = JournalEntry(1, "step", 1, self.now, 1, marker("journal", n).encode())
            rows.append(changed(n, Status.RETRYING, at=self.now, message=marker("error", n)))
            rows.append(JournalAppended(n, 1, entry))
        return rows

    def ended(self, numbers):
        """A success with an output for each."""
        outputs = [output(n, marker("output", n).encode()) for n in numbers]
        return [*(changed(n, at=self.now) for n in numbers), *outputs]


@pytest.fixture
async def sqlite(tmp_path):
    """A fresh file."""
    place = SqlitePlace(tmp_path / "cronoq.db")
    yield place
    await place.close()


@pytest.fixture(params=["memory", "sqlite", "postgres"])
async def log(request, sqlite, postgres):
    """On PostgreSQL, a segment is full at 200 tasks."""
    if request.param == "memory":
        disk = MemoryDisk()
        return await Log(disk, MemoryStore(disk)).take_over()
    if request.param == "sqlite":
        return await Log(sqlite, await sqlite.open()).take_over()
    return await Log(postgres, postgres.open_with(segment_rows=200)).take_over()


@pytest.fixture
async def pg(postgres):
    """A log on PostgreSQL."""
    return await Log(postgres, postgres.open_with(segment_rows=200)).take_over()


@pytest.mark.parametrize("keyed", [False, True])
async def test_a_few_expired_tasks_leave_beside_a_live_one(log, keyed):
    """They fill no segment, and they share a row with it."""
    await log.write(*log.submitted(range(1, 9), keyed=keyed))
    await log.write(*log.retried(range(1, 9)))
    await log.write(*log.ended(range(2, 9)))
    await log.prune(20)
    assert await log.stored() == set(range(1, 9))
    await log.prune(23)
    assert await log.stored() == {1}
    (live,) = (await recovered(log.store, log.term)).live
    assert live.spec == log.submitted([1], keyed=keyed)[0].spec


async def test_a_parent_stays_only_while_it_is_needed(log):
    """The rest of its group leaves on time."""
    await log.write(*log.submitted(range(1, 9)), *log.retried(range(1, 9)))
    await log.write(*log.ended(range(1, 9)), inserted(9, dependencies=(Dependency(3),)))
    await log.prune(23, keep=(3,))
    assert await log.stored() == {3}
    assert (await log.store.load_tasks([3]))[0].spec.payload == b"<payload:3>"
    await log.write(changed(9, at=log.now))
    await log.prune(24)
    assert await log.stored() == set()


async def test_a_dependency_on_a_key_keeps_only_its_last_task(log):
    """Earlier tasks with that key expire."""
    for n in (1, 2):
        await log.write(inserted(n, key="k", payload=marker("payload", n).encode()), changed(n))
    await log.write(inserted(3, dependencies=(Dependency("k"),)))
    await log.prune(23, keep=(2,))
    assert await log.stored() == {2}


@pytest.mark.parametrize("per_hour", [3, pytest.param(120, marks=pytest.mark.long)])
async def test_random_lifetimes_expire_in_time(log, per_hour, monkeypatch):
    """Across takeovers and deletions, every task is stored whole until it expires, then leaves."""
    monkeypatch.setattr(pruning, "MOVED_MAX", 5)
    rng, top = random.Random(per_hour), 0
    due, ended_at = {}, {}
    for hour in range(60):
        await log.prune(hour)
        numbers = range(top + 1, top + 1 + (per_hour if hour < 30 else 1))
        top = numbers[-1]
        share = 0.5 if hour % 10 == 5 else 0.04
        due |= {n: hour + rng.randrange(50) * (rng.random() < share) for n in numbers}
        await log.write(*log.submitted(numbers, keyed=hour % 3 == 0))
        await log.write(*log.retried(numbers[::7]))
        ending = [n for n, at in due.items() if at == hour]
        ended_at |= dict.fromkeys(ending, hour)
        await log.write(*log.ended(ending))
        if hour % 6 != 5:
            continue
        retained = sorted(n for n, at in ended_at.items() if at >= hour - 20)
        deleted = rng.sample(retained, 2)
        await log.write(*map(TaskDeleted, deleted))
        ended_at |= dict.fromkeys(deleted, -100)
        retained = [n for n in retained if n not in deleted]
        live = [n for n in due if n not in ended_at]
        in_grace = {n for n, at in ended_at.items() if at >= hour - 22}
        assert {*live, *retained} <= await log.stored() <= {*live, *in_grace}
        found = await log.store.load_tasks(range(1, top + 1))
        assert {t.task_id: t.spec.payload for t in found} == {
            n: marker("payload", n).encode() for n in (*live, *retained)
        }
        if not isinstance(log.place, MemoryDisk):
            assert await in_view(log.place) == as_in_view(found)
        assert sorted(await log.store.load_outputs(range(1, top + 1))) == retained
        for wanted in (TaskFilter(), TaskFilter(pools=("default",))):
            assert await all_pages(log.store, FinishedQuery(filter=wanted, limit=70)) == retained
        by_end = await all_pages(log.store, FinishedQuery(filter=TaskFilter(), ended_until=LATEST))
        assert sorted(by_end) == retained
        if hour % 12 == 11:
            await log.take_over()
            assert ids((await recovered(log.store, log.term)).live) == live


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_server_removes_expired_tasks(kind, sqlite, postgres):
    """The pruner, the engine and the store together, with a reminder in the same group."""
    place = sqlite if kind == "sqlite" else postgres
    text = "[store]\nretention_s = 0\nkeep_finished_s = 0.05\nprune_interval_s = 0.01\n"
    text += "[limits]\nkey_retention_s = 0\n"
    tasks = [{"payload": marker("payload", n), "delay_s": 86_400} for n in range(8)]
    async with serving(text, await place.open()) as edge, browsing(edge) as web:
        made = (await web.post("/v1/batches", json={"tasks": tasks})).json()["tasks"]
        assert marked(await dump(place)) == set(range(8))
        for task in made[1:]:
            (await web.post(f"/v1/tasks/{task['id']}/cancel")).raise_for_status()
        async with asyncio.timeout(60):
            while marked(await dump(place)) != {0}:
                await web.get("/v1/tasks")


async def test_a_scrub_deletes_expired_tasks_within_their_grace(postgres):
    """The pruner never runs, and would only hide them. A task that has not expired stays."""
    text = "[store]\nretention_s = 0\nkeep_finished_s = 10\nprune_interval_s = 86_400\n"
    text += "commit_timeout_s = 600\n[limits]\nkey_retention_s = 0\nrequest_timeout_s = 601\n"
    tasks = [{"payload": marker("payload", n), "delay_s": 86_400} for n in range(8)]
    clock = ManualClock()
    async with serving(text, await postgres.open(), clock) as edge, browsing(edge) as web:
        made = (await web.post("/v1/batches", json={"tasks": tasks})).json()["tasks"]
        for task in made[2:]:
            (await web.post(f"/v1/tasks/{task['id']}/cancel")).raise_for_status()
        clock.stand_still(11 * 10**9)
        (await web.post(f"/v1/tasks/{made[1]['id']}/cancel")).raise_for_status()
        assert marked(await dump(postgres)) == set(range(8))
        (await web.post("/v1/scrub", json={})).raise_for_status()
        assert marked(await dump(postgres)) == {0, 1}


async def test_a_scrub_replaces_the_values_that_the_planner_has_sampled(postgres):
    """Those of a partition, and those of its parent."""

    async def sampled():
        values = "concat(most_common_vals, histogram_bounds)"
        query = f"SELECT {values} FROM pg_stats WHERE schemaname = current_schema()"
        return marked(repr(await postgres.select(query)).encode())

    tasks = [{"key": marker("key", n), "delay_s": 86_400} for n in range(8)]
    async with serving("", await postgres.open()) as edge, browsing(edge) as web:
        made = (await web.post("/v1/batches", json={"tasks": tasks})).json()["tasks"]
        await postgres.select("ANALYZE cronoq_tasks, cronoq_keys")
        for task in made[2:]:
            (await web.post(f"/v1/tasks/{task['id']}/cancel")).raise_for_status()
            (await web.delete(f"/v1/tasks/{task['id']}")).raise_for_status()
        assert await sampled() == set(range(8))
        assert not (await web.post("/v1/scrub", json={})).raise_for_status().json().get("left")
        assert await sampled() == {0, 1}


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_resize_that_has_ended_leaves_no_row(kind, sqlite, postgres):
    """The name of a value may be a customer's."""
    place = sqlite if kind == "sqlite" else postgres
    log = await Log(place, await place.open()).take_over()
    kept = ResourceResized("seats:kept", 5, 0, 0, (1, 0, 0))
    await log.write(kept, ResourceResized("seats:gone", 5, 0, 0, (1, 0, 0)))
    await log.write(ResourceResized("seats:gone", 5, 0, 0, RESIZE_ENDED))
    await log.take_over()
    assert (await recovered(log.store, log.term)).resized == (kept,)


async def test_payloads_that_an_older_server_left_in_groups_are_erased(sqlite):
    """It deleted their ends, so that no later pruning comes across them."""
    log = await Log(sqlite, await sqlite.open()).take_over()
    await log.write(*log.submitted(range(1, 1000)))
    sqlite.execute("DELETE FROM cronoq_blocks")
    for n in range(100, 1000, 100):
        sqlite.execute("INSERT INTO cronoq_live (id) VALUES (?)", n)
    await log.take_over()
    await log.prune(21, limit=2)
    assert await log.stored() == set(range(100, 1000, 100))


async def test_a_running_task_keeps_only_its_own_start(sqlite):
    """The row shrinks when its neighbours are pruned, and goes when it ends."""
    log = await Log(sqlite, await sqlite.open()).take_over()
    starts = [changed(n, Status.RUNNING, lease=n) for n in range(1, 101)]
    await log.write(*log.submitted(range(1, 101)), *starts)
    size = "SELECT sum(length(changes)) FROM cronoq_starts"
    ((before,),) = await sqlite.select(size)
    await log.write(*log.ended(range(2, 101)))
    await log.prune(21)
    assert (await sqlite.select(size))[0][0] < before / 50
    assert [task.change for task in (await recovered(log.store, log.term)).live] == starts[:1]
    await log.write(*log.ended([1]))
    assert await sqlite.select(size) == [(None,)]


# --- PostgreSQL's segments -----------------------------------------------------------------------


async def forbid_deletes(place):
    """Makes it an error to delete a task's row, except among the stragglers."""
    await place.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql "
        "AS 'BEGIN RAISE restrict_violation; END'"
    )
    await place.execute(
        "CREATE TRIGGER refuse AFTER DELETE ON cronoq_tasks FOR EACH ROW "
        "WHEN (OLD.segment > 0) EXECUTE FUNCTION refuse()"
    )


async def test_steady_load_expires_by_dropping_segments(postgres):
    """They are closed by age long before they are full, and late ends do not hold them."""
    log = await Log(postgres, postgres.open_with(segment_rows=2000)).take_over()
    await forbid_deletes(postgres)
    for hour in range(30):
        await log.prune(hour, limit=30)
        numbers = range(hour * 100 + 1, hour * 100 + 101)
        reminders = [(hour - 10) * 100 + 1] if hour >= 10 else []
        await log.write(*log.submitted(numbers, keyed=True), *log.ended([*numbers[1:], *reminders]))
    assert await log.stored() - set(range(701, 3001)) == set(range(1, 701, 100))
    assert await segments(postgres) == [0, *range(8, 31)]


async def test_segments_full_of_live_tasks_block_no_later_ones(pg, monkeypatch):
    """However many they are."""
    monkeypatch.setattr(pruning, "MOVED_MAX", 5)
    for first in range(1, 1201, 200):
        numbers = range(first, first + 200)
        await pg.write(*pg.submitted(numbers), *pg.ended(numbers if first > 800 else ()))
    await pg.prune(21)
    assert await segments(pg.place) == [0, 1, 2, 3, 4, 6]


async def test_rows_leave_a_segment_that_cannot_be_dropped(pg):
    """A backup holds it, so stragglers are in it twice, and both copies have to go."""
    await pg.write(*pg.submitted(range(1, 201)), *pg.retried([1, 2]))
    await pg.write(*pg.ended(range(3, 201)), inserted(201))
    backup = await asyncpg.connect(pg.place.settings.url)
    try:
        await backup.execute(
            f"BEGIN; LOCK {quoted(pg.place.settings.schema)}.cronoq_tasks_1 IN ACCESS SHARE MODE"
        )
        await pg.prune(23)
        assert (await segments(pg.place), await pg.stored()) == ([0, 1, 2], {1, 2})
        await pg.write(*pg.ended([1]), TaskDeleted(1))
        assert (await pg.stored(), await pg.store.load_tasks([1])) == ({2}, [])
    finally:
        await backup.close()
    await pg.prune(24)
    assert (await segments(pg.place), await pg.stored()) == ([0, 2], {2})


async def test_commits_go_on_if_the_database_refuses_a_drop(pg, caplog):
    """A user's view depends on the segment. Its rows leave, and it follows the view."""
    await pg.write(*pg.submitted(range(1, 201)), *pg.retried([1, 2]))
    await pg.write(*pg.ended(range(3, 201)), inserted(201))
    user, schema = await asyncpg.connect(pg.place.settings.url), quoted(pg.place.settings.schema)
    try:
        await user.execute(f"CREATE VIEW {schema}.mine AS SELECT id FROM {schema}.cronoq_tasks_1")
        await pg.prune(23)
        await pg.prune(24)
        assert (await segments(pg.place), await pg.stored()) == ([0, 1, 2], {1, 2})
        await user.execute(f"DROP VIEW {schema}.mine")
    finally:
        await user.close()
    await pg.prune(25)
    assert await segments(pg.place) == [0, 2]
    assert [getattr(line, "action", "") for line in caplog.records].count("partition_kept") == 1


async def test_a_lookup_finds_an_end_that_has_just_moved(pg):
    """A reader may know the old locations and see the new rows."""
    await pg.write(*pg.submitted(range(1, 201)), *pg.ended(range(2, 201)))
    pg.hour = 10
    await pg.write(*pg.ended([1]), inserted(201))
    db = await connect(pg.place.settings, pg.place.settings.url, "test")
    try:
        stale = (await reads.ledger(db)).segments
        await pg.prune(23, limit=500)
        assert await segments(pg.place) == [0, 2]
        (found,) = await reads.tasks(db, stale, [1])
        assert found.spec.payload == b"<payload:1>"
        assert list(await reads.outputs(db, stale, [1])) == [1]
    finally:
        db.terminate()


async def test_groups_are_erased_in_parts(log, monkeypatch):
    """No member is missed between two parts."""
    monkeypatch.setattr(groups, "_PART", 3)
    await log.write(*log.submitted(range(1, 301)), *log.ended(range(1, 301, 2)))
    await log.prune(23)
    assert await log.stored() == set(range(2, 301, 2))
