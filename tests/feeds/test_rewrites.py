"""Rewriting a volume can take minutes, in which logs stay readable."""

from __future__ import annotations

import asyncio
import threading

import pytest

from cronoq_server.config import FeedsConfig
from cronoq_server.feeds import sqlite
from cronoq_server.feeds.archive import Archive
from cronoq_server.feeds.blocks import Block, Position

KEY, FIRST, SECOND = (1, "default"), Block(1, 1, 1, b"first"), Block(2, 1, 1, b"second")


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_reads_pass_a_rewrite_and_writes_wait(tmp_path, monkeypatch, is_cancelled) -> None:
    """Also once its caller has given up, which does not stop it."""
    loop, began, may_end = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def slow_vacuum(connection, _) -> None:
        connection.execute("BEGIN EXCLUSIVE")
        loop.call_soon_threadsafe(began.set)
        may_end.wait()
        connection.execute("COMMIT")

    monkeypatch.setattr(sqlite, "vacuum", slow_vacuum)
    volumes = sqlite.SqliteVolumes(str(tmp_path / "q.db"), 1)
    archive = Archive(volumes, FeedsConfig())
    try:
        await archive.append([(KEY, FIRST)])
        scrubbing = asyncio.create_task(archive.scrub())
        await began.wait()
        if is_cancelled:
            scrubbing.cancel()
        appending = asyncio.create_task(archive.append([(KEY, SECOND)]))
        for _ in range(3):
            assert await archive.read(KEY, Position(), 99) == FIRST
            assert len(await archive.newest(KEY, 0, 9)) == 1
        may_end.set()
        await appending
        assert is_cancelled or await scrubbing is None
        assert await archive.read(KEY, Position(1, 1), 99) == SECOND
    finally:
        may_end.set()
        await volumes.close()
