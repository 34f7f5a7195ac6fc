"""A damaged row never passes for an empty one, and stays as it is for salvage."""

from __future__ import annotations

from contextlib import asynccontextmanager

import grpc
import pytest

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2, workers_pb2
from cronoq_server.engine.model import Dependency, ScheduleSpec, Status
from cronoq_server.engine.mutations import (
    Damage,
    JournalAppended,
    JournalState,
    ScheduleSaved,
    StoredSchedule,
    TaskDeleted,
    TasksPruned,
)
from cronoq_server.stores.base import FinishedQuery
from cronoq_server.stores.sqlite import SqliteStore
from cronoq_server.testing import ManualClock
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted, output, task
from cronoq_server.testing.store_suite import finished, ids, lead, opened, recovered, written
from cronoq_server.testing.store_suite.optional import STEP
from tests.api.conftest import reason_of, serving
from tests.api.web import browsing
from tests.stores.durable_suite import GARBAGE
from tests.stores.group_suite import members, mixed
from tests.stores.raw import dump, marked, marker
from tests.stores.test_postgres_tables import segments
from tests.stores.test_sqlite import SqlitePlace


@pytest.fixture
async def sqlite(tmp_path):
    """A fresh file."""
    place = SqlitePlace(tmp_path / "cronoq.db")
    yield place
    await place.close()


@pytest.fixture(params=["sqlite", "postgres"])
def place(request, sqlite, postgres):
    """Each SQL store."""
    return sqlite if request.param == "sqlite" else postgres


async def left_behind(place, *rows):
    """Writes rows as a leader that has stopped since."""
    store, term = await written(place, *rows)
    await store.release_leadership(term)


@asynccontextmanager
async def served(place):
    """A server that has recovered from the place."""
    clock = ManualClock(EPOCH_START + 1)
    async with serving("", await place.open(), clock, grace_s=0) as edge, browsing(edge) as web:
        yield edge, web


def refusal(response):
    """Status and reason of an HTTP error."""
    return response.status_code, response.json()["error"]["reason"]


async def run_sql(place, statement):
    """Runs a statement by hand."""
    await place.select(statement)


# What happens to task 4, which is alone in its row or the last of a group.
DAMAGE = {
    "spec": (members(4, 4), lambda p: p.spoil("cronoq_tasks", "spec", "id", 4)),
    "missing row": (members(4, 4), lambda p: p.remove("cronoq_tasks", "id", 4)),
    "group's spec": (members(1, 4), lambda p: p.spoil("cronoq_tasks", "spec", "id", 4)),
    "group's payloads": (members(1, 4), lambda p: p.spoil("cronoq_tasks", "payloads", "id", 4)),
    "no payloads": (members(1, 4), lambda p: run_sql(p, "UPDATE cronoq_tasks SET payloads = NULL")),
    "no priorities": (
        members(1, 4),
        lambda p: run_sql(p, "UPDATE cronoq_tasks SET priorities = NULL"),
    ),
    "no first id": (members(1, 4), lambda p: run_sql(p, "UPDATE cronoq_tasks SET first_id = NULL")),
    "mixed specs": (mixed(1, 4), lambda p: p.spoil("cronoq_tasks", "specs", "id", 4)),
    "mixed offsets": (mixed(1, 4), lambda p: p.spoil("cronoq_tasks", "offsets", "id", 4)),
    "no specs": (mixed(1, 4), lambda p: run_sql(p, "UPDATE cronoq_tasks SET specs = NULL")),
    "no offsets": (mixed(1, 4), lambda p: run_sql(p, "UPDATE cronoq_tasks SET offsets = NULL")),
}


async def damaged_task(place, how, *, has_ended):
    """Stores task 4, and damages it."""
    rows, damage = DAMAGE[how]
    await left_behind(place, *rows, *([changed(4, Status.FAILED)] if has_ended else []))
    await damage(place)


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("how", DAMAGE)
async def test_a_task_without_its_spec_or_payload_is_marked(place, how, has_ended):
    """A live one is quarantined first."""
    await damaged_task(place, how, has_ended=has_ended)
    store, term = await opened(place)
    assert (await recovered(store, term)).live == ()
    (found,) = await store.load_tasks([4])
    assert (found.damage, found.change.status) == (Damage.SPEC, Status.FAILED)


@pytest.mark.parametrize("how", ["spec", "missing row", "group's payloads"])
async def test_a_damaged_task_is_shown_without_a_made_up_spec(place, how):
    """It can still be deleted."""
    await damaged_task(place, how, has_ended=False)
    async with served(place) as (_, web):
        assert (await web.get("/v1/tasks/4")).json()["status"] == "failed"
        assert refusal(await web.get("/v1/tasks/4/detail")) == (409, "data_damaged")
        assert (await web.delete("/v1/tasks/4")).is_success
        assert (await web.get("/v1/tasks/4")).status_code == 404


async def assert_not_redriven(place):
    """No form of redrive revives task 4, or changes a stored spec or journal."""
    selects = [f"SELECT * FROM cronoq_{table}" for table in ("tasks", "journals")]
    before = [await place.select(select) for select in selects]
    async with served(place) as (edge, web):
        assert refusal(await web.post("/v1/tasks/4/retry")) == (409, "not_redrivable")
        for options in ({}, {"from_start": True}, {"dry_run": True}):
            request = tasks_pb2.RedriveRequest(task=task_pb2.TaskRef(id=4), **options)
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await edge.tasks.Redrive(request)
            assert reason_of(error.value)[1]["cause"] == "damaged"
        bulk = await web.post("/v1/bulk", json={"action": "retry", "filter": {}, "limit": 100})
        assert bulk.json()["changed"] == 0
        assert await edge.status(4) == Status.FAILED
    assert [await place.select(select) for select in selects] == before


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("how", ["spec", "missing row", "group's payloads"])
async def test_a_task_without_its_payload_is_not_redriven(place, how, has_ended):
    """It would run with an empty one, and could succeed."""
    await damaged_task(place, how, has_ended=has_ended)
    await assert_not_redriven(place)


@pytest.mark.parametrize("part", [("cronoq_ends", "change"), ("cronoq_journals", "entry")])
async def test_a_task_without_its_state_or_journal_is_not_redriven(place, part):
    """It would repeat its steps."""
    end = changed(4, Status.FAILED, journal=JournalState(1, 10, used=True))
    await left_behind(place, inserted(4), JournalAppended(4, 1, STEP), end)
    await place.spoil(*part, "id", 4)
    await assert_not_redriven(place)


async def test_a_task_with_a_damaged_state_keeps_that_and_shows_its_payload(place):
    """The damaged bytes stay in the tables, and do not pass for an output."""
    store, term = await written(
        place, inserted(1, payload=b'"mine"', content_type="application/json")
    )
    await store.commit(term, batch(2, changed(1, Status.RETRYING)))
    await store.release_leadership(term)
    await place.spoil("cronoq_changes", "change", "id", 1)
    async with served(place) as (_, web):
        detail = (await web.get("/v1/tasks/1/detail")).json()
        assert (detail["task"]["status"], detail["spec"]["payload"]) == ("failed", "mine")
    assert GARBAGE in await dump(place)
    store, _ = await opened(place)
    assert (await store.load_tasks([1]))[0].damage == Damage.STATE
    assert await store.load_outputs([1]) == {}


async def test_a_damaged_journal_is_not_shown_as_empty(place):
    """That would say that no step has run."""
    end = changed(1, Status.FAILED, journal=JournalState(1, 10, used=True))
    await left_behind(place, inserted(1), JournalAppended(1, 1, STEP), end)
    await place.spoil("cronoq_journals", "entry", "id", 1)
    async with served(place) as (_, web):
        assert refusal(await web.get("/v1/tasks/1/detail")) == (409, "data_damaged")


async def test_a_journal_that_is_deleted_after_its_task_was_read_is_not_damaged(sqlite):
    """The task is unknown."""

    class Overtaken(SqliteStore):
        async def load_journal(self, task_id):
            await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": task_id}))
            return await super().load_journal(task_id)

    end = changed(1, Status.FAILED, journal=JournalState(1, 10, used=True))
    await left_behind(sqlite, inserted(1), JournalAppended(1, 1, STEP), end)
    store, clock = Overtaken(sqlite.settings), ManualClock(EPOCH_START + 1)
    try:
        async with serving("", store, clock, grace_s=0) as edge, browsing(edge) as web:
            assert refusal(await web.get("/v1/tasks/1/detail")) == (404, "task_unknown")
    finally:
        await store.close()


async def test_a_child_gets_its_parents_output_or_an_error(place):
    """The first parent has lost the state that says it has an output, the second the output."""
    parents = [(inserted(n), changed(n, has_output=True), output(n)) for n in (1, 2)]
    child = inserted(3, dependencies=(Dependency(1), Dependency(2)))
    await left_behind(place, *parents[0], *parents[1], child)
    await place.spoil("cronoq_ends", "change", "id", 1)
    await run_sql(place, "UPDATE cronoq_ends SET output = NULL WHERE id = 2")
    async with served(place) as (edge, _):
        worker = await edge.worker()
        (lease,) = await worker.leases(1)
        first, second = (workers_pb2.GetOutputRequest(lease=lease.lease, task_id=n) for n in (1, 2))
        assert (await edge.workers.GetOutput(first)).output == b"done"
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await edge.workers.GetOutput(second)
        assert reason_of(error.value)[0] == "DATA_DAMAGED"
        await worker.close()


async def test_the_child_of_a_parent_without_a_row_is_skipped(place):
    """An unknown parent would count as having succeeded."""
    await left_behind(place, inserted(1), inserted(2, dependencies=(Dependency(1),)))
    await place.remove("cronoq_tasks", "id", 1)
    async with served(place) as (edge, _):
        assert await edge.status(2) == Status.SKIPPED


async def test_a_quarantined_schedule_is_listed_until_it_is_put_or_removed(place):
    """Across restarts; calls that would use or overwrite its row are refused."""
    schedules = [StoredSchedule(ScheduleSpec(n, "@yearly", task()), EPOCH_START) for n in "ab"]
    await left_behind(place, *map(ScheduleSaved, schedules))
    for name in "ab":
        await place.spoil("cronoq_schedules", "schedule", "name", name)
    past = {"from_unix_ns": "1", "to_unix_ns": "2"}
    async with served(place) as (_, web):
        for call, body in (
            ("pause", None),
            ("resume", None),
            ("trigger", None),
            ("backfill", past),
        ):
            response = await web.post(f"/v1/schedules/a/{call}", json=body)
            assert refusal(response) == (409, "data_damaged")
        for path in ("schedules", "schedules/a"):
            (await web.get(f"/v1/{path}")).raise_for_status()
    assert await place.select("SELECT schedule FROM cronoq_schedules") == [(GARBAGE,)] * 2
    async with served(place) as (edge, web):
        listed = (await edge.admin.ListRecurring(task_pb2.Empty())).schedules
        assert [(s.name, s.quarantined) for s in listed] == [("a", True), ("b", True)]
        assert all(s.skip_reason and not s.HasField("next_unix_ns") for s in listed)
        shown = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="a"))
        assert not shown.HasField("spec")
        assert (
            await web.put("/v1/schedules/a", json={"cron": "@daily", "template": {}})
        ).is_success
        assert (await web.delete("/v1/schedules/b")).is_success
        listed = (await edge.admin.ListRecurring(task_pb2.Empty())).schedules
        assert [(s.name, s.cron, s.quarantined) for s in listed] == [("a", "@daily", False)]


async def test_a_damaged_group_is_not_rewritten_and_goes_with_its_last_member(place):
    """Whether its members are deleted or pruned."""
    store, term = await written(place, *members(1, 4), *map(changed, (1, 2)))
    await place.spoil("cronoq_tasks", "payloads", "id", 4)
    await store.commit(term, batch(2, TaskDeleted(1), TasksPruned(EPOCH_START + 1, 10)))
    await store.commit(term, batch(3, changed(3), changed(4), TaskDeleted(3)))
    assert await place.select("SELECT payloads FROM cronoq_tasks") == [(GARBAGE,)]
    await store.commit(term, batch(4, TasksPruned(EPOCH_START + 1, 10)))
    assert await place.select("SELECT payloads FROM cronoq_tasks") == []


async def test_the_keys_of_a_damaged_group_hold_until_their_tasks_go(place):
    """A miss would admit a duplicate."""
    store, term = await written(place, *mixed(1, 4), *map(changed, range(1, 5)))
    await place.spoil("cronoq_tasks", "specs", "id", 4)
    (found,) = (await store.find_finished(FinishedQuery(keys=(marker("key", 2),)))).tasks
    assert (found.task_id, found.spec.key, found.damage) == (2, marker("key", 2), Damage.SPEC)
    await store.commit(term, batch(2, *map(TaskDeleted, range(1, 5))))
    assert marked(await dump(place)) == set()


async def test_a_damaged_group_outlives_its_segment(postgres):
    """Its live member takes the damaged bytes along."""
    store, term = await written(postgres, *members(1, 20), *map(changed, range(2, 21)))
    await postgres.spoil("cronoq_tasks", "payloads", "id", 20)
    await store.commit(term, batch(2, inserted(21)))
    for position in (3, 4):
        await store.commit(term, batch(position, TasksPruned(EPOCH_START + 1, 100)))
    assert await segments(postgres) == [0, 2]
    assert ids((await recovered(store, term)).finished) == [1]
    assert (await store.load_tasks([1]))[0].damage == Damage.SPEC
    assert GARBAGE in await dump(postgres)


async def test_a_damaged_bitmap_loses_no_live_task(place):
    """Nor does it revive one that has ended or was deleted."""
    rows = [*members(1, 8), inserted(9, key="k"), changed(2), changed(3)]
    store, term = await written(place, *rows)
    await store.commit(term, batch(2, TaskDeleted(3)))
    await store.release_leadership(term)
    await run_sql(place, "UPDATE cronoq_blocks SET alive = ''")
    found = await recovered(store, await lead(store))
    assert (ids(found.live), ids(found.finished)) == ([1, *range(4, 10)], [2])


async def test_a_damaged_key_filter_hides_no_key(postgres):
    """A miss would admit a duplicate."""
    store, term = await written(postgres, *finished(1, key="a"), *members(2, 21))
    await store.commit(term, batch(2, inserted(22)))
    await store.release_leadership(term)
    await postgres.execute("UPDATE cronoq_segments SET keys = '\\x00' WHERE segment = 1")
    await lead(store)
    assert ids((await store.find_finished(FinishedQuery(keys=("a",)))).tasks) == [1]


@pytest.mark.parametrize("column", ["spec", "created_at"])
async def test_text_in_another_column_of_sqlite_is_damage(sqlite, column):
    """It stops neither recovery nor pruning."""
    store, term = await written(sqlite, inserted(1), *finished(2))
    sqlite.execute(f"UPDATE cronoq_tasks SET {column} = 'edited'")
    sqlite.execute("UPDATE cronoq_ends SET at = 'yesterday'")
    assert (await recovered(store, term)).live == ()
    assert [found.damage for found in await store.load_tasks([1, 2])] == [Damage.SPEC] * 2
    await store.commit(term, batch(2, TasksPruned(EPOCH_START, 10)))
    assert ids(await store.load_tasks([1, 2])) == [1]


async def test_a_damaged_row_of_starts_runs_no_task_again(place):
    """Tasks of its block fail unless they have changed since."""
    running = [changed(n, Status.RUNNING) for n in range(1, 6)]
    store, leadership = await written(place, *map(inserted, (1, 2, 3, 4, 5, 200)), *running)
    await store.commit(leadership, batch(2, changed(1, Status.RETRYING)))
    await place.spoil("cronoq_starts", "changes", "position", 1)
    found = await recovered(store, leadership)
    assert (ids(found.live), ids(found.finished)) == ([1, 200], [5, 4, 3, 2])


@pytest.mark.parametrize("column", ["key", "kind", "tenant", "names"])
async def test_invalid_text_stops_neither_a_recovery_nor_a_deletion(sqlite, column):
    """SQLite stores any bytes as text."""
    ends = [changed(number, Status.FAILED) for number in (1, 2, 5)]
    await left_behind(sqlite, *mixed(1, 4), inserted(5), inserted(6), *ends)
    flipped = "CAST(x'5b22e5225d' AS TEXT)"  # a JSON list, as `names` needs
    await run_sql(sqlite, f"UPDATE cronoq_tasks SET {column} = {flipped}")
    store, term = await opened(sqlite)
    assert 6 in ids((await recovered(store, term)).live)
    await store.commit(term, batch(term.position + 1, TaskDeleted(1)))
    assert ids(await store.load_tasks([1, 5])) == [5]
