"""A batch that is one statement is fenced like a transaction."""

from __future__ import annotations

import pytest

from cronoq_server.stores.base import Fenced
from cronoq_server.stores.postgres import single_statement
from cronoq_server.stores.postgres.rows import Plan
from cronoq_server.testing.builders import batch, inserted
from cronoq_server.testing.store_suite import finished, ids, recovered, written

END = finished(1)[-1]
BATCHES = {
    "values": ([inserted(2)], [1, 2]),
    "arrays": ([inserted(2), inserted(3), inserted(5000)], [1, 2, 3, 5000]),
    "last of a block": ([END], []),
    "last of a block, arrays": ([END, inserted(5000), inserted(5001)], [5000, 5001]),
}


async def rows(place):
    """All that a single statement can write."""
    tables = ("tasks", "ends", "changes", "starts", "blocks", "leader")
    return [await place.execute(f"SELECT * FROM cronoq_{table}") for table in tables]


@pytest.mark.parametrize("name", BATCHES)
async def test_it_is_written_once(postgres, monkeypatch, name):
    """Without the statements of a transaction."""
    store, term = await written(postgres, inserted(1))
    monkeypatch.delattr(Plan, "write")
    mutations, live = BATCHES[name]
    for _ in range(2):
        await store.commit(term, batch(2, *mutations))
        assert ids((await recovered(store, term)).live) == live


@pytest.mark.parametrize("change", ["epoch = epoch + 1", "holder = NULL"])
@pytest.mark.parametrize("name", BATCHES)
async def test_it_writes_nothing_after_its_term(postgres, name, change):
    """Even if the store has not noticed the end."""
    store, term = await written(postgres, inserted(1))
    await postgres.execute(f"UPDATE cronoq_leader SET {change}")
    before = await rows(postgres)
    with pytest.raises(Fenced):
        await store.commit(term, batch(2, *BATCHES[name][0]))
    assert await rows(postgres) == before


@pytest.mark.parametrize("given", [{"payload": bytes(40_000)}, {"tags": (("a", "b" * 1000),)}])
async def test_a_batch_of_many_bytes_is_streamed(postgres, monkeypatch, given):
    """PostgreSQL refuses a statement of 1 GiB, and nothing bounds what one step writes."""
    store, term = await written(postgres, inserted(1))
    monkeypatch.setattr(single_statement, "BYTES_MAX", 10_000)
    monkeypatch.delattr(single_statement, "write")
    await store.commit(term, batch(2, *(inserted(n, key=str(n), **given) for n in range(2, 22))))
    assert ids((await recovered(store, term)).live) == list(range(1, 22))
