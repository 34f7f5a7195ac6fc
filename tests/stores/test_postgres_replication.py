"""Under synchronous replication, a commit that only the primary has is never acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cronoq import Client
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.pg_session import connect, lock_key
from cronoq_server.testing.builders import batch, inserted
from cronoq_server.testing.store_suite import acquire, ids, recovered, written
from tests.api.conftest import serving
from tests.stores.pg import Cluster, find_programs, running_cluster
from tests.stores.pg_place import PostgresPlace


@pytest.fixture(scope="module")
def primary() -> Iterator[Cluster]:
    """A server whose commits wait for one standby."""
    with running_cluster() as cluster:
        cluster.stop()
        (cluster.data / "postgresql.auto.conf").write_text("synchronous_standby_names = '*'\n")
        cluster.start()
        yield cluster


@asynccontextmanager
async def standby(primary: Cluster, directory: Path) -> AsyncIterator[None]:
    """Receives and confirms the primary's log while the block runs."""
    process = await asyncio.create_subprocess_exec(
        find_programs() / "pg_receivewal", "--synchronous", "-D", directory, "-d", primary.url
    )
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def interrupt(place: PostgresPlace, work: asyncio.Task[Any], function: str) -> None:
    """Interrupts every wait for the standby until the work has ended; raises what it raised."""
    while not work.done():
        await place.execute(
            f"SELECT {function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        )
    await work


async def unlocked(place: PostgresPlace) -> None:
    """Waits until the lock of a closed session is free."""
    while await place.execute("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"):
        pass


@pytest.mark.parametrize("function", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_an_interrupted_commit_waits_for_the_standby(
    primary: Cluster, tmp_path: Path, function: str
) -> None:
    """So does its retry, which finds the batch on the primary, and the start of a term."""
    place = PostgresPlace(primary)
    async with standby(primary, tmp_path):
        store, term = await written(place, inserted(1))
    for _ in range(2):
        commit = asyncio.create_task(store.commit(term, batch(2, inserted(2))))
        with pytest.raises(Unavailable):
            await interrupt(place, commit, function)
    assert len(await place.execute("SELECT id FROM cronoq_tasks")) == 2
    async with standby(primary, tmp_path):
        await store.commit(term, batch(2, inserted(2)))
        assert ids((await recovered(store, term)).live) == [1, 2]
        await store.release_leadership(term)
    with pytest.raises(Unavailable):
        await interrupt(place, asyncio.create_task(acquire(store)), function)
    await place.close()


async def test_a_failed_takeover_is_reported_until_a_server_leads(
    primary: Cluster, tmp_path: Path
) -> None:
    """The next server to get the lock waits for the same standby, so nothing has recovered."""
    place = PostgresPlace(primary)
    async with standby(primary, tmp_path):
        first, term = await written(place, inserted(1))
        second = await place.open()
        assert await acquire(second) is None
        await first.release_leadership(term)
    await unlocked(place)
    with pytest.raises(Unavailable):
        await interrupt(place, asyncio.create_task(acquire(first)), "pg_cancel_backend")
    await unlocked(place)
    takeover = asyncio.create_task(acquire(second))
    while not await place.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"):
        assert not takeover.done()
    with pytest.raises(Unavailable):
        await acquire(first)
    async with standby(primary, tmp_path):
        await takeover
        assert await acquire(first) is None
        await place.close()


async def test_a_former_leader_does_not_take_its_own_session_for_a_leader(
    primary: Cluster, tmp_path: Path
) -> None:
    """Its takeover failed without raising the epoch, after which its sessions were named."""
    place = PostgresPlace(primary)
    async with standby(primary, tmp_path):
        store, term = await written(place, inserted(1))
        await store.release_leadership(term)
        await unlocked(place)
        rival = await connect(place.settings, primary.url, "rival")
        await rival.execute("BEGIN; LOCK cronoq_leader IN EXCLUSIVE MODE")
        takeover = asyncio.create_task(acquire(store))
        while not takeover.done():
            await place.execute("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted")
        with pytest.raises(Unavailable):
            await takeover
        await rival.execute("ROLLBACK")
        await rival.execute(
            "SELECT pg_advisory_lock($1)", lock_key(place.settings.schema, "leader")
        )
        with pytest.raises(Unavailable):
            await acquire(store)
        await rival.close()
        await place.close()


async def test_repeated_log_rows_wait_for_the_standby(primary: Cluster, tmp_path: Path) -> None:
    """The repetition adds no row, but its receipt lets the worker forget the lines."""
    place, rows = PostgresPlace(primary), [(1, "default", 1, 1, 1, b"line")]
    volumes = PostgresVolumes(place.settings)
    async with standby(primary, tmp_path):
        await written(place, inserted(1))
        await volumes.insert(1, [])
    for _ in range(2):
        insert = asyncio.create_task(volumes.insert(1, rows))
        with pytest.raises(Unavailable):
            await interrupt(place, insert, "pg_cancel_backend")
    async with standby(primary, tmp_path):
        await volumes.insert(1, rows)
        await volumes.close()
        await place.close()


async def test_a_scrub_waits_for_the_standby(primary: Cluster, tmp_path: Path) -> None:
    """It finds nothing to do if an interrupted one has removed logs and errors on the primary."""
    place = PostgresPlace(primary)
    config = f"[store]\nkind='postgres'\nurl='{primary.url}'\nschema='scrubbed'\n"
    async with AsyncExitStack() as stack:
        async with standby(primary, tmp_path):
            edge = await stack.enter_async_context(serving(config))
            client = await stack.enter_async_context(Client(str(edge.server.address)))
            assert not await client.scrub(rewrite=False, erased_ids=[1])
        scrub = asyncio.create_task(client.scrub(rewrite=False, erased_ids=[1]))
        await interrupt(place, scrub, "pg_cancel_backend")
        async with standby(primary, tmp_path):
            await stack.aclose()
            await place.close()
    assert "copies on the database's standby" in [line.partition(":")[0] for line in scrub.result()]
