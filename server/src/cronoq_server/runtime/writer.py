"""Makes steps durable, with one commit or leadership check in flight at a time.

Rules a change must keep:

1. An attempt that ends as `Unavailable`, or takes longer than `commit_timeout`, may have happened:
   the same batch is tried again, with the same number, until the store says yes or no.
2. A retry begins only after the attempt before has ended; ending a cancelled one safely is the
   store's duty.
3. A check begins after the reads that it covers have arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cronoq_server.engine.model import MILLISECOND, SECOND, Duration, Instant
from cronoq_server.engine.mutations import TaskDeleted
from cronoq_server.runtime.clock import Clock, after
from cronoq_server.runtime.evicted_histories import complete_batch
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Batch, Leadership, Store, StoreError, Unavailable

log = SafeLogger(__name__)

BACKOFF_MIN: Duration = 100 * MILLISECOND
BACKOFF_MAX: Duration = 2 * SECOND


class Writer:
    """The driver's only write path to its store.

    Attributes:
        begun: Mono instant at which the present work began.
        failing: Whether the last attempt was not confirmed.
        on_deleted: Receives the ids of the tasks that a durable batch has deleted.
    """

    def __init__(
        self,
        store: Store,
        leadership: Leadership,
        clock: Clock,
        commit_timeout: Duration,
        wakeup: asyncio.Event,
    ) -> None:
        self.begun: Instant = 0
        self.failing = False
        self.on_deleted: Callable[[list[int]], object] = lambda _: None
        self._store = store
        self._leadership = leadership
        self._clock = clock
        self._timeout = commit_timeout
        self._wakeup = wakeup
        self._batch: Batch | None = None
        self._work: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether something was begun and not yet taken."""
        return self._work is not None

    def begin(self, batch: Batch | None, now: Instant) -> None:
        """Starts a commit, or a leadership check (None); wakes the driver when it is done."""
        assert self._work is None
        self.begun = now
        self._batch = batch
        self._work = asyncio.get_running_loop().create_task(self._decide(batch))

    def is_decided(self) -> bool:
        """Whether `take` may be called."""
        return self._work is not None and self._work.done()

    def take(self) -> Batch | None:
        """Returns the batch that is durable now, None after a check.

        Raises:
            Fenced: The leadership is over.
            Rejected: The batch can never be stored.
        """
        work, batch = self._work, self._batch
        assert work is not None
        self._work = self._batch = None
        work.result()
        if batch is not None and batch.others:
            deleted = [one.task_id for one in batch.others if type(one) is TaskDeleted]
            if deleted:
                self.on_deleted(deleted)
        return batch

    @property
    def committing(self) -> bool:
        """Whether a batch, and not a mere check, is on its way."""
        return self._batch is not None

    def waits_since(self, now: Instant) -> Duration:
        """For how long the present work has been going on; 0 without any."""
        return now - self.begun if self._work is not None else 0

    async def abandon(self) -> None:
        """Gives up what is going on, and returns when it can have no effect any more."""
        if self._work is not None:
            self._work.cancel()
            await asyncio.wait({self._work})
            if not self._work.cancelled():
                self._work.exception()
            self._work = self._batch = None

    async def _decide(self, batch: Batch | None) -> None:
        try:
            await self._until_decided(batch)
        finally:
            self._wakeup.set()  # a done callback would come a turn of the loop later

    async def _until_decided(self, batch: Batch | None) -> None:
        backoff = BACKOFF_MIN
        while True:
            try:
                await self._attempt(batch)
            except Unavailable as error:
                self.failing = True
                log.warning(
                    "the store did not confirm batch %s, trying again: %s",
                    "(check)" if batch is None else batch.position,
                    str(error),
                    extra={"action": "store_late"},
                )
            else:
                self.failing = False
                return
            await self._clock.sleep_until(after(self._clock.now(), backoff))
            backoff = min(2 * backoff, BACKOFF_MAX)

    async def _attempt(self, batch: Batch | None) -> None:
        task = asyncio.current_task()
        assert task is not None
        expired = False

        def expire() -> None:
            nonlocal expired
            expired = True
            task.cancel()

        alarm = self._clock.call_at(after(self._clock.now(), self._timeout), expire)
        try:
            if batch is None:
                await self._leadership.check()
            else:
                if batch.partial:
                    await complete_batch(self._store, batch)
                await self._store.commit(self._leadership, batch)
        except asyncio.CancelledError:
            # Cancelled by the owner as well: that one counts.
            if not expired or task.uncancel() > 0:
                raise
            raise Unavailable("no answer within the commit timeout") from None
        except StoreError:
            # Of a store that says so instead of raising what it was cancelled with.
            if expired:
                task.uncancel()
            if task.cancelling():
                raise asyncio.CancelledError from None
            raise
        else:
            if expired:
                task.uncancel()
        finally:
            alarm.cancel()
