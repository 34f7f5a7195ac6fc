"""The steps of a move. At no moment can both stores be served with the same tasks.

1. The target is marked as unfinished before anything is written to it.
2. The copy is verified, and the target's mark gets a new timestamp.
3. The source is marked as moved, with that timestamp.
4. The target's mark is removed.

A run that finds the source unmarked starts over. One that finds equal timestamps does step 4.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import NoReturn

from cronoq_server.engine.model import SECOND
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.feeds.sqlite import SqliteVolumes
from cronoq_server.store_copy import logs, source, tasks
from cronoq_server.store_copy.target import Target
from cronoq_server.store_copy.tasks import Progress, Side
from cronoq_server.stores.base import JournalStore, Leadership, StoreError, TimeBase, Unavailable
from cronoq_server.stores.postgres import PostgresStore
from cronoq_server.stores.postgres.session import PostgresSettings
from cronoq_server.stores.sqlite import SqliteStore
from cronoq_server.stores.sqlite.file import SqliteSettings


async def copy_store(file: SqliteSettings, database: PostgresSettings, progress: Progress) -> None:
    """Moves a store, or finishes a move that was interrupted.

    Raises:
        StoreError: It could not be done; the message says why.
    """
    target = Target(database)
    try:
        stamp = source.moved_at(file)
        if stamp is None:
            await source.check_stopped(file)
            await target.prepare()
            stamp = await _copy(file, database, target, progress)
        await target.publish(stamp)
    finally:
        target.close()


async def _copy(
    file: SqliteSettings, database: PostgresSettings, target: Target, progress: Progress
) -> str:
    """Steps 1 to 3, as the leader of both stores; returns the timestamp."""
    async with AsyncExitStack() as stack:
        # A crashed leader's lease is taken only after it has been watched for its whole length.
        patience_s = (file.lease_ttl + 2 * file.lock_poll) / SECOND
        old = await stack.enter_async_context(
            _leading(SqliteStore(file, cache_bytes=0), "source", patience_s)
        )
        new = await stack.enter_async_context(
            _leading(PostgresStore(database, cache_bytes=0), "target", 0)
        )
        await target.mark_unfinished()
        old_logs, new_logs = (
            SqliteVolumes(file.path, old.term.high_water),
            PostgresVolumes(database),
        )
        stack.push_async_callback(old_logs.close)
        stack.push_async_callback(new_logs.close)

        async def work() -> None:
            await tasks.copy(old, new, progress)
            await logs.copy(old_logs, new_logs, progress)
            await tasks.verify(old, new, progress)

        await _while_leading(work(), (old.term, new.term), file.lease_renew / SECOND / 2)
        stamp = await target.mark_verified(new.term, old.term)
        source.mark_moved(file, old.term.epoch, stamp)
    return stamp


@asynccontextmanager
async def _leading(store: JournalStore, name: str, patience_s: float) -> AsyncIterator[Side]:
    holder, until = f"copy-store {secrets.token_hex(8)}", time.monotonic() + patience_s
    try:
        while (term := await store.acquire_leadership(holder, time.time_ns(), TimeBase())) is None:
            if time.monotonic() >= until:
                raise Unavailable(f"a leader holds the {name}: stop all its servers")
            await asyncio.sleep(0.1)
        try:
            yield Side(store, term)
        finally:
            with suppress(StoreError):  # the term ends with this process
                await store.release_leadership(term)
    finally:
        await store.close()


async def _while_leading(
    work: Awaitable[None], terms: tuple[Leadership, ...], every_s: float
) -> None:
    """Renews the terms during the work, and ends it if one is lost."""

    async def renew() -> NoReturn:
        while True:
            await asyncio.sleep(every_s)
            for term in terms:
                await term.check()

    both = (asyncio.ensure_future(work), asyncio.ensure_future(renew()))
    try:
        done, _ = await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in both:
            task.cancel()
        await asyncio.gather(*both, return_exceptions=True)
