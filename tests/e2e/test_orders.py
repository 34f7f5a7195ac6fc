"""Journals across real processes that die; `./justw campaign sleepers` is the long form."""

from __future__ import annotations

import asyncio

import pytest

from tests.e2e.backend import SHORT, sqlite_backend
from tests.e2e.orders import Plan, run_scenario


@pytest.mark.long
async def test_every_order_ends_and_no_step_runs_after_its_record(tmp_path):
    """Workers die inside steps and return with new code, and the leader is killed."""
    with sqlite_backend(tmp_path, SHORT) as backend:
        async with asyncio.timeout(180):
            counts = await run_scenario(tmp_path, backend.store, Plan())

    assert counts["orders"] == 200
    assert counts["runs cut off before their record"] >= counts["workers died"] >= 1
