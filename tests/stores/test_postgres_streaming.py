"""Writes that are interrupted while PostgreSQL's socket is full."""

import asyncio
from contextlib import closing

import pytest

from cronoq_server.stores.postgres.session import ManagedConnection, connect


class Rows(list):
    """More bytes than a socket holds; calls a function once the sender first waits."""

    def __init__(self, action):
        super().__init__([(bytes(1 << 20),)] * 12)
        self._action = action

    def __iter__(self):
        asyncio.get_running_loop().call_soon(self._action)
        return super().__iter__()


def managed(place):
    """A connection like the one for commits."""
    settings = place.settings
    return closing(
        ManagedConnection(lambda: connect(settings, settings.url, "test"), stops_statements=False)
    )


@pytest.mark.parametrize("by_copy", [False, True])
async def test_a_connection_lost_between_rows_is_replaced(postgres, by_copy):
    """The work is repeated without waiting for a timeout."""
    used = []

    async def work(db):
        used.append(db)
        if len(used) == 1:
            await db.execute("CREATE TEMPORARY TABLE sink (content bytea)")
            rows = Rows(db._transport.abort)
            if by_copy:
                await db.copy_records_to_table("sink", records=rows)
            else:
                await db.executemany("INSERT INTO sink VALUES ($1)", rows)

    with managed(postgres) as connection:
        await connection.run(work)
    assert len(used) == 2


async def test_work_can_be_cancelled_between_rows(postgres):
    """The commit timeout depends on it."""
    with managed(postgres) as connection:
        task = asyncio.create_task(
            connection.run(lambda db: db.executemany("SELECT $1::bytea IS NULL", Rows(task.cancel)))
        )
        await asyncio.wait([task])
        assert task.cancelled()
        assert not connection.is_open
