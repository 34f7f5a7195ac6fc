"""Runs the features' load beside a campaign's own, in a process that may be on another host."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import asyncpg
import msgspec

from cronoq_server.outbox.schema import install_sql
from tests.e2e.features.history import History, counts, violations
from tests.e2e.features.load import FINISH_S, Settings
from tests.e2e.features.webhook import webhook_pool
from tests.processes import ROOT

APPLICATION = """
CREATE SCHEMA shop;
CREATE TABLE shop.orders (token text);
CREATE TABLE shop.account AS SELECT 0 AS n;
"""


async def install_outbox(database: str) -> None:
    """Creates an empty outbox and the load's own tables, in place of earlier ones."""
    # A campaign may have put the default tablespace on a small disk that it removes later.
    db = await asyncpg.connect(database, server_settings={"default_tablespace": ""})
    try:
        await db.execute("DROP SCHEMA IF EXISTS shop, cronoq_outbox CASCADE")
        await db.execute(install_sql() + APPLICATION)
    finally:
        await db.close()


def server_config(database: str, webhook: str, limits: str = "") -> str:
    """The tables that servers need for the load; `limits` has more lines of `[limits]`."""
    return webhook_pool(webhook) + (
        f'\n[[outboxes]]\nname = "shop"\nurl = "{database}"\n'
        f"[limits]\nmax_memory_bytes = {16 * 2**20}\n{limits}"
    )


class Features:
    """The running load."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def check(self) -> Counter[str]:
        """Ends the load, asserts its invariants, and returns how much of each feature it used."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        async with asyncio.timeout(6 * FINISH_S):  # The load extends its own limit.
            output, _ = await self._process.communicate()
        assert self._process.returncode == 0, "the features' load failed; see its traceback"
        history = msgspec.json.decode(output, type=History)
        found = violations(history)
        assert not found, "\n".join([f"{len(found)} violations", *found[:20]])
        return counts(history) + Counter(seen_prefetched=history.prefetched)


@asynccontextmanager
async def features(settings: Settings, wrapper: Sequence[str] = ()) -> AsyncIterator[Features]:
    """Starts the load, and returns once its backlog is stored. `wrapper` is a command prefix."""
    command = (sys.executable, "-m", "tests.e2e.features.load", msgspec.json.encode(settings))
    process = await asyncio.create_subprocess_exec(
        *wrapper, *command, cwd=ROOT, stdin=PIPE, stdout=PIPE
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(FINISH_S):
            assert await process.stdout.readline(), "the features' load did not start"
        yield Features(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
