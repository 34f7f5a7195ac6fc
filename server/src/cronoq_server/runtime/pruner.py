"""Prunes old finished tasks from the store in small steps, so that commits are not delayed.

Every interval one step is made, and more follow without a pause while the store has work left. Each
step is durable before the next one begins, so that other work comes between them.
"""

from __future__ import annotations

from typing import NoReturn

import msgspec

from cronoq_server.engine.events import Prune
from cronoq_server.engine.model import SECOND, Duration, Instant, TaskFilter
from cronoq_server.runtime.clock import Clock
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import FinishedQuery, PruneProgress, Store, StoreError

log = SafeLogger(__name__)

LOOK: int = 100
"""How many of the oldest ids are looked at to guess whether there is more to prune."""

DOUBLINGS_MAX: int = 4
"""A step doubles for each interval that pruning lasts, so often: under sustained load, a commit can
end more tasks than a step deletes."""


class PruneSettings(msgspec.Struct, frozen=True):
    """How long ended tasks are kept; durations in nanoseconds.

    Attributes:
        keep: How long after its end a task may still be found.
        interval: Pause between checks.
        batch: Most tasks that one step deletes, unless pruning falls behind.
    """

    keep: Duration = 604_800 * SECOND
    interval: Duration = 60 * SECOND
    batch: int = 1000

    @property
    def grace(self) -> Duration:
        """How long a store may hold the rows of expired tasks, to remove them in bulk."""
        return max(self.keep // 10, self.interval)


class Pruner:
    """Prunes under one leadership."""

    def __init__(self, inbox: Inbox, store: Store, clock: Clock, settings: PruneSettings) -> None:
        self._inbox = inbox
        self._store = store
        self._clock = clock
        self._settings = settings

    async def run(self) -> NoReturn:
        """Prunes until it is cancelled; what fails is tried again an interval later."""
        while True:
            await self._clock.sleep_between_sweeps(self._settings.interval)
            try:
                if isinstance(self._store, PruneProgress):
                    await self._catch_up(self._store)
                else:
                    await self._catch_up_by_pages()
            except (Refused, StoreError) as error:
                log.debug("pruning is postponed: %s", error)

    async def _catch_up(self, store: PruneProgress) -> None:
        """Makes steps until the store has nothing left to do."""
        settings, began = self._settings, self._clock.now().mono
        while True:
            now = self._clock.now()
            doublings = min((now.mono - began) // settings.interval, DOUBLINGS_MAX)
            await self._step(now.wall - settings.keep, settings.batch << doublings)
            if not store.has_more_to_prune():
                return

    async def _step(self, before: Instant, limit: int) -> None:
        await self._inbox.ask(lambda call: Prune(call, before, limit, self._settings.grace))

    async def _catch_up_by_pages(self) -> None:
        """Makes steps until the oldest tasks are young enough, but for those that have to stay."""
        before = self._clock.now().wall - self._settings.keep
        behind = 0
        previous: list[int] = []
        while True:
            await self._step(before, self._settings.batch)
            older = await self._older(before, behind)
            if not older:
                return
            if older == previous:  # these stay, since live tasks depend on them: look behind them
                behind = older[-1]
            previous = older

    async def _older(self, before: Instant, behind: int) -> list[int]:
        # Ends are let go in their own order, while look-ups go by id: a few tasks that lived very
        # long may hide older ends behind them, and those wait for the next interval.
        page = await self._store.find_finished(
            FinishedQuery(filter=TaskFilter(), after=behind, limit=LOOK)
        )
        return [
            task.task_id
            for task in page.tasks
            if task.change is not None and task.change.at < before
        ]
