"""Tables are created by migrations and dropped by segment, keeping their live rows."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partialmethod

import asyncpg
import pytest

from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import TasksPruned
from cronoq_server.stores.base import (
    FinishedQuery,
    Leadership,
    Store,
    Unusable,
)
from cronoq_server.stores.migrations import steps
from cronoq_server.stores.postgres import PostgresStore
from cronoq_server.stores.postgres.session import quoted
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted
from cronoq_server.testing.store_suite import (
    acquire,
    finished,
    ids,
    lead,
    opened,
    recovered,
    written,
)
from tests.stores.pg import Cluster
from tests.stores.pg_place import PostgresPlace


@pytest.fixture
def place(postgres: PostgresPlace) -> PostgresPlace:
    """A fresh schema."""
    return postgres


# --- tables --------------------------------------------------------------------------------------


async def test_many_openers_of_one_schema_apply_each_step_once(place: PostgresPlace) -> None:
    """One of them leads, the others find the tables there."""
    stores = [await place.open() for _ in range(4)]
    terms = await asyncio.gather(*(acquire(store) for store in stores))
    assert sum(term is not None for term in terms) == 1
    rows = await place.execute("SELECT version FROM cronoq_schema_version ORDER BY version")
    assert [version for (version,) in rows] == [step.version for step in steps("postgres")]


async def test_a_newer_schema_is_refused_on_opening_and_before_leading(
    place: PostgresPlace,
) -> None:
    """By who connects now, and by who did before it became newer; a leader works on."""
    leader, leadership = await opened(place)
    standby = await place.open()
    assert await acquire(standby) is None
    await place.execute("INSERT INTO cronoq_schema_version (version) VALUES (1000)")
    await leader.commit(leadership, batch(1, inserted(1)))
    await leader.release_leadership(leadership)
    for store in (standby, await place.open()):
        with pytest.raises(Unusable, match="version 1000"):
            await acquire(store)
    async with asyncio.timeout(60):  # the database frees a closed session's lock a moment later
        while await place.advisory_locks():
            pass


async def test_two_schemas_of_one_database_know_nothing_of_each_other(
    place: PostgresPlace, cluster: Cluster
) -> None:
    """Each has its leader, its epochs and its tasks."""
    other = PostgresPlace(cluster)
    here, first = await written(place, inserted(1))
    there, second = await written(other, inserted(2))
    await here.commit(first, batch(2, inserted(3)))
    assert ids(await here.load_tasks([1, 2, 3])) == [1, 3]
    assert ids(await there.load_tasks([1, 2, 3])) == [2]
    await second.check()
    await other.close()
    await other.drop()


async def segments(place: PostgresPlace) -> list[int]:
    """The segments whose tables are there."""
    rows = await place.execute(
        "SELECT c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid "
        "WHERE i.inhparent = 'cronoq_tasks'::regclass"
    )
    return sorted(int(name.rpartition("_")[2]) for (name,) in rows)


async def lived(store: Store, leadership: Leadership, position: int, *numbers: int) -> None:
    """A batch in which these tasks came and ended."""
    rows = itertools.chain.from_iterable(
        finished(number, at=EPOCH_START + position, key=f"key-{number}") for number in numbers
    )
    await store.commit(leadership, batch(position, *rows))


async def test_segments_are_dropped_as_a_whole_and_stragglers_live_on(
    place: PostgresPlace,
) -> None:
    """What still lives in an old segment is written anew, changes as before, and ends as before."""
    store, leadership = await opened(place)
    await store.commit(leadership, batch(1, inserted(1, payload=b"p"), inserted(2)))
    await store.commit(leadership, batch(2, changed(1, Status.RUNNING)))
    for position in range(3, 13):
        await lived(store, leadership, position, *range(position * 10, position * 10 + 10))
    assert len(await segments(place)) == 6
    for position in range(13, 20):
        await store.commit(leadership, batch(position, TasksPruned(EPOCH_START + 12, 30)))
    assert await segments(place) == [0, 5]
    await store.release_leadership(leadership)
    leadership = await lead(store)
    found = await recovered(store, leadership)
    assert [(t.task_id, t.spec.payload, t.change) for t in found.live] == [
        (1, b"p", changed(1, Status.RUNNING)),
        (2, b"", None),
    ]
    assert len(found.finished) == 10
    await store.commit(leadership, batch(20, changed(1, Status.RETRYING), changed(2)))
    found = await recovered(store, leadership)
    assert found.live[0].change == changed(1, Status.RETRYING)
    assert found.finished[0].task_id == 2
    assert ids(await store.load_tasks([1, 2])) == [2, 1]
    await store.commit(leadership, batch(21, TasksPruned(EPOCH_START + 99, 30)))
    assert await store.load_tasks([2]) == []
    assert (await place.execute("SELECT id FROM cronoq_tasks_0"))[0][0] == 1


async def test_a_segment_that_is_read_from_is_dropped_another_time(place: PostgresPlace) -> None:
    """Pruning never waits for a reader, and the batch is committed all the same."""
    store, leadership = await opened(place)
    for position in range(1, 6):
        await lived(store, leadership, position, *range(position * 20, position * 20 + 20))
    before = await segments(place)
    reader = await asyncpg.connect(place.settings.url)
    read = reader.transaction()
    await read.start()
    await reader.fetch(f"SELECT id FROM {quoted(place.settings.schema)}.cronoq_tasks")
    await store.commit(leadership, batch(6, TasksPruned(EPOCH_START + 5, 100)))
    assert await segments(place) == before
    assert len((await recovered(store, leadership)).finished) == 20
    await read.rollback()
    await reader.close()
    await store.commit(leadership, batch(7, TasksPruned(EPOCH_START + 5, 100)))
    assert len(await segments(place)) == len(before) - 1


async def test_no_commit_waits_for_an_analyze(place):
    """The newest segment grows meanwhile."""
    store, leadership = await opened(place)
    await lived(store, leadership, 1, *range(20, 40))
    before = await segments(place)
    other = await asyncpg.connect(place.settings.url)
    await other.execute(f"BEGIN; ANALYZE {quoted(place.settings.schema)}.cronoq_tasks")
    await lived(store, leadership, 2, *range(40, 60))
    assert await segments(place) == before
    await other.execute("ROLLBACK")
    await other.close()
    await lived(store, leadership, 3, *range(60, 80))
    assert len(await segments(place)) == len(before) + 1
    assert len((await recovered(store, leadership)).finished) == 60


async def test_bitmaps_are_empty_when_all_tasks_have_ended(
    place: PostgresPlace,
) -> None:
    """A block without a living task has no row."""
    store, leadership = await written(place, *(inserted(n) for n in range(1000, 3000, 100)))
    assert len(await place.execute("SELECT block FROM cronoq_blocks")) == 3
    await store.commit(leadership, batch(2, *(changed(n) for n in range(1000, 3000, 100))))
    assert await place.execute("SELECT block FROM cronoq_blocks") == []


async def test_tables_of_the_first_version_are_taken_over(place: PostgresPlace) -> None:
    """Segments that were filled before nobody noted keys are looked into, indexed and dropped."""
    store, leadership = await written(place, *finished(1, key="a"))
    await store.release_leadership(leadership)
    await store.close()
    await place.execute("ALTER TABLE cronoq_segments DROP COLUMN keys")
    for column in ("first_id", "priorities", "payloads", "specs", "offsets", "names"):
        await place.execute(f"ALTER TABLE cronoq_tasks DROP {column} CASCADE")
    await place.execute("DROP TABLE cronoq_keys, cronoq_trees, cronoq_buckets, cronoq_declarations")
    await place.execute("DROP TABLE cronoq_starts, cronoq_journals, cronoq_servers, cronoq_holds")
    await place.execute("DROP INDEX cronoq_failures_by_id_1, cronoq_failures_by_position_1")
    await place.execute(
        "ALTER TABLE cronoq_leader DROP first_id, DROP origin, DROP pruned_tombstone"
    )
    await place.execute(
        "DROP TABLE cronoq_forks, cronoq_figures, cronoq_tombstones, cronoq_children"
    )
    await place.execute("DELETE FROM cronoq_schema_version WHERE version > 1")
    store, leadership = await opened(place)
    assert await place.select("SELECT to_regclass('cronoq_failures_by_id_1')") != [(None,)]
    running = [changed(n, Status.RUNNING) for n in range(2, 10)]
    await store.commit(leadership, batch(2, *map(inserted, range(2, 10)), *running))
    for position in range(3, 6):
        numbers = range(position * 20, position * 20 + 20)
        rows = [m for n in numbers for m in finished(n, key=f"key-{n}")]
        await store.commit(leadership, batch(position, *rows))
    found = await store.find_finished(FinishedQuery(keys=("a", "key-65", "key-99", "b")))
    assert sorted(ids(found.tasks)) == [1, 65, 99]
    for position in (6, 7):
        await store.commit(leadership, batch(position, TasksPruned(EPOCH_START + 1, 100)))
    assert 1 not in await segments(place)
    assert [task.change for task in (await recovered(store, leadership)).live] == running


async def test_what_happens_in_one_batch_is_written_once(place: PostgresPlace) -> None:
    """A task that comes and starts is one row, one that also ends is two."""
    await written(
        place,
        inserted(1),
        changed(1, Status.RUNNING),
        inserted(2),
        changed(2, Status.RUNNING),
        *finished(3),
    )
    counts = [
        len(await place.execute(f"SELECT id FROM cronoq_{table}"))
        for table in ("tasks", "changes", "ends")
    ]
    assert counts == [3, 0, 1]


async def test_the_keys_of_stragglers_are_found(place: PostgresPlace) -> None:
    """After their segment is dropped, by the leader that moved them and by the next."""
    store, leadership = await written(
        place, *(inserted(n, key=f"key-{n}") for n in range(1, 21)), *map(changed, range(2, 21))
    )
    await store.commit(leadership, batch(2, inserted(21)))
    for position in (3, 4):
        await store.commit(leadership, batch(position, TasksPruned(EPOCH_START + 1, 100)))
    await store.commit(leadership, batch(5, changed(1)))
    assert await segments(place) == [0, 2]
    for _ in range(2):
        found = await store.find_finished(FinishedQuery(keys=("key-1", "key-2")))
        assert ids(found.tasks) == [1]
        await store.release_leadership(leadership)
        leadership = await lead(store)


READS: dict[str, Callable[[PostgresStore], Awaitable[object]]] = {
    "key": lambda store: store.find_finished(FinishedQuery(keys=("key-1",))),
    "page": lambda store: store.find_finished(FinishedQuery(filter=TaskFilter())),
    "size": lambda store: store.measure_finished(FinishedQuery(keys=("key-1",))),
    "tasks": lambda store: store.load_tasks([1, 2]),
    "payload": lambda store: store.load_payloads([2]),
    "change": lambda store: store.load_changes([2]),
}


@pytest.mark.parametrize(
    ("read", "statement", "prunes"),
    [
        ("key", 0, 1),
        ("size", 0, 1),
        ("tasks", 1, 1),
        ("page", 1, 2),
        ("payload", 0, 2),
        ("change", 0, 2),
    ],
)
async def test_a_read_finds_tasks_that_move_meanwhile(
    place: PostgresPlace, monkeypatch: pytest.MonkeyPatch, read: str, statement: int, prunes: int
) -> None:
    """Before one of its statements, a step of pruning moves them; a second drops their segment."""
    store = place.open_with(segment_rows=2)
    term = await lead(store)
    await store.commit(term, batch(1, *finished(1, key="key-1"), inserted(2, payload=b"p")))
    await store.commit(term, batch(2, changed(2, Status.RUNNING), inserted(3)))
    expected = await READS[read](store)
    fetches = itertools.count()

    async def overtaken(
        db: asyncpg.Connection, fetch: Callable[..., Awaitable[object]], *arguments: object
    ) -> object:
        if next(fetches) == statement:
            for position in range(3, 3 + prunes):
                await store.commit(term, batch(position, TasksPruned(EPOCH_START + 1, 10, (1,))))
        return await fetch(db, *arguments)

    for name in ("fetch", "fetchrow"):
        method = partialmethod(overtaken, getattr(asyncpg.Connection, name))
        monkeypatch.setattr(asyncpg.Connection, name, method)
    assert await READS[read](store) == expected


async def test_a_long_lived_task_deletes_its_superseded_changes(place: PostgresPlace) -> None:
    """It keeps its first ones and the last, and a short-lived neighbour keeps all."""
    store = await place.open()
    leadership = await lead(store)
    await store.commit(leadership, batch(1, inserted(1), inserted(2)))
    for attempt in range(1, 49):
        changes = [changed(1, Status.RETRYING, attempt=attempt)]
        if attempt <= 3:
            changes.append(changed(2, Status.RETRYING, attempt=attempt))
        await store.commit(leadership, batch(attempt + 1, *changes))
    counts = "SELECT id, count(*), max(position) FROM cronoq_changes GROUP BY id ORDER BY id"
    assert await place.select(counts) == [(1, 15, 49), (2, 3, 4)]
