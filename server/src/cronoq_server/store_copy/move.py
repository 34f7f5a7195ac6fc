"""The steps of a move. At no moment can both stores be served with the same tasks.

1. The target is marked as unfinished before anything is written to it.
2. The copy is verified, and the target's mark gets a new timestamp.
3. The source is marked as moved, with that timestamp.
4. The target's mark is removed.

A run that finds the source unmarked starts over. One that finds equal timestamps does step 4.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from cronoq_server.config.store_limits import STORE_LIMITS
from cronoq_server.engine.model import SECOND
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.feeds.sqlite import SqliteVolumes
from cronoq_server.figures.postgres import PostgresRows
from cronoq_server.figures.sqlite import SqliteRows
from cronoq_server.store_copy import figures, logs, source, tasks
from cronoq_server.store_copy.target import Target
from cronoq_server.store_copy.tasks import Progress, Side
from cronoq_server.stores.base import JournalStore, Rejected, Unavailable
from cronoq_server.stores.offline_term import leading, while_leading
from cronoq_server.stores.postgres import PostgresStore
from cronoq_server.stores.postgres.session import PostgresSettings, TooManyConnections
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
            logs.check_present(file.path)
            figures.check_present(file.path)
            await target.prepare()
            stamp = await _copy(file, database, target, progress)
        await target.publish(stamp)
    except TooManyConnections as error:
        raise Unavailable(f"{error}; copy-store needs five connections") from error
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
        new_store = PostgresStore(database, cache_bytes=0)
        new = await stack.enter_async_context(_leading(new_store, "target", 0))
        await target.mark_unfinished()
        old_logs, new_logs = (
            SqliteVolumes(file.path, old.term.high_water),
            PostgresVolumes(database),
        )
        stack.push_async_callback(old_logs.close)
        stack.push_async_callback(new_logs.close)

        async def work() -> None:
            try:
                await tasks.copy(old, new, progress)
            except Rejected:
                # Not checked in advance: a longer key fits if PostgreSQL can compress it.
                await tasks.check_keys(old, STORE_LIMITS["postgres"]["max_key_len"])
                raise
            await logs.copy(old_logs, new_logs, progress)
            await tasks.verify(old, new, progress)
            await figures.copy(SqliteRows(file.path), PostgresRows(new_store), progress)

        await while_leading(work(), (old.term, new.term), file.lease_renew / SECOND / 2)
        stamp = await target.mark_verified(new.term, old.term)
        source.mark_moved(file, old.term.epoch, stamp)
    return stamp


@asynccontextmanager
async def _leading(store: JournalStore, name: str, patience_s: float) -> AsyncIterator[Side]:
    async with leading(store, "copy-store", name, patience_s) as term:
        yield Side(store, term)
