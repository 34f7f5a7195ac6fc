"""Evicted payloads in the embedded scheduler, on a real file."""

from __future__ import annotations

import pytest

import cronoq
from cronoq import errors
from cronoq_server import Pool, Scheduler, SqliteStore

MIB = 1024 * 1024
LIMITS = {"limits": {"max_memory_bytes": 16 * MIB}}


async def test_a_backlog_above_the_limit_runs_with_subtasks_and_restarts(tmp_path):
    """Its payloads outlive their scheduler, and each attempt after a wait reads them again."""

    async def whole(text: str, task: cronoq.Attempt):
        if not text.startswith("again"):
            await task.restart("again" + text[:2000])
        return await task.subtask("part", text, name="part")

    texts = [letter * MIB for letter in "abcdefghijklmnopqrst"]
    store = SqliteStore(tmp_path / "tasks.db")
    async with Scheduler(pools=[Pool("default")], store=store, settings=LIMITS) as scheduler:
        tasks = [await scheduler.submit(text, kind="whole") for text in texts]
    pools = [Pool("default", {"whole": whole, "part": str.upper}, slots=8)]
    async with Scheduler(pools=pools, store=store, settings=LIMITS) as scheduler:
        results = [await scheduler.result(task) for task in tasks]
    assert results == ["AGAIN" + text[:2000].upper() for text in texts]


async def test_the_memory_store_refuses_what_it_cannot_hold():
    """It has nowhere to leave payloads."""
    async with Scheduler(pools=[Pool("default")], settings=LIMITS) as scheduler:
        for _ in range(16):
            await scheduler.submit(b"x" * MIB)
        with pytest.raises(errors.QueueFullError, match=r"limits\.max_memory_bytes"):
            await scheduler.submit(b"x")
