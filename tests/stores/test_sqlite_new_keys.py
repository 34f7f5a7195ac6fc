"""Keys that wait for a merge into SQLite's index are found, erased and merged like any other."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from cronoq_server.engine.model import TaskFilter
from cronoq_server.engine.mutations import Mutation, TaskDeleted
from cronoq_server.stores.base import FinishedQuery, Rejected, Store
from cronoq_server.stores.sqlite import SqliteStore, new_keys
from cronoq_server.testing.builders import batch, changed, inserted
from cronoq_server.testing.store_suite import ids, lead
from tests.stores.test_sqlite import SqlitePlace

BATCH = 8
MERGE_KEYS = 100


@pytest.fixture
async def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SqlitePlace]:
    """A file in which a few small batches make a merge."""
    sizes = {"BATCH_MIN": BATCH, "MERGE_KEYS": MERGE_KEYS, "_PART_KEYS": 20, "_READ_KEYS": 7}
    for name, size in sizes.items():
        monkeypatch.setattr(new_keys, name, size)
    made = SqlitePlace(tmp_path / "cronoq.db")
    yield made
    await made.close()


def ended(keys: dict[int, str]) -> list[Mutation]:
    """Tasks that are submitted together, and end."""
    return [*(inserted(number, key=key) for number, key in keys.items()), *map(changed, keys)]


async def assert_found(store: Store, stored: dict[int, str], wanted: list[str]) -> None:
    """Each kind of lookup by key finds exactly the stored tasks, which ended in order of id."""
    assert isinstance(store, SqliteStore)
    matches = {number: key for number, key in stored.items() if key in wanted}
    newest = {key: number for number, key in matches.items()}
    named = FinishedQuery(keys=tuple(wanted))
    page = FinishedQuery(filter=TaskFilter(keys=tuple(wanted)), limit=1000)

    assert {t.spec.key: t.task_id for t in (await store.find_finished(named)).tasks} == newest
    assert (await store.measure_finished(named)).keys() == newest.keys()
    assert ids((await store.find_finished(page)).tasks) == list(matches)


@pytest.mark.parametrize("batches_per_term", [1, 7, 100])
async def test_keys_are_found_throughout_merges(place: SqlitePlace, batches_per_term: int) -> None:
    """Beside repeated keys, deletions and rejected batches, and however short the terms are."""
    rng, stored = random.Random(batches_per_term), dict[int, str]()
    names = [f"key-{number}" for number in range(300)]
    store, other = await place.open(), await place.open()
    leadership = await lead(store)
    for position in range(1, 46):
        if position % batches_per_term == 0:
            await store.release_leadership(leadership)
            store, other = other, store
            leadership = await lead(store)
        keys = dict(enumerate(rng.choices(names, k=BATCH), position * BATCH))
        if position % 3 == 0:
            with pytest.raises(Rejected):
                await store.commit(leadership, batch(position, *ended(keys), changed(9999)))
        gone = rng.sample(list(stored), min(2, len(stored)))
        await store.commit(leadership, batch(position, *ended(keys), *map(TaskDeleted, gone)))
        wanted = [*keys.values(), *map(stored.pop, gone), *rng.sample(names, 20)]
        stored |= keys

        await assert_found(other, stored, wanted)
        waiting = place.execute("SELECT id, key FROM cronoq_new_keys")
        assert {*waiting, *place.execute("SELECT id, key FROM cronoq_keys")} == {*stored.items()}
        assert len(waiting) < 1.6 * MERGE_KEYS
    await assert_found(store, stored, names)


async def test_a_merge_copies_keys_in_their_order(place: SqlitePlace) -> None:
    """That is what lets them share pages, and lets the next leader continue."""
    store = await place.open()
    leadership = await lead(store)
    names = [f"key-{number:03}" for number in range(MERGE_KEYS)]
    keys = dict(enumerate(random.Random(1).sample(names, len(names)), 1))
    first, last = list(keys.items())[:-BATCH], list(keys.items())[-BATCH:]
    await store.commit(leadership, batch(1, *ended(dict(first))))
    assert place.execute("SELECT key FROM cronoq_keys") == []

    await store.commit(leadership, batch(2, *ended(dict(last))))

    copied = [key for (key,) in place.execute("SELECT key FROM cronoq_keys ORDER BY key")]
    assert copied == names[: 3 * BATCH]


async def test_a_reader_forgets_the_keys_that_were_merged(place: SqlitePlace) -> None:
    """So its memory is bounded."""
    store = await place.open()
    assert isinstance(store, SqliteStore)
    leadership = await lead(store)
    for position in range(1, 51):
        keys = {n: f"key-{n}" for n in range(position * BATCH, (position + 1) * BATCH)}
        await store.commit(leadership, batch(position, *ended(keys)))
        await store.find_finished(FinishedQuery(keys=("unknown",)))

    held = await store._reader.run(lambda db: len(db.new_keys))  # type: ignore[attr-defined]
    assert 0 < held < 2 * MERGE_KEYS


async def test_ids_below_those_that_a_reader_has_seen_are_found(place: SqlitePlace) -> None:
    """Lower ids, and those that are negative when stored, go straight into the index."""
    store = await place.open()
    leadership = await lead(store)
    for position, first in enumerate((1024, 128, 1 << 63), 1):
        keys = {number: f"key-{number}" for number in range(first, first + BATCH)}
        await store.commit(leadership, batch(position, *ended(keys)))
        await assert_found(store, keys, list(keys.values()))


@pytest.mark.parametrize("damage", ["CAST(x'6bff' AS TEXT)", "CAST(x'6be2' AS TEXT)", "x'ff0022'"])
async def test_a_damaged_key_hides_only_its_own_task(place: SqlitePlace, damage: str) -> None:
    """Its bytes are not UTF-8, and it is read together with other keys."""
    store = await place.open()
    keys = {number: f"clé-{number}" for number in range(1, BATCH + 1)}
    await store.commit(await lead(store), batch(1, *ended(keys)))
    place.execute(f"UPDATE cronoq_new_keys SET key = {damage} WHERE id = 3")

    wanted = [*keys.values(), "absent", "k\N{REPLACEMENT CHARACTER}"]
    del keys[3]
    await assert_found(await place.open(), keys, wanted)


@pytest.mark.parametrize("encoding", ["UTF-16le", "UTF-16be"])
async def test_keys_are_found_in_a_utf16_file(place: SqlitePlace, encoding: str) -> None:
    """Such a file was created by another program."""
    with closing(sqlite3.connect(place.settings.path)) as db:
        db.executescript(f"PRAGMA encoding = '{encoding}'; CREATE TABLE theirs (x)")
    store = await place.open()
    keys = {number: f"clé-{number}" for number in range(1, BATCH + 1)}
    await store.commit(await lead(store), batch(1, *ended(keys)))

    await assert_found(store, keys, [*keys.values(), "absent"])
