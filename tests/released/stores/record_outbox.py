"""Has the installed server leave an outbox with waiting and refused rows."""

from __future__ import annotations

import asyncio
import json

import asyncpg

from cronoq import outbox_text
from cronoq_server.outbox.schema import install_sql
from tests.api.conftest import serving

SUBMIT = "SELECT cronoq_outbox.submit($1)"


def outbox_configuration(url: str) -> str:
    """A server that relays this database's outbox."""
    return f"[[outboxes]]\nname = 'shop'\nurl = '{url}'\n"


async def write_outbox(url: str) -> None:
    """One row is refused by a server; three more are written after it has stopped."""
    db = await asyncpg.connect(url)
    await db.execute(install_sql())
    await db.execute(SUBMIT, json.dumps({"key": "refused", "priority": "soonish"}))
    async with serving(outbox_configuration(url)), asyncio.timeout(60):
        while not await db.fetchval("SELECT count(*) FROM cronoq_outbox.refused"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    async with db.transaction():
        await db.execute(SUBMIT, outbox_text("invoice", {"city": "Zürich"}, key="parent"))
        await db.execute(SUBMIT, json.dumps({"key": "child", "deps": [{"key": "parent"}]}))
    await db.execute(SUBMIT, json.dumps({"kind": "keyless", "payload": 3}))
    await db.close()
