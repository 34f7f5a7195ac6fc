"""A PostgreSQL look-up reads about as many rows as it returns.

The planner's statistics lag behind fast-growing tables, so these tests inspect executed plans.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import TaskDeleted, TasksPruned, Tombstone
from cronoq_server.stores.base import LATEST, FinishedQuery
from cronoq_server.stores.postgres import PostgresStore, reads, sizes, tombstones
from cronoq_server.stores.postgres.ledger import Segments
from cronoq_server.stores.postgres.pruning import HIDDEN, OLDEST, WITH_VISIBLE_ENDS
from cronoq_server.stores.postgres.removal import delete_ends
from cronoq_server.stores.postgres.session import connect
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted, output
from cronoq_server.testing.store_suite import ids, lead
from tests.stores.pg_place import PostgresPlace

NAMES = range(100, 120)
ROWS_MAX = 500
"""Rows that all parts of a plan together may handle for 20 tasks."""


class Explained:
    """A connection that counts the rows that plans handle."""

    def __init__(self, connection: Any) -> None:
        self.rows = 0
        self.read_whole: set[str] = set()
        self.indexes: set[str] = set()
        self.looks_by_key = 0
        self._connection = connection

    async def fetch(self, statement: str, *values: Any) -> list[Any]:
        """Runs a statement twice: once to count, once for its rows."""
        explained = await self._connection.fetchval(
            f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", *values
        )
        plan = json.loads(explained)[0]["Plan"]
        self.rows += handled(plan)
        self.read_whole |= read_whole(plan)
        self.indexes |= indexes(plan)
        self.looks_by_key += looks_by_key(plan)
        found: list[Any] = await self._connection.fetch(statement, *values)
        return found

    async def fetchrow(self, statement: str, *values: Any) -> Any:
        """The first row, found as `fetch` finds it."""
        return next(iter(await self.fetch(statement, *values)), None)

    async def fetchval(self, statement: str, *values: Any) -> Any:
        """Not counted: it reads one row."""
        return await self._connection.fetchval(statement, *values)


def handled(plan: dict[str, Any]) -> int:
    """Rows that a node and those below it returned or threw away."""
    rows = plan["Actual Rows"] + sum(n for k, n in plan.items() if k.startswith("Rows Removed"))
    return int(rows * plan["Actual Loops"]) + sum(handled(part) for part in plan.get("Plans", ()))


def read_whole(plan: dict[str, Any]) -> set[str]:
    """Tables that a plan reads from end to end."""
    found = set().union(*(read_whole(part) for part in plan.get("Plans", ())))
    if plan["Node Type"] == "Seq Scan":
        found.add(plan["Relation Name"])
    return found


def indexes(plan: dict[str, Any]) -> set[str]:
    """The indexes that a plan uses."""
    own = {plan["Index Name"]} if "Index Name" in plan else set()
    return own.union(*map(indexes, plan.get("Plans", ())))


def looks_by_key(plan: dict[str, Any]) -> int:
    """How often a plan goes down an index of keys."""
    looks = sum(looks_by_key(part) for part in plan.get("Plans", ()))
    if plan.get("Index Name", "").endswith("_key_idx"):
        looks += int(plan["Actual Loops"])
    return looks


@pytest.fixture
def place(postgres: PostgresPlace) -> PostgresPlace:
    """A fresh schema."""
    return postgres


Look = Callable[[Any, Segments], Awaitable[Any]]

FAILED = TaskFilter(statuses=(Status.FAILED,))
LOOKS: dict[str, Look] = {
    "by id": lambda db, at: reads.named(db, at, FinishedQuery(ids=tuple(NAMES))),
    "by key": lambda db, at: reads.named(
        db, at, FinishedQuery(keys=tuple(f"key-{n}" for n in NAMES))
    ),
    "outputs": lambda db, at: reads.outputs(db, at, list(NAMES)),
    "whole tasks": lambda db, at: reads.tasks(db, at, list(NAMES)),
    "live tasks": lambda db, at: reads.live(db, at, list(range(1, 21))),
    "a page": lambda db, at: reads.page(
        db, at, FinishedQuery(filter=TaskFilter(), after=1000, limit=20)
    ),
    "the newest": lambda db, at: reads.page(
        db, at, FinishedQuery(filter=TaskFilter(), newest_first=True, limit=20)
    ),
    "a page by key": lambda db, at: reads.page(
        db, at, FinishedQuery(filter=TaskFilter(keys=("key-100", "key-2000")), limit=20)
    ),
    "ends": lambda db, at: reads.page(
        db, at, FinishedQuery(filter=TaskFilter(), ended_after=2, limit=20)
    ),
    "failures": lambda db, at: reads.page(db, at, FinishedQuery(filter=FAILED)),
    "the latest failures": lambda db, at: reads.page(
        db, at, FinishedQuery(filter=FAILED, ended_until=LATEST)
    ),
    "sizes": lambda db, at: sizes.of_tasks(db, at, NAMES),
    "the oldest ends": lambda db, _: db.fetch(OLDEST, 3, 700, 20),
    "hidden ends": lambda db, _: db.fetch(HIDDEN, 3, 700, 9, 2500, 20),
}


async def filled(place: PostgresPlace) -> PostgresStore:
    """Three thousand tasks in ten segments; all but the first twenty have ended."""
    store = place.open_with(segment_rows=300)
    leadership = await lead(store)
    for position in range(1, 11):
        numbers = range((position - 1) * 300 + 1, position * 300 + 1)
        rows = [inserted(n, key=f"key-{n}") for n in numbers]
        ends = [m for n in numbers if n > 20 for m in (changed(n), output(n))]
        await store.commit(leadership, batch(position, *rows, *ends))
    return store


@asynccontextmanager
async def explaining(place: PostgresPlace) -> AsyncIterator[Explained]:
    """A connection like those of the store."""
    db = await connect(place.settings, place.settings.url, "test")
    try:
        await db.execute(reads.PLANNING)
        yield Explained(db)
    finally:
        db.terminate()


async def cached_plans(store: PostgresStore, part: str) -> list[dict[str, Any]]:
    """The plans of the writer's prepared statements that contain this text."""

    async def plans(db: Any) -> list[str]:
        statements = await db.fetch(
            "SELECT name, cardinality(parameter_types) FROM pg_prepared_statements "
            "WHERE strpos(statement, $1) > 0",
            part,
        )
        calls = [f"{name}({', '.join(['NULL'] * count)})" for name, count in statements]
        return [await db.fetchval(f"EXPLAIN (FORMAT JSON) EXECUTE {call}") for call in calls]

    return [json.loads(plan)[0]["Plan"] for plan in await store._writer.run(plans)]


@pytest.mark.parametrize("name", LOOKS)
async def test_a_look_up_handles_few_rows(place: PostgresPlace, name: str) -> None:
    """Twenty of three thousand, in many segments."""
    store = await filled(place)
    assert store._segments is not None
    async with explaining(place) as explained:
        await LOOKS[name](explained, store._segments)
        assert 0 < explained.rows < ROWS_MAX
        assert explained.read_whole == set()


async def test_the_superseded_changes_of_a_task_are_skipped(place: PostgresPlace) -> None:
    """Older versions kept them all, and a long transaction still does."""
    store = place.open_with()
    leadership = await lead(store)
    await store.commit(leadership, batch(1, *map(inserted, range(1, 6))))
    last = [changed(n, Status.RETRYING, attempt=n) for n in (1, 2, 4)]
    await store.commit(leadership, batch(2, *last))
    await place.execute(
        "INSERT INTO cronoq_changes SELECT segment, id, -n, '' "
        "FROM cronoq_changes, generate_series(1, 2000) n WHERE id > 1"
    )
    async with explaining(place) as explained:
        await reads.live_pieces(explained, store._segments, [1, 2, 3, 4])
        found, _ = await reads.live(explained, store._segments, [1, 2, 3, 4])
        assert [task.change for task in found] == [*last[:2], None, last[2]]
        assert explained.rows < ROWS_MAX
        measured = await sizes.of_tasks(explained, store._segments, [1, 2])
        assert measured[1] < 1000 < 1_000_000 <= measured[2]


@pytest.mark.parametrize("number", [600, 601, 890])
async def test_whether_a_segment_can_be_dropped_is_one_look_at_its_index(
    place: PostgresPlace, number: int
) -> None:
    """However many of its ends lie behind the mark."""
    await filled(place)
    async with explaining(place) as explained:
        await explained.fetch(WITH_VISIBLE_ENDS, [3], 3, number)
        assert explained.rows <= 5
        assert explained.read_whole == set()


@pytest.mark.parametrize(
    "look",
    [
        *(pytest.param(LOOKS[name], id=name) for name in ("by key", "whole tasks")),
        pytest.param(lambda db, _: delete_ends(db, 1, list(NAMES)), id="deletion"),
    ],
)
async def test_an_end_is_found_by_id_in_a_table_that_was_analyzed_empty(
    place: PostgresPlace, look: Look
) -> None:
    """All indexes then cost the same, and a session keeps its plan while the table grows."""
    store = place.open_with()
    await store.commit(await lead(store), batch(1, *(inserted(n, key=f"key-{n}") for n in NAMES)))
    await place.execute("ANALYZE cronoq_ends")
    assert store._segments is not None
    async with explaining(place) as explained:
        await look(explained, store._segments)
    assert "cronoq_ends_1_pkey" in explained.indexes
    assert not [index for index in explained.indexes if "position" in index]


async def test_a_commit_does_not_read_the_whole_leader_table(place: PostgresPlace) -> None:
    """After a long transaction elsewhere, it has many empty pages that vacuum does not remove."""
    store = place.open_with()
    leadership = await lead(store)
    await store.commit(leadership, batch(1, inserted(1)))
    await store.commit(leadership, batch(2, changed(1)))
    await store.commit(leadership, batch(3, TasksPruned(EPOCH_START + 1, 100)))
    found = await cached_plans(store, "UPDATE cronoq_leader")
    assert list(map(read_whole, found)) == [set(), set()]


@pytest.mark.parametrize(
    ("table", "wrong"),
    [
        ("cronoq_ends_1", "cronoq_ends_1_position_id_idx"),
        ("cronoq_tombstones", "cronoq_tombstones_pkey"),
    ],
)
async def test_an_update_by_id_reads_no_index_of_positions(
    place: PostgresPlace, table: str, wrong: str
) -> None:
    """A late output and a redaction. Of indexes that cost the same, the newest is chosen."""
    store = place.open_with()
    leadership = await lead(store)
    await store.commit(leadership, batch(1, inserted(1)))
    await place.execute(
        "ALTER TABLE cronoq_tombstones DROP CONSTRAINT cronoq_tombstones_pkey, "
        "ADD PRIMARY KEY (position, id)"
    )
    await store.commit(leadership, batch(2, changed(1)))
    await place.execute(f"ANALYZE {table}")
    await store.commit(leadership, batch(3, output(1)))
    assert await place.select("SELECT id FROM cronoq_ends WHERE output IS NOT NULL") == [(1,)]
    await store.commit(leadership, batch(4, TaskDeleted(1)))
    (plan,) = await cached_plans(store, f"UPDATE {table}")
    assert wrong not in indexes(plan)
    assert not read_whole(plan)


async def test_tombstones_are_found_by_an_index_of_ids(place: PostgresPlace) -> None:
    """The primary key begins with the position, so it would be read whole for each id."""
    store = await place.open()
    removed = [Tombstone(n, at, "default", Status.FAILED, 1, 0) for n in NAMES for at in (1, 2)]
    await store.commit(await lead(store), batch(1, *removed))
    async with explaining(place) as explained:
        found = await tombstones.load(explained, [103, 100, 101, 100, 7])
    assert sorted(one.task_id for one in found) == [100, 100, 101, 101, 103, 103]
    assert explained.indexes == {"cronoq_tombstones_by_id"}


NEW_KEYS = tuple(f"new-{n}" for n in range(100))


async def test_a_key_is_looked_for_where_it_may_be(place: PostgresPlace) -> None:
    """New keys in hardly any of ten full segments, a known one in its own."""
    store = await filled(place)
    segments = store._segments
    assert segments is not None
    async with explaining(place) as explained:
        assert (await reads.named(explained, segments, FinishedQuery(keys=NEW_KEYS))).tasks == []
        assert explained.looks_by_key < 2 * len(NEW_KEYS)
        explained.looks_by_key = 0
        named = FinishedQuery(keys=("key-700",))
        assert ids((await reads.named(explained, segments, named)).tasks) == [700]
        assert explained.looks_by_key < len(segments)


async def test_a_later_leader_knows_where_keys_may_be(place: PostgresPlace) -> None:
    """Of full segments it reads what was stored, and it rebuilds the filter of the last."""
    store = await filled(place)
    assert store._term is not None
    await store.release_leadership(store._term)
    leadership = await lead(store)
    segments = store._segments
    assert segments is not None
    assert (len(segments.unread), segments.filters) == (9, {})
    for keys in (("key-700",), ("key-2950",), NEW_KEYS):
        found = await store.find_finished(FinishedQuery(keys=keys))
        assert [task.spec.key for task in found.tasks] == [key for key in keys if key[:3] == "key"]
    assert (segments.unread, sorted(segments.filters)) == ({}, list(range(1, 11)))
    rows = [m for n in range(3001, 3302) for m in (inserted(n, key=f"key-{n}"), changed(n))]
    await store.commit(leadership, batch(11, *rows))
    found = await store.find_finished(FinishedQuery(keys=("key-3001", "key-2950")))
    assert sorted(ids(found.tasks)) == [2950, 3001]


async def test_a_rebuilt_filter_has_old_keys_and_those_committed_meanwhile(
    place: PostgresPlace,
) -> None:
    """Of groups and of single tasks, also if they sort before those that were already read."""
    store = place.open_with(segment_rows=5000)

    async def commit(leadership: Any, position: int, keys: list[str]) -> None:
        first = position * 1000
        numbers = [*range(first, first + len(keys) - 1), first + len(keys)]  # the last is single
        rows = [inserted(number, key=key) for number, key in zip(numbers, keys, strict=True)]
        await store.commit(leadership, batch(position, *rows, *map(changed, numbers)))

    old, new = [f"old-{n}" for n in range(600)], [f"later-{n}" for n in range(10)]
    leadership = await lead(store)
    await commit(leadership, 1, old)
    await store.release_leadership(leadership)
    leadership = await lead(store)
    segments = store._segments
    assert segments is not None
    for key in old[-2:]:
        assert len((await store.find_finished(FinishedQuery(keys=(key,)))).tasks) == 1
    assert segments.filters == {}
    await commit(leadership, 2, new)

    found = await store.find_finished(FinishedQuery(keys=(*old, *new)))

    assert {task.spec.key for task in found.tasks} == {*old, *new}
    assert len(segments.that_may_hold(NEW_KEYS)[1]) < len(NEW_KEYS) / 10
