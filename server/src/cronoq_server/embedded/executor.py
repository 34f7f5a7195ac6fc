"""Runs one pool's attempts in this process; to the engine it is a worker with one session.

A slot is free only when its handler has returned, also across leadership terms. Until then the
lease stays in the heartbeats, so that the engine keeps the attempt's resources held.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import decimal
import operator
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final, cast

from cronoq import _embedding as sdk
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.errors import PROTOCOL
from cronoq_server.api.messages import validators, worker_frames, write
from cronoq_server.api.messages.journal import JournalReader, journal_messages
from cronoq_server.api.messages.read import RESERVED_BYTES
from cronoq_server.embedded.errors import SchedulerError, refusals
from cronoq_server.embedded.handlers import EmbeddedAttempt, Handlers
from cronoq_server.embedded.loop_end import LoopEnd
from cronoq_server.engine import (
    SECOND,
    CancelAttempt,
    Completed,
    Dispatch,
    Dropped,
    GetJournal,
    HeartbeatsRead,
    Joined,
    JournalView,
    NotJoined,
    Progress,
    Receipt,
    Report,
    WorkerJoined,
)
from cronoq_server.runtime import Clock, Driver, Refused, StreamSession, after
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.sessions import ShutdownNotice
from cronoq_server.safe_logger import SafeLogger

BEATS_PER_TTL: Final = 3
WAIT_MAX: Final = round(sdk.WAIT_MAX_S * SECOND)
EARLIER_TERM_WAIT_S: Final = 30.0
STOP_GRACE_S: Final = 1.0
"""How long a cancelled handler may clean up before its attempt is reported without it."""

log = SafeLogger("cronoq.worker")


@dataclass(slots=True, eq=False)
class _Job:
    """An attempt that waits for a slot or runs."""

    run: sdk.RunningAttempt
    session: StreamSession
    arrived_at: int
    excludes_others: bool
    task: asyncio.Task[None] | None = None
    is_cancellable: bool = False


class Executor:
    """Runs the attempts of one pool, and is their `cronoq.attempt.Host`."""

    protocol_version = PROTOCOL  # if the store keeps no journals, the engine fails the task

    def __init__(
        self,
        pool: str,
        handlers: Handlers,
        engine: EngineClient,
        journals: JournalReader,
        *,
        journal_limits: sdk.JournalLimits,
        slots: int,
        prefetch: int,
        clock: Clock,
        use_threads: bool,
        loop_end: LoopEnd,
    ) -> None:
        """Prepares; without `use_threads`, sync handlers run in the event loop."""
        self.codec = handlers.codec
        self.is_stopping = False
        self._pool = pool
        self.journal_limits = journal_limits
        self._report_reader = worker_frames.ReportReader(engine.limits.max_message_bytes, journals)
        self._unconfirmed: collections.deque[tuple[int, Callable[[], None]]] = collections.deque()
        self._handlers = handlers
        self._engine = engine
        self._slots = slots
        self._prefetch = prefetch
        self._is_wait_timed = self._is_filling = False
        self._clock = clock
        self._loop_end = loop_end
        self._threads = sdk.HandlerThreads(slots) if use_threads else None
        self._loop: asyncio.AbstractEventLoop
        self._context: contextvars.Context
        self._session: StreamSession | None = None
        self._leases: dict[int, _Job] = {}  # of the current session
        self._backlog: collections.deque[_Job] = collections.deque()
        self._running: set[_Job] = set()
        self._parent_outputs: dict[int, sdk.workers_pb2.Output | SchedulerError] = {}
        self._reports = self._beats = self._last_lease = self._next_progress = 0
        self._has_progress = self.is_stopped = False

    # --- the session -----------------------------------------------------------------------------

    def lacks_handler(self, pool: str, kind: str) -> bool:
        """Whether it serves this pool, but not this kind."""
        return pool == self._pool and self._handlers.find(kind) is None

    def exclusive_handlers(self) -> list[asyncio.Task[None]]:
        """The running handlers whose tasks have resources, a sequence, or a starter that may."""
        return [job.task for job in self._running if job.task and job.excludes_others]

    async def run(self, driver: Driver, earlier: Collection[asyncio.Task[None]] = ()) -> None:
        """Works for one leadership term, once the `earlier` handlers have ended or had their time.

        Raises:
            Refused: The engine rejects the registration.
        """
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        if earlier and self._threads is not None:  # The new term knows nothing of their permits.
            await asyncio.wait(earlier, timeout=EARLIER_TERM_WAIT_S)
        while True:
            try:
                self._session = session = driver.sessions.open(self._registration)
            except Refused:  # the term is already over
                return
            # A manual clock does not wait for a database, so any commit could seem to stall.
            session.sends_overdue = isinstance(self._clock, ManualClock)
            self._reports = self._beats = self._last_lease = 0
            try:
                if not await self._serve(session):
                    return
            finally:
                session.lost(clean=True)
                self._backlog.clear()
                for job in self._leases.values():
                    _stop(job, sdk.Stop.LOST)
                self._leases.clear()
                self._unconfirmed.clear()

    def _registration(self, number: int, token: bytes) -> WorkerJoined:
        return WorkerJoined(
            session=number,
            pool=self._pool,
            slots=self._slots,
            name=f"embedded-{self._pool}",
            labels=(),
            kinds=self._handlers.kinds,
            protocol=PROTOCOL,
            credential="",
            token=token,
            sdk="embedded",
            in_process=True,
            prefetch=self._prefetch,
        )

    async def _serve(self, session: StreamSession) -> bool:
        """Follows the engine until the session ends; returns whether to open another."""
        ttl = 0
        with contextlib.ExitStack() as stack:
            while True:
                for effect in await session.outbound():
                    match effect:
                        case Dispatch():
                            self._accept(session, effect, ttl)
                        case CancelAttempt():
                            self._abort(effect.aborts)
                        case Receipt():
                            self._confirm(effect.reports)
                        case Joined():
                            ttl = effect.lease_ttl
                            stack.callback(asyncio.create_task(self._keep_beating(ttl)).cancel)
                        case NotJoined():
                            raise Refused(effect.refusal)
                        case ShutdownNotice(not_leader=True):
                            return False
                        case Dropped():
                            return True
                        case _:
                            pass

    def _confirm(self, last: int) -> None:
        while self._unconfirmed and self._unconfirmed[0][0] <= last:
            self._unconfirmed.popleft()[1]()

    async def _keep_beating(self, ttl: int) -> None:
        while True:
            await self._clock.sleep_until(after(self._clock.now(), ttl // BEATS_PER_TTL))
            self._beat()

    def _beat(self) -> None:
        assert self._session is not None
        progress = []
        for lease, job in self._leases.items():
            if job.run.progress_is_new:
                job.run.progress_is_new = False
                assert job.run.progress is not None
                progress.append((lease, Progress(*job.run.progress)))
        self._beats += 1
        self._session.beat(
            HeartbeatsRead(
                self._session.number,
                list(self._leases),
                tuple(progress),
                self._beats,
                self._last_lease,
            )
        )

    def drain(self) -> None:
        """Lets no further step begin, and gives back the tasks that were prefetched."""
        self.is_stopping = True
        if self._prefetch:
            self._give_back("the scheduler is stopping")

    def interrupt(self) -> None:
        """Interrupts the handlers that still run; this uses none of their tasks' attempts."""
        self.is_stopped = True
        for job in self._leases.values():
            _stop(job, sdk.Stop.STOPPED)

    async def close(self) -> None:
        """Interrupts the handlers, and reports those that do not end in time."""
        self.interrupt()
        if tasks := [job.task for job in self._running if job.task is not None]:
            await asyncio.wait(tasks, timeout=STOP_GRACE_S)
        for job in list(self._leases.values()):
            has_begun = job in self._running
            self._report(job, job.run.left_running() if has_begun else sdk.Stop.STOPPED.failure)
        self._backlog.clear()
        for job in self._running:
            log.warning("the handler of task %d does not end", job.run.task_id)
        for task in tasks:
            task.cancel()
        if self._threads is not None:
            self._threads.close()

    # --- attempts --------------------------------------------------------------------------------

    def _accept(self, session: StreamSession, dispatch: Dispatch, ttl: int) -> None:
        arrived_at = self._clock.now().mono
        limited = {
            one.lease
            for one in dispatch.leases
            if one.spec.resources or one.spec.sequence or one.spec.starter
        }
        for message in worker_frames.single_leases(dispatch.leases, ttl):
            run = sdk.RunningAttempt(cast(Any, message.lease), 0.0, ttl / SECOND)
            job = _Job(run, session, arrived_at, run.lease in limited)
            self._last_lease = max(self._last_lease, job.run.lease)
            self._leases[job.run.lease] = job
            self._backlog.append(job)
        if self._prefetch and self.is_stopping:
            self._give_back("the scheduler is stopping")
        self._fill_slots()

    def _abort(self, aborts: Iterable[tuple[int, str]]) -> None:
        for lease, reason in aborts:
            if (job := self._leases.get(lease)) is not None:
                _stop(job, sdk.Stop.ABORTED, reason)
                if self._prefetch and job.task is None:
                    self._report(job, sdk.Cancelled(""))  # WP-104
        if self._prefetch:
            self._backlog = collections.deque(job for job in self._backlog if job.run.stop is None)

    def _give_back(self, reason: str) -> None:
        while self._backlog:
            self._report(self._backlog.popleft(), sdk.Nacked(reason, unstarted=True))

    def _limit_wait(self) -> None:
        """WP-102: gives back what has waited for too long, or has this called again by then."""
        now = self._clock.now()
        left = self._backlog[0].arrived_at + WAIT_MAX - now.mono
        if left <= 0:
            self._give_back("no slot became free in time")
        elif not self._is_wait_timed:
            self._is_wait_timed = True
            self._clock.call_at(after(now, left), self._end_wait)

    def _end_wait(self) -> None:
        self._is_wait_timed = False
        self._fill_slots()

    def _fill_slots(self) -> None:
        if self._prefetch and self._backlog:
            self._limit_wait()
        if self._is_filling:  # an eager task has ended inside `create_task`
            return
        self._is_filling = True
        try:
            while self._backlog and len(self._running) < self._slots:
                job = self._backlog.popleft()
                self._running.add(job)
                # The current context may be that of the handler that freed the slot.
                job.task = self._context.run(self._loop_end.start_alone, self._execute(job))
        finally:
            self._is_filling = False

    async def _execute(self, job: _Job) -> None:
        outcome: sdk.Outcome = sdk.Failed("the handler was interrupted")
        decimal.setcontext(decimal.getcontext().copy())  # copies of a context share this object
        try:
            outcome = await self._call(job)
        finally:
            self._running.discard(job)
            self._report(job, outcome)
            self._fill_slots()

    async def _call(self, job: _Job) -> sdk.Outcome:
        run = job.run
        if run.journal_rows and run.message.entries:
            run.journal = sdk.Journal(run, self, run.message.entries)
        elif run.journal_rows:
            try:
                await self._load_journal(run)
            except Refused as refused:
                return sdk.Nacked(refused.refusal.message)
        if run.stop is not None or self.is_stopped:
            return sdk.Nacked("stopped before it began")
        attempt = EmbeddedAttempt(run, self)
        handler = self._handlers.find(attempt.kind)
        if handler is None:
            return sdk.Failed(f"no handler for kind {attempt.kind!r}", permanent=True)
        if handler.is_async:
            job.is_cancellable = True
            return await handler.run_async(attempt, run)
        if self._threads is None:
            # A handler on the event loop cannot wait for that loop to fetch an output.
            outputs = await asyncio.gather(*(self._output_of(run, one) for one in attempt.parents))
            self._parent_outputs = dict(zip(attempt.parents, outputs, strict=True))
            return handler.run_blocking(attempt, run)
        done: asyncio.Queue[sdk.Outcome] = asyncio.Queue()

        def work() -> None:
            stop = run.stop  # It may have waited for a thread.
            outcome = handler.run_blocking(attempt, run) if stop is None else stop.failure
            self._post(done.put_nowait, outcome)

        try:
            self._threads.submit(work)
        except RuntimeError as error:
            return sdk.Failed(f"no thread for the handler: {error}")
        return await done.get()

    async def _load_journal(self, run: sdk.RunningAttempt) -> None:
        view = await self._engine.ask(JournalView, lambda call: GetJournal(call, run.lease))
        messages: Any = journal_messages(view.entries, self.max_output_bytes)
        run.journal = sdk.Journal(run, self, (each for part in messages for each in part.entries))

    def _report(self, job: _Job, outcome: sdk.Outcome) -> None:
        run = job.run
        if self._leases.get(run.lease) is not job:
            return
        if run.progress_is_new and not isinstance(outcome, sdk.Completed):
            self._beat()  # the next attempt gets it as `last_progress`
        del self._leases[run.lease]
        if run.stop is sdk.Stop.ABORTED:
            outcome = sdk.after_abort(outcome)
        self._reports += 1
        job.session.reported(self._reports, self._reports_of(run, outcome))

    def _reports_of(
        self, run: sdk.RunningAttempt, outcome: sdk.Outcome | sdk.StepRecord
    ) -> list[Report]:
        """Converts an outcome as the server converts a worker's report."""
        if isinstance(outcome, sdk.Completed):
            output, limit = outcome.output, self.max_output_bytes
            if len(output) <= limit:
                content_type = validators.clean(outcome.content_type, validators.LABEL_MAX)
                return [Completed(run.lease, output, content_type)]
            outcome = sdk.Failed(f"output too large ({len(output)} > {limit} bytes)", True)
            log.error("task %d failed: %s", run.task_id, outcome.message)
            if run.journal is not None:
                outcome = run.journal.explain(outcome)
        message = sdk.workers_pb2.Reports()
        sdk.fill_report(message.reports.add(), run.lease, outcome)
        return self._report_reader.reports(cast(Any, message))

    # --- what handlers ask for -------------------------------------------------------------------

    def _post(self, callback: Any, *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # a thread may outlive the event loop
            self._loop.call_soon_threadsafe(callback, *arguments)

    @property
    def max_output_bytes(self) -> int:
        """The most that one report may carry."""
        return self._engine.limits.max_message_bytes - RESERVED_BYTES

    def record(self, run: sdk.RunningAttempt, record: sdk.StepRecord) -> None:
        """Reports a step, and calls its `on_durable` at the receipt; callable from any thread."""
        self._post(self._send_record, run, record)

    def _send_record(self, run: sdk.RunningAttempt, record: sdk.StepRecord) -> None:
        job = self._leases.get(run.lease)
        if job is None or job.run is not run:
            return
        self._reports += 1
        self._unconfirmed.append((self._reports, record.on_durable))
        job.session.reported(self._reports, self._reports_of(run, record))

    def open_feeds(self, _run: sdk.RunningAttempt) -> None:
        """There are no feeds: log lines go to `logging` alone."""

    def note_progress(self) -> None:
        """Sends progress at most once a second; callable from any thread."""
        if not self._has_progress:
            self._has_progress = True
            self._post(self._send_progress)

    def _send_progress(self) -> None:
        now = self._clock.now()
        if now.mono < self._next_progress:
            self._clock.call_at(after(now, self._next_progress - now.mono), self._send_progress)
            return
        self._has_progress = False
        self._next_progress = now.mono + SECOND
        self._beat()

    async def fetch_output(self, lease: int, task_id: int) -> sdk.workers_pb2.Output:
        """A parent's status and output."""
        with refusals():
            result = await self._engine.parent_result(lease, operator.index(task_id))
        return cast("sdk.workers_pb2.Output", write.output_response(result))

    async def _output_of(
        self, run: sdk.RunningAttempt, parent: int
    ) -> sdk.workers_pb2.Output | SchedulerError:
        try:
            return await self.fetch_output(run.lease, parent)
        except SchedulerError as error:
            return error

    def fetch_output_blocking(self, lease: int, task_id: int) -> sdk.workers_pb2.Output:
        """A parent's status and output, for sync handlers."""
        if asyncio._get_running_loop() is not self._loop:
            fetching = self.fetch_output(lease, task_id)
            return asyncio.run_coroutine_threadsafe(fetching, self._loop).result()
        found = self._parent_outputs.get(task_id)
        if found is None:
            raise RuntimeError(f"task {task_id} is not a parent, or an async handler is blocking")
        if isinstance(found, SchedulerError):
            raise found
        return found


def _stop(job: _Job, stop: sdk.Stop, reason: str = "") -> None:
    """Cancels an async handler; a thread can only be asked to stop."""
    if job.run.stop is None:
        job.run.interrupt(stop, reason)
        if job.task is not None and job.is_cancellable:
            job.task.cancel()
