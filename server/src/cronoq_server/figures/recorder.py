"""Moves the engine's notes into the archive while this server leads.

Rules a change must keep:

1. A failing archive pauses the storing, and nothing else.
2. A write follows an answer of the engine, which proves the leadership. A leader that was deposed
   while it was frozen could otherwise bring back what its successor has erased.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import cache
from typing import Any, Final, NoReturn

from cronoq_server.config import FiguresConfig
from cronoq_server.engine import (
    SECOND,
    Engine,
    Instant,
    PoolView,
    SnapshotQuery,
    SnapshotView,
    Status,
)
from cronoq_server.engine.insight.signature import signature
from cronoq_server.engine.insight.tally import FAILURES, ErrorNote, Fate, is_unstarted, last_error
from cronoq_server.figures.archive import MINUTE, Archive, Missing, Window
from cronoq_server.figures.intervals import Counts, Figures, Group, Hits, Level, Sample, Series
from cronoq_server.figures.owners import Customer
from cronoq_server.figures.rows import Rows
from cronoq_server.figures.times import Times
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.driver import Driver
from cronoq_server.runtime.forgotten import forgotten_by
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import StoreError

COLLECT_EVERY_S: Final = 0.5
"""Often enough that one collection takes little time, even while every attempt fails."""

WRITE_EVERY_S: Final = 10.0
WRITES_PER_PRUNE: Final = 60
REPAIRS_PER_WRITE: Final = 500
LAST_WRITE_WITHIN_S: Final = 3.0
OUTCOME_LIMITS: Final = (10_000, 100_000)
"""The most groups and tenants among the unwritten outcomes of one minute."""

log = SafeLogger(__name__)


class Recorder:
    """Records one leadership.

    Attributes:
        archive: Where it goes; call `collect` before reading it.
        since: When it began, or was last turned on.
    """

    def __init__(self, driver: Driver, engine: Engine, rows: Rows, config: FiguresConfig) -> None:
        self.archive = Archive(rows, config)
        self._driver = driver
        self._engine = engine
        self._tally = engine.tally
        self.since = self.wall
        self._samples: dict[str, Sample] = {}
        self._sampled_minute: int | None = None
        self._pending: dict[str, tuple[int, int]] = {}  # the last minute and count, by pool
        self.first_minutes: Final = {_minute(self.wall) + n * MINUTE: Figures() for n in (-1, 0, 1)}
        """What this leadership alone has counted in the minutes around its start."""
        self._is_paused = False
        self.configure(config)

    def configure(self, config: FiguresConfig) -> None:
        """Applies other settings from now on."""
        if not self.archive.config.enabled:
            self.since = self.wall
        self.archive.config = config
        self._tally.is_on = config.enabled

    @property
    def wall(self) -> Instant:
        """The leader's time."""
        return self._driver.clock.now().wall

    @asynccontextmanager
    async def running(self, on_done: Callable[[asyncio.Task[Any]], object]) -> AsyncIterator[None]:
        """Records in the background, and writes once more at a graceful shutdown."""
        loops = (self._keep_collecting(), self._keep_writing())
        tasks = [asyncio.create_task(loop, name="figures") for loop in loops]
        for task in tasks:
            task.add_done_callback(on_done)
        try:
            yield
            if self._driver.has_stopped and self._driver.store_answers:
                # Charts keep this backlog until the next leader's first sample.
                self.sample(self._engine.pool_views(self._driver.clock.now()), self.wall)
                self.collect()
                with suppress(StoreError, TimeoutError):
                    async with asyncio.timeout(LAST_WRITE_WITHIN_S):
                        await self.archive.write(self.wall // SECOND)
                        if self._tally.repaired:
                            await self._collect_repairs(len(self._tally.repaired))
                            await self.archive.write(self.wall // SECOND)
        finally:
            await cancel_and_wait(*tasks)

    def collect(self) -> None:
        """Takes the engine's notes."""
        minutes, errors = self._tally.take()
        for start, by_series in minutes.items():
            figures = self.archive.figures[start]
            figures.note_recording(self.since)
            for series, notes in by_series.items():
                counts = Counts(
                    notes.submitted,
                    notes.failed_attempts,
                    notes.redriven,
                    {int(status): ended for status, ended in notes.ended.items()},
                    Times.of(notes.waits),
                    Times.of(notes.runs),
                )
                figures.count(series, counts, self.archive.config.max_series)
                if start in self.first_minutes:
                    self.first_minutes[start].count(series, counts, self.archive.config.max_series)
        if errors:
            signature_of = cache(signature)  # for this collection only, so that it keeps no text
            for note in errors:
                group = (note.pool, note.kind, signature_of(note.headline))
                self._count(note.at, group, note.tenant, _hits(note))

    def _count(self, at: Instant, group: Group, tenant: str, hits: Hits) -> None:
        if hits.redriven or hits.recovered:
            self.archive.outcomes[_minute(at)].count(group, tenant, hits, limits=OUTCOME_LIMITS)
        else:
            self.archive.errors[_minute(at)].count(group, tenant, hits)

    def sample(self, pools: Iterable[PoolView], wall: Instant) -> None:
        """Notes the backlogs of pools; of a run without ready tasks, only the first and last."""
        for pool in pools if self._tally.is_on else ():
            self._note_pending(pool.name, _minute(wall), sum(pool.pending_by_class))
            new = Sample(pool.by_status[Status.READY], wall)
            old = self._samples.get(pool.name, new)
            self._samples[pool.name] = new
            for one in (old, new) if old.ready or new.ready else ():
                level = Level(one, one, 0 if one.ready else one.at)
                self.archive.figures[_minute(one.at)].level(pool.name, level)

    @property
    def has_sampled_minute(self) -> bool:
        """Whether all pools have been sampled in the current minute."""
        return self._sampled_minute == _minute(self.wall)

    def sample_all(self, pools: Iterable[PoolView]) -> None:
        """Like `sample`, given every pool. Marks each minute once, so idling writes little."""
        wall = self.wall
        self.sample(pools, wall)
        minute = _minute(wall)
        if self._tally.is_on and self._sampled_minute != minute:
            self._sampled_minute = minute
            self.archive.figures[minute].is_sampled = True
            self.archive.figures[minute].note_recording(self.since)

    def _note_pending(self, pool: str, minute: int, count: int) -> None:
        """Notes each change, and a count that is not zero also once a minute."""
        last_minute, last_count = self._pending.get(pool, (minute, 0))
        if count != last_count or (count and minute != last_minute):
            self.archive.figures[minute].pending[pool] = count
            self._pending[pool] = minute, count

    async def write(self) -> None:
        """Samples the pools and stores what has happened so far.

        Raises:
            Refused: This server no longer leads, or its store is late.
            StoreError: The rows cannot be written.
        """
        repairs = len(self._tally.repaired)  # their ends are stored once the engine answers
        view = await self._driver.inbox.ask(SnapshotQuery)
        assert isinstance(view, SnapshotView)
        self.sample_all(view.pools)
        self.collect()
        await self.archive.write(self.wall // SECOND)
        await self._collect_repairs(repairs)

    async def _collect_repairs(self, count: int) -> None:
        """Counts the failed subtasks that repaired tasks forgot as redriven and recovered."""
        repaired = self._tally.repaired
        ids = [repaired.popleft() for _ in range(min(count, len(repaired), REPAIRS_PER_WRITE))]
        async for task in forgotten_by(self._driver.store, ids):
            spec, end = task.spec, task.change
            if end is None or end.status not in FAILURES:
                continue
            errors = [(end.at, end.message, Hits(redriven=1))]
            past = last_error(end.history)
            if past is None or is_unstarted(end.status, end.history):
                errors.append((end.at, end.message, Hits(recovered=1)))
            else:
                errors.append((past.ended_at, past.message, Hits(recovered=1)))
            for at, message, hits in errors:
                group = (spec.pool, spec.kind, signature(message))
                self._count(at, group, spec.tenant, hits)

    async def failed_series(self, since: Instant) -> set[Series]:
        """The pools and kinds with tasks that failed since about then. Raises `StoreError`."""
        failed: set[Series] = set()

        def take(_start: int, figures: Figures) -> None:
            failed.update(s for s, one in figures.series.items() if FAILURES & one.ended.keys())

        self.collect()
        now = self.wall // SECOND
        window = self.archive.widened(Window(since // SECOND, now + 1), now)
        await self.archive.read(Figures, window, now, take)
        return failed

    async def erase(self, customer: Customer, ids: Collection[int], missing: Missing) -> set[Group]:
        """See `Archive.erase`. Raises `StoreError`."""
        if not (customer or ids):
            return set()
        self.collect()
        return await self.archive.erase(customer, frozenset(ids), missing, self.wall // SECOND)

    async def erase_missing(self, missing: Missing) -> set[Group]:
        """See `Archive.erase_missing`. Raises `StoreError`."""
        self.collect()
        return await self.archive.erase_missing(missing, self.wall // SECOND)

    async def _keep_collecting(self) -> NoReturn:
        while True:
            await asyncio.sleep(COLLECT_EVERY_S)
            self.collect()

    async def _keep_writing(self) -> NoReturn:
        until_prune = 0
        while True:
            await asyncio.sleep(WRITE_EVERY_S)
            try:
                until_prune -= 1
                if until_prune < 0:  # first, since it makes room on a full disk
                    await self.archive.prune(self.wall // SECOND)
                    until_prune = WRITES_PER_PRUNE
                await self.write()
            except Refused:
                self.archive.shed()
            except StoreError as error:
                self.archive.shed()
                if not self._is_paused:
                    text = "figures stay in memory until they can be stored again: %s"
                    log.warning(text, str(error), extra={"action": "figures_paused"})
                self._is_paused = True
            else:
                if self._is_paused:
                    log.info("figures are stored again", extra={"action": "figures_resumed"})
                self._is_paused = False


def _minute(at: Instant) -> int:
    return at // (MINUTE * SECOND) * MINUTE


def _hits(note: ErrorNote) -> Hits:
    if note.fate is Fate.REDRIVEN:
        return Hits(redriven=1)
    if note.fate is Fate.RECOVERED:
        return Hits(recovered=1)
    is_end = note.fate is not Fate.ATTEMPT_FAILED
    marks = {note.task_id: note.marks} if note.marks else {}
    hits = Hits(int(not is_end), int(is_end), 0, 0, note.at, note.at, [note.task_id], marks)
    hits.unstarted = int(note.fate is Fate.FAILED_UNSTARTED)
    return hits
