"""The SQL view, as the manual shows it. The model tests compare its rows with the store's."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from cronoq_server.engine.model import FIRST_TERMINAL, MILLISECOND, SECOND, Status
from cronoq_server.testing.builders import changed, inserted
from cronoq_server.testing.store_suite import written
from tests.stores.test_sqlite import SqlitePlace
from tools.doc_blocks import ROOT, blocks_of

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
NOON_NS = int(NOON.timestamp()) * SECOND


@pytest.fixture(params=["sqlite", "postgres"])
async def place(request, tmp_path, postgres):
    """Each SQL store."""
    sqlite = SqlitePlace(tmp_path / "cronoq.db")
    yield sqlite if request.param == "sqlite" else postgres
    await sqlite.close()


async def test_the_manuals_report_counts_every_task(place):
    """Each final status has its word."""
    (report,) = [b for b in blocks_of(ROOT / "docs/stores.md") if "cronoq_all_tasks" in b.text]
    final = [status for status in Status if status >= FIRST_TERMINAL]
    rows = [inserted(n, kind="ab"[n > 100]) for n in range(1, 201)]
    await written(place, *rows, *(changed(n, status) for n, status in enumerate(final, 1)))
    expected = [("a", status.name.lower(), 1) for status in final]
    expected += [("a", "live", 100 - len(final)), ("b", "live", 100)]
    assert await place.select(report.text) == sorted(expected)


async def test_instants_are_in_utc(place):
    """A live task has no end."""
    rows = [inserted(n, at=NOON_NS) for n in (1, 2)]
    await written(place, *rows, changed(1, at=NOON_NS + 250 * MILLISECOND))
    found = await place.select("SELECT created_at, ended_at FROM cronoq_all_tasks ORDER BY id")
    if isinstance(place, SqlitePlace):
        created, ended = "2026-03-01 12:00:00.000", "2026-03-01 12:00:00.250"
    else:
        created, ended = NOON, NOON.replace(microsecond=250_000)
    assert found == [(created, ended), (created, None)]
