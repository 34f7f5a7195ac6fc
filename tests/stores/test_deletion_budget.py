"""One commit deletes a bounded number of bytes, since all other writes wait for it."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from cronoq import BulkAction, Client, TaskFilter
from cronoq_server.engine import model
from cronoq_server.engine.mutations import JournalAppended, JournalEntry, TaskDeleted, TasksPruned
from cronoq_server.rescue.backlog import Backlog
from cronoq_server.rescue.deleting import delete
from cronoq_server.runtime.refusals import STOPPING, Refused
from cronoq_server.stores import deletion_budget
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.postgres import sizes
from cronoq_server.stores.sqlite import pruning
from cronoq_server.testing.builders import EPOCH_START, changed, inserted, output
from cronoq_server.testing.store_suite import lead
from tests.api.conftest import serving
from tests.api.web import browsing
from tests.stores.raw import marker
from tests.stores.test_retention import HOUR, Log
from tests.stores.test_sqlite import SqlitePlace

LARGE = 40_000
TASKS = range(1, 9)


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    """The third large task exhausts it."""
    monkeypatch.setattr(deletion_budget, "BYTES_PER_TASK", 100)


@pytest.fixture(params=["sqlite", "postgres"])
async def place(request, postgres, tmp_path):
    """An empty store."""
    sqlite = SqlitePlace(tmp_path / "cronoq.db")
    yield sqlite if request.param == "sqlite" else postgres
    await sqlite.close()


def large_task(number, part):
    """The rows of a finished task, of which only this part is large and marked."""
    content = {"payload": b"", "output": b"", "journal": b""}
    content[part] = marker(part, number).encode().ljust(LARGE)
    step = JournalEntry(1, "step", 1, EPOCH_START, 1, content["journal"])
    return [
        inserted(number, payload=content["payload"]),
        JournalAppended(number, 1, step),
        changed(number, has_output=True),
        output(number, content["output"]),
    ]


@pytest.mark.parametrize("was_needed", [False, True])
@pytest.mark.parametrize("part", ["payload", "output", "journal"])
async def test_a_step_of_pruning_ends_at_its_budget(place, part, was_needed):
    """ST-63. On PostgreSQL, tasks that were needed have become stragglers."""
    log = await Log(place, await place.open()).take_over()
    await log.write(*(row for number in TASKS for row in large_task(number, part)))
    if was_needed:
        await log.prune(21, keep=tuple(TASKS))
    for first_left in (4, 7, 9):
        await log.write(TasksPruned(EPOCH_START + HOUR, 1000))
        assert await log.stored() == set(range(first_left, 9))
        assert log.store.has_more_to_prune() == (first_left < 9)


async def test_a_step_of_pruning_measures_few_more_tasks_than_it_takes(place, monkeypatch):
    """Measuring reads every row of a journal, inside the commit."""
    log = await Log(place, await place.open()).take_over()
    await log.write(*(row for number in range(1, 101) for row in large_task(number, "journal")))
    measured = []

    def counting(measure):
        return lambda db, numbers: measured.extend(numbers) or measure(db, numbers)

    monkeypatch.setattr(sizes, "of_journals", counting(sizes.of_journals))
    monkeypatch.setattr(pruning, "stored_sizes", counting(pruning.stored_sizes))
    await log.write(TasksPruned(EPOCH_START + HOUR, 1000))
    assert min(await log.stored()) == 4
    assert 3 <= len(measured) <= 32


async def test_a_move_of_live_tasks_ends_at_the_budget(postgres):
    """Even within one block of ids."""
    log = await Log(postgres, postgres.open_with(segment_rows=len(TASKS))).take_over()
    await log.write(*(inserted(number, payload=bytes(LARGE)) for number in TASKS))
    await log.write(inserted(9))
    for moved in (3, 6, 8):
        await log.write(TasksPruned(EPOCH_START + HOUR, 1000))
        assert await postgres.select("SELECT count(*) FROM cronoq_tasks_0") == [(moved,)]


@pytest.mark.parametrize("keyed", [False, True])
async def test_a_group_that_a_move_has_split_is_recovered_and_erased(postgres, monkeypatch, keyed):
    """Its row still holds the members that have moved."""
    monkeypatch.setattr("cronoq_server.stores.postgres.pruning.count_within_budget", lambda *_: 3)
    log = await Log(postgres, postgres.open_with(segment_rows=len(TASKS))).take_over()
    await log.write(*log.submitted(TASKS, keyed=keyed))
    await log.write(*(changed(n, model.Status.RUNNING, lease=n) for n in TASKS), inserted(9))
    tasks = await log.store.load_tasks(range(1, 10))
    await log.write(TasksPruned(EPOCH_START, 1000))
    assert await postgres.select("SELECT count(*) FROM cronoq_tasks_0") == [(3,)]
    await log.take_over()
    assert [t async for chunk in log.store.recover(log.term, 0) for t in chunk.live] == tasks
    await log.write(*log.ended([3, 4]))
    await log.write(TaskDeleted(3), TaskDeleted(4))
    assert await log.stored() == set(TASKS) - {3, 4}
    await log.prune(21)
    assert await postgres.select("SELECT segment FROM cronoq_segments") == [(2,)]
    assert await log.store.load_tasks(range(1, 10)) == tasks[:2] + tasks[4:]


async def test_the_budget_grows_with_the_limit(place):
    """A pruner that is behind must delete more than one commit can add."""
    log = await Log(place, await place.open()).take_over()
    await log.write(*(row for number in TASKS for row in large_task(number, "payload")))
    await log.write(TasksPruned(EPOCH_START + HOUR, 2000))
    assert await log.stored() == {6, 7, 8}


async def test_a_bulk_delete_takes_several_commits_for_one_page(place, monkeypatch):
    """ST-76. The caller needs no further call."""
    store = await place.open()
    commit, deleted = store.commit, []

    async def counting(term, batch):
        if count := sum(isinstance(row, TaskDeleted) for row in batch.others):
            deleted.append(count)
        await commit(term, batch)

    monkeypatch.setattr(store, "commit", counting)
    async with serving(store=store) as edge, browsing(edge) as web:
        tasks = [{"kind": "large", "payload": "x" * LARGE} for _ in TASKS]
        (await web.post("/v1/batches", json={"tasks": tasks})).raise_for_status()
        for action in ("cancel", "delete"):
            body = {"action": action, "filter": {"kinds": ["large"]}}
            done = (await web.post("/v1/bulk", json=body)).raise_for_status().json()
            assert (done["matched"], done["changed"], done["next_after"]) == (8, 8, None)
        assert (await web.get("/v1/tasks")).json()["tasks"] == []
    assert deleted == [3, 3, 2]


@pytest.fixture
async def filled(tmp_path):
    """A SQLite store with large finished tasks and no leader."""
    place = SqlitePlace(tmp_path / "filled.db")
    log = await Log(place, await place.open()).take_over()
    await log.write(*(row for number in TASKS for row in large_task(number, "payload")))
    await log.store.release_leadership(log.term)
    yield log.store
    await place.close()


@pytest.mark.parametrize(("limit", "deleted"), [(5, 3), (0, 8)])
async def test_a_refused_part_ends_its_page(filled, monkeypatch, limit, deleted):
    """A refusal says that nothing was executed, so a client would repeat the whole limit."""
    async with serving(store=filled) as edge, Client(str(edge.server.address)) as client:
        limiter, asked = edge.server.api.engine.limiter, itertools.count(1)
        enter = limiter.enter

        def refuse_second_part(kind):
            if next(asked) == 3:
                raise Refused(STOPPING)
            enter(kind)

        monkeypatch.setattr(limiter, "enter", refuse_second_part)
        done = await client.bulk(BulkAction.DELETE, TaskFilter(), limit=limit)
        assert (done.changed, len(await filled.load_tasks(TASKS))) == (deleted, 8 - deleted)


async def test_a_bulk_delete_outlasts_a_failed_measurement(filled, monkeypatch):
    """As it does any other failed read."""
    monkeypatch.setattr(filled, "measure_stored", AsyncMock(side_effect=Unavailable("lost")))
    async with serving(store=filled) as edge, Client(str(edge.server.address)) as client:
        assert (await client.bulk(BulkAction.DELETE, TaskFilter())).changed == 8


async def test_a_measurement_ends_at_the_request_timeout(filled, monkeypatch):
    """The store may not answer at all."""
    monkeypatch.setattr(filled, "measure_stored", lambda _: asyncio.Future())
    async with serving(store=filled) as edge, browsing(edge) as web:
        engine = edge.server.api.engine
        engine.limits = replace(engine.limits, request_timeout_s=0.2)
        async with asyncio.timeout(30):
            assert (await web.post("/v1/bulk", json={"action": "delete"})).status_code == 503


async def test_an_offline_delete_takes_several_commits(filled):
    """It may be meant to relieve a disk that has no room for a large log."""
    totals = []
    await delete(Backlog(filled, await lead(filled), progress=totals.append), model.TaskFilter())
    assert totals == [3, 6, 8]
