"""Removes the stored logs of tasks that no longer exist, and those older than `feeds.keep_s`.

A deleted task's logs go at once. A sweep finds the rest: those of pruned tasks, and of tasks whose
leader failed between deleting them and their logs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, NoReturn

from cronoq_server.feeds.archive import Archive
from cronoq_server.runtime.named import finished_parts
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Store, StoreError

TASKS_PER_STEP: Final = 500
STEP_EVERY_S = 0.2
"""Limits a sweep to a few percent of a core."""

FIRST_SWEEP_AFTER_S = 10.0
RETRY_AFTER_S = 1.0
SCRUB_AFTER_S = 1.0
"""Deletions come in runs, and one scrub serves them all."""

SCRUB_PAUSE_FACTOR: Final = 50
"""A scrub rewrites whole volumes, so a pause this many times as long follows it."""

log = SafeLogger(__name__)


class KnownTasks:
    """Tells which tasks exist.

    Attributes:
        sweep_every_s: The pause between two sweeps.
    """

    def __init__(self, in_memory: Callable[[int], bool], store: Store, sweep_every_s: float):
        self.sweep_every_s = sweep_every_s
        self._in_memory = in_memory
        self._store = store

    async def missing(self, ids: Iterable[int]) -> set[int]:
        """Those of these ids that name no task. Raises `StoreError`."""
        unknown = sorted({task_id for task_id in ids if not self._in_memory(task_id)})
        missing: set[int] = set()
        for start in range(0, len(unknown), TASKS_PER_STEP):
            some = set(unknown[start : start + TASKS_PER_STEP])
            async for finished in finished_parts(self._store, sorted(some)):
                some.difference_update(finished)
            if some:  # one may have been redriven meanwhile, or its end is not committed yet
                some.difference_update(t.task_id for t in await self._store.load_tasks(list(some)))
            missing |= some
        return missing


class Expiry:
    """Erases from one archive, for one leadership."""

    def __init__(self, archive: Archive, tasks: KnownTasks) -> None:
        self._archive = archive
        self._tasks = tasks
        self._deleted: set[int] = set()
        self._has_deleted = asyncio.Event()
        self._has_erased = asyncio.Event()

    def erase_soon(self, ids: Iterable[int]) -> None:
        """Has the logs of deleted tasks erased."""
        self._deleted.update(ids)
        self._has_deleted.set()

    async def erase_deleted(self) -> None:
        """Erases what `erase_soon` was given. Raises `StoreError`."""
        while self._deleted:
            ids = sorted(self._deleted)
            for start in range(0, len(ids), TASKS_PER_STEP):
                some = ids[start : start + TASKS_PER_STEP]
                await self._archive.erase(some)
                self._deleted.difference_update(some)
                self._has_erased.set()

    async def keep_erasing(self) -> NoReturn:
        """Runs `erase_deleted` whenever there is work."""
        while True:
            await self._has_deleted.wait()
            self._has_deleted.clear()
            try:
                await self.erase_deleted()
            except StoreError as error:
                _report(error)
                self._has_deleted.set()
                await asyncio.sleep(RETRY_AFTER_S)

    async def keep_scrubbing(self) -> NoReturn:
        """Scrubs the archive after rows were erased."""
        loop, backoff_s = asyncio.get_running_loop(), 0.0
        while True:
            await self._has_erased.wait()
            await asyncio.sleep(SCRUB_AFTER_S)
            self._has_erased.clear()
            began = loop.time()
            try:
                await self._archive.scrub()
                pause_s, backoff_s = SCRUB_PAUSE_FACTOR * (loop.time() - began), 0.0
            except StoreError as error:
                _report(error)
                self._has_erased.set()
                # A reader is soon gone, while a full disk lasts.
                backoff_s = max(4 * backoff_s, RETRY_AFTER_S, loop.time() - began)
                pause_s = backoff_s = min(backoff_s, self._tasks.sweep_every_s)
            await asyncio.sleep(pause_s)

    async def keep_sweeping(self) -> NoReturn:
        """Sweeps soon after the leadership has begun, and then regularly."""
        await asyncio.sleep(FIRST_SWEEP_AFTER_S)
        while True:
            try:
                await self._sweep(STEP_EVERY_S)
            except StoreError as error:
                _report(error)
            await asyncio.sleep(self._tasks.sweep_every_s)

    async def scrub(self, *, rewrite: bool) -> None:
        """Does at once all that the loops would do later. Raises `StoreError`."""
        await self.erase_deleted()
        await self._sweep(0)
        if rewrite:
            await self._archive.scrub()

    async def _sweep(self, pause_s: float) -> None:
        try:
            await self._archive.drop_expired()
        except StoreError as error:  # a backup may hold a volume, whose rows can still be erased
            _report(error)
        after = 0
        while ids := await self._archive.tasks_after(after, TASKS_PER_STEP):
            if missing := await self._tasks.missing(ids):
                await self._archive.erase(sorted(missing))
                self._has_erased.set()
            after = ids[-1]
            await asyncio.sleep(pause_s)
        await self._archive.drop_empty()


def _report(error: StoreError) -> None:
    text = "logs of deleted or expired tasks stay until the next try: %s"
    log.warning(text, error, extra={"action": "feed_erasure_failed"})
