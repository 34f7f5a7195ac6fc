"""Look-ups by id and key hold a bounded number of bytes, however many tasks they name."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path

import pytest

from cronoq_server.engine.insight.views import stored_event
from cronoq_server.engine.model import FailureInfo, PastAttempt, Status
from cronoq_server.engine.mutations import ABRIDGED
from cronoq_server.runtime import loading, named
from cronoq_server.runtime.loading import Loader
from cronoq_server.stores.base import FinishedQuery, Store
from cronoq_server.testing.builders import batch, changed, inserted, output
from cronoq_server.testing.store_suite import lead
from tests.stores.test_sqlite import SqlitePlace

FAILED = range(1, 301)
SUCCEEDED = range(301, 311)
PART_BYTES = 200_000
HISTORY = tuple(PastAttempt(n, "worker", 1, 2, "failed", "x" * 8000) for n in range(1, 4))


@pytest.fixture(params=["sqlite", "postgres"])
async def store(
    request: pytest.FixtureRequest, postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Store]:
    """A store with 8 MB of errors, and outputs of which two fill a part and none is cached."""
    monkeypatch.setattr(named, "PART_BYTES", PART_BYTES)
    monkeypatch.setattr(loading, "PART_BYTES", PART_BYTES)
    sqlite = SqlitePlace(tmp_path / "cronoq.db")
    place = sqlite if request.param == "sqlite" else postgres
    writer = await place.open()
    term = await lead(writer)
    rows = [inserted(n, key=f"key-{n}", tenant="acme") for n in (*FAILED, *SUCCEEDED)]
    ends = [
        changed(
            n,
            Status.FAILED,
            message=f"error {n}\n" + "y" * 2000,
            history=HISTORY,
            failure=FailureInfo("code", b"[%d]" % n),
        )
        for n in FAILED
    ]
    ends += [changed(n, has_output=True) for n in SUCCEEDED]
    outputs = [output(n, b"%d" % n * 40_000) for n in SUCCEEDED]
    await writer.commit(term, batch(term.position + 1, *rows, *ends, *outputs))
    await writer.release_leadership(term)
    reader = await place.open()
    await lead(reader)
    yield reader
    await sqlite.close()


async def with_peak[T](work: Awaitable[T]) -> tuple[T, int]:
    """A result, and the most bytes that were allocated for it at a time."""
    tracemalloc.start()
    try:
        return await work, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("by", ["id", "key"])
async def test_submits_and_watches_do_not_load_all_histories(store: Store, by: str) -> None:
    """ST-76. A watcher still gets each whole event."""
    names = [n if by == "id" else f"key-{n}" for n in (*FAILED, 999)]
    found, peak = await with_peak(named.find_outlines(store, names))
    assert peak < 3_000_000
    ends = {
        name: (one.task_id, one.spec.tenant, one.change.status)
        for name, one in found.items()
        if one.change
    }
    assert ends == {names[n - 1]: (n, "acme", Status.FAILED) for n in FAILED}

    (events, refusals), peak = await with_peak(Loader(store).events_of(names, None))
    assert peak < 3_000_000
    assert [name for name, _ in refusals] == names[-1:]
    assert sum(event.message.endswith(ABRIDGED) for event in events) > len(FAILED) / 2
    stored = (await store.find_finished(FinishedQuery(ids=tuple(FAILED)))).tasks
    expected = sorted(map(stored_event, stored), key=lambda event: event.task_id)
    assert await Loader(store).whole_events(events) == expected


async def test_outputs_come_a_few_at_a_time(store: Store) -> None:
    """ST-76. Tasks without an output do not keep the reader from finishing."""
    left, found = {1, 999, *SUCCEEDED}, {}
    while left:
        some, left = await named.first_outputs(store, sorted(left))
        assert len(some) <= 2
        found |= some
    assert {n: one.content for n, one in found.items()} == {
        n: b"%d" % n * 40_000 for n in SUCCEEDED
    }
