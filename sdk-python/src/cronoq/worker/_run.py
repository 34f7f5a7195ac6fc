"""One run of a worker: executes leases, reports their outcomes, and drains on stop.

One object per start: everything that belongs to one event loop. Leases come in batches from the
connection; async handlers run as tasks, sync ones in threads; what ends in one turn of the loop
is reported together. With processes, a `ChildPool` runs them instead. Either way a slot is taken
until its handler has really ended.
"""

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import contextlib
import contextvars
import functools
import os
import random
import time
from collections.abc import Callable, Sequence
from typing import Any

from cronoq._hooks import HookTasks
from cronoq._proto import workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq._version import __version__
from cronoq.attempt import Attempt
from cronoq.errors import ClosedError, CronoqError, GaveUpError
from cronoq.feeds._writer import AttemptFeeds, BufferedFeeds
from cronoq.options import FOREVER_S, WorkerOptions, seconds
from cronoq.steps._journal import Entry, Journal, JournalLimits
from cronoq.steps._lease import Stop
from cronoq.steps._running import RunningAttempt
from cronoq.steps._threads import HandlerThreads
from cronoq.transport._connection import Dialer, post
from cronoq.transport._endpoint import Endpoint
from cronoq.transport._reported import Failed, Nacked, Outcome, StepRecord

from ._budget import AttemptBudget
from ._connection import END_S, WorkerConnection
from ._declarations import Declarations
from ._exits import HANDLER_ABANDONED
from ._handlers import Handler, Handlers
from ._journal_fetcher import Fetched, JournalFetcher
from ._leftovers import CHECK_EVERY_S, Leftovers
from ._reconnect import ReconnectPolicy, ReconnectSettings
from ._session import (
    PROTOCOL_VERSION,
    REPORT_HOLD_MAX_S,
    REPORT_LINGER_S,
    STOPPING,
    Reported,
    WorkerSession,
)
from .processes._pool import ChildPool, PoolSettings

logger = SafeLogger("cronoq.worker")

Hooks = dict[str, Callable[..., object] | None]

# Tasks whose kind had no handler here, remembered so that the second time is the last.
UNKNOWN_MAX = 1024
# What a cancelled handler gets to clean up in before its attempt is reported anyway, seconds.
STOP_GRACE_S = 1.0
# How long a stop waits for killed children, which may hang in the kernel, seconds.
KILL_S = 5.0
# Tasks that one line of the log names, so that it stays readable and no sink cuts it.
NAMED_MAX = 50
# How long a stop waits for the server to store the last log lines, seconds.
FEEDS_GRACE_S = 2.0
# How long a drain without a limit waits for the server once the handlers have ended, seconds.
RECEIPTS_GRACE_S = 60.0
_INTERRUPTED = Failed("the handler was interrupted")


def warn_of(text: str, tasks: Sequence[int]) -> None:
    """Warns of tasks by their ids, in as many lines as that takes."""
    for first in range(0, len(tasks), NAMED_MAX):
        logger.warning(text, ", ".join(str(task) for task in tasks[first : first + NAMED_MAX]))


def _task_starter(loop: asyncio.AbstractEventLoop) -> Callable[..., asyncio.Task[None]]:
    """Eager tasks save a turn of the loop each; a program's own task factory goes first."""
    if loop.get_task_factory() is None:
        return functools.partial(asyncio.Task, loop=loop, eager_start=True)
    return loop.create_task


def _can_go_on(task: asyncio.Task[None]) -> bool:
    return not task.done() and not task.get_loop().is_closed()


class WorkerRun:
    """One start of a worker, up to its stop: everything that belongs to one event loop."""

    def __init__(
        self,
        options: WorkerOptions,
        handlers: Handlers,
        hooks: Hooks,
        processes: PoolSettings | None,
        leftovers: Leftovers,
        budget: AttemptBudget | None = None,
    ) -> None:
        self._options = options
        self._leftovers = leftovers
        self._slots = options.slots  # Without those that leftover handlers take.
        self._in_threads: set[RunningAttempt] = set()
        self._budget = budget
        if budget is not None:
            budget.on_last_start.append(lambda: self.session.drain())
        self._handlers = handlers
        self._hooks = hooks
        self._hook_tasks = HookTasks(logger)
        self._loop = asyncio.get_running_loop()
        self.codec = options.codec
        self.session = WorkerSession(self._register(), self._options.max_message_bytes)
        self._threads = HandlerThreads(self._options.slots)
        self._fetcher = JournalFetcher(
            lambda: self.connection.channel,
            functools.partial(post, self._loop, self._start_fetched),
        )
        self._start_task = _task_starter(self._loop)
        self._backlog: collections.deque[RunningAttempt] = collections.deque()
        self._tasks: dict[RunningAttempt, asyncio.Task[None] | None] = {}
        self._ended: collections.deque[Reported] = collections.deque()
        self._is_flushing = self._is_holding = self._is_lingering = False
        self._unknown: collections.OrderedDict[int, None] = collections.OrderedDict()
        self._change_event = asyncio.Event()
        self._stopping: asyncio.Task[None] | None = None
        self._drain_ends_at = 0.0
        self._connection: WorkerConnection | None = None
        self.failure: CronoqError | None = None
        self.is_stopped = False
        self._stopped: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._stopped.set_running_or_notify_cancel()  # So that no waiter can cancel it.
        self._pid = os.getpid()
        self._is_connecting = self._withholds_slots = False
        self._children: ChildPool | None = None
        if processes is not None:
            self._children = ChildPool(self, processes, handlers.declared_kinds())

    @property
    def is_ready(self) -> bool:
        children = self._children
        if children is None or children.usable:
            return self.session.is_serving
        return self.session.is_serving and not (children.is_failing or children.is_stalled)

    @property
    def is_idle(self) -> bool:
        """Also if only handlers are left whose attempts have ended; the drain limits those."""
        return all(run.stop is not None for run in self._tasks)

    @property
    def is_here(self) -> bool:
        """False in a forked child, which has none of the threads."""
        return self._pid == os.getpid()

    def _register(self) -> workers_pb2.Register:
        options = self._options
        slots = options.slots if self._budget is None else min(options.slots, self._budget.left)
        return workers_pb2.Register(
            pool=options.pool,
            slots=slots,
            max_slots=slots,
            prefetch=options.prefetch,
            worker_name=options.name,
            protocol_version=PROTOCOL_VERSION,
            labels=options.labels,
            sdk=f"python/{__version__}",
            kinds=self._handlers.declared_kinds(),
            known_kinds=self._handlers.known_kinds,
            schedules=self._handlers.schedules,
            heartbeat_ms=round(self._handlers.heartbeat_s * 1000),
            columns=True,
            task_columns=True,
            attached_receipts=True,
            keepalives=True,
        )

    def start(self, endpoint: Endpoint) -> None:
        options = self._options
        settings = ReconnectSettings(
            endpoint=endpoint,
            has_token=options.token is not None,
            insecure_redirect_http=options.insecure_redirect_http,
            backoff_initial=seconds(options.backoff.initial),
            backoff_max=seconds(options.backoff.maximum),
            session_reset=seconds(options.session_reset),
        )
        policy = ReconnectPolicy(settings, random.SystemRandom().random)
        definitions = self._handlers.definitions if options.declare_kinds else []
        declarations = Declarations(definitions, options.pool, self._handlers.schedule_declarations)
        self._connection = WorkerConnection(
            self.session,
            policy,
            Dialer(options, delays_redial=True),
            options.token,
            self,
            declarations,
            min(seconds(options.connect_timeout), FOREVER_S),
        )
        if self._children is None:
            if count := self._leftovers.count():
                logger.warning("%d handlers from before the last stop still take slots", count)
                self._check_leftovers()
            self._connect()
        else:
            self._children.fill()

    def _check_leftovers(self) -> None:
        """WP-11: offers only the slots that no handler of an earlier start takes."""
        if self._stopping is None:
            count = self._leftovers.count()
            self._slots = max(1, self._options.slots - count)  # They may never return.
            self._offer_slots()
            self._start_waiting()
            if count:
                self._loop.call_later(CHECK_EVERY_S, self._check_leftovers)

    def _connect(self) -> None:
        self._is_connecting = True
        self.connection.start()

    def withhold_slots(self, withholds: bool) -> None:
        """While it withholds them, the worker is connected but gets no tasks."""
        self._withholds_slots = withholds
        self._offer_slots()

    def _offer_slots(self) -> None:
        slots = self._slots if self._children is None else self._children.usable
        if self._budget is not None:
            # A lease that comes back unused has still taken its tokens.
            slots = min(slots, len(self._tasks) + self._budget.left)
        self.session.set_slots(0 if self._withholds_slots else slots)

    def children_changed(self) -> None:
        """Asks for as many slots as there are usable children; connects once they have started."""
        children = self._children
        assert children is not None
        self.failure = self.failure or children.failure
        self._offer_slots()
        if children.has_started and not self._is_connecting and self._stopping is None:
            self._connect()
        if self.session.is_prefetching:
            self._loop.call_soon(self._start_waiting)
        self._change_event.set()

    @property
    def connection(self) -> WorkerConnection:
        assert self._connection is not None
        return self._connection

    # --- what the connection says (on its threads) ----------------------------------------------

    def begin(self, runs: list[RunningAttempt]) -> None:
        if not post(self._loop, self._take, runs):
            # The loop was closed without a stop: nobody will run these, so let them go.
            self.connection.abandon()

    def stop_runs(self, runs: list[RunningAttempt]) -> None:
        post(self._loop, self._cancel, runs)

    def recorded(self, records: list[StepRecord]) -> None:
        post(self._loop, self._release_steps, records)

    def connected(self, endpoint: str) -> None:
        post(self._loop, self._hook, "on_connect", endpoint)

    def disconnected(self, endpoint: str, reason: str) -> None:
        logger.info("disconnected from %s: %s", endpoint, reason)
        post(self._loop, self._hook, "on_disconnect", endpoint, reason)

    def redirected(self, endpoint: str, refused: str) -> None:
        if refused:
            logger.warning("redirect not followed: %s", refused)
        else:
            logger.info("redirected to %s", endpoint)
        post(self._loop, self._hook, "on_redirect", endpoint, refused)

    def gave_up(self, code: str, message: str) -> None:
        logger.error("giving up: %s: %s", code, message)
        self.failure = GaveUpError(f"{code}: {message}", details={"code": code})

    def changed(self) -> None:
        post(self._loop, self._change_event.set)

    def is_gone(self) -> bool:
        return self._loop.is_closed()

    # --- what attempts ask for (on any thread) --------------------------------------------------

    @property
    def protocol_version(self) -> int:
        return self.session.protocol_version

    @property
    def journal_limits(self) -> JournalLimits:
        return self.session.journal_limits

    @property
    def is_stopping(self) -> bool:
        return self._stopping is not None

    @property
    def max_output_bytes(self) -> int:
        return self.session.max_output_bytes

    @property
    def has_feeds(self) -> bool:
        return self.session.feeds.is_enabled

    def record(self, run: RunningAttempt, record: StepRecord) -> None:
        self.report(run, record)

    def open_feeds(self, run: RunningAttempt) -> AttemptFeeds | None:
        sender = self.session.feeds
        if not sender.is_enabled or not self.session.holds(run):
            return None
        return BufferedFeeds(sender, run.task_id, run.message.attempt, run.journal_rows > 0)

    def note_progress(self) -> None:
        self.connection.note_progress()

    async def fetch_output(self, lease: int, task_id: int) -> workers_pb2.Output:
        return await self.connection.fetch_output(lease, task_id)

    def fetch_output_blocking(self, lease: int, task_id: int) -> workers_pb2.Output:
        return self.connection.fetch_output_blocking(lease, task_id)

    def _hook(self, name: str, *arguments: Any) -> None:
        self._change_event.set()
        hook = self._hooks[name]
        if hook is None:
            return
        try:
            self._hook_tasks.start(name, hook(*arguments))
        # A hook is the user's; its fault must not end the worker.
        except Exception:
            logger.exception("hook %s failed", name)

    # --- running (on the loop) ------------------------------------------------------------------

    def _take(self, runs: list[RunningAttempt]) -> None:
        if self._stopping is not None:  # WP-41: they came while the stop was being made.
            for run in runs:
                self.report(run, self.session.unstarted(STOPPING))
            return
        self._backlog.extend(runs)
        self._start_waiting()

    def _start_waiting(self) -> None:
        backlog, tasks, slots = self._backlog, self._tasks, self._slots
        if self.session.is_prefetching and self._stopping is None:
            # A lease that waits for a child to start stays in the session, which gives it back.
            usable = slots if self._children is None else self._children.usable
            if (free := usable - len(tasks) - len(backlog)) > 0:
                backlog.extend(self.session.take_waiting(free, time.monotonic()))
        to_fetch = []
        while backlog and len(tasks) < slots:
            run = backlog.popleft()
            if run.stop is not None:
                self.report(run, Nacked("stopped before it began"))
            elif not run.journal_rows:
                self._start(run)
            elif run.message.entries:
                run.detach()  # Later would be too late, since the journal keeps the entries.
                self._start(run, run.message.entries)
            else:
                tasks[run] = None
                to_fetch.append(run)
        if to_fetch:
            self._fetcher.fetch(to_fetch)

    def _start(self, run: RunningAttempt, entries: Sequence[Entry] | None = None) -> None:
        handler = self._handlers.find(run.kind)
        if handler is None:
            self.report(run, self._unknown_kind(run))
            return
        if self._budget is not None and not self._budget.take(run):
            self.session.drain()  # First, or the server counts the nack as a rejection.
            self.report(run, self.session.unstarted(STOPPING))
            return
        if entries is not None:
            # A child has its own journal; this one only tells the session that there is one.
            run.journal = Journal(run, self, entries if self._children is None else ())
        if self._children is not None:
            self._tasks[run] = None
            self._children.run(run, entries)
            return
        # With `thread_inherit_context`, leases arrive in the context of whoever started the worker.
        attempt, empty = Attempt(run, self), contextvars.Context()
        if handler.is_async:
            self._tasks[run] = empty.run(self._start_task, self._run_async(handler, attempt, run))
        else:
            self._tasks[run] = None
            work = functools.partial(self._run_blocking, handler, attempt, run)
            try:
                empty.run(self._threads.submit, work)
            except RuntimeError as error:
                logger.error("task %d: no thread for its handler: %s", run.task_id, error)
                self.report(run, Failed(f"no thread for the handler: {error}"))

    def _start_fetched(self, fetched: list[Fetched]) -> None:
        for run, entries in fetched:
            if run.stop is not None:
                self.report(run, Nacked("stopped before it began"))
            elif isinstance(entries, CronoqError):
                logger.warning("task %d: journal not available: %s", run.task_id, entries)
                self.report(run, Nacked(f"journal not available: {entries}"))
            else:
                self._start(run, entries)

    def _release_steps(self, records: list[StepRecord]) -> None:
        for record in records:
            record.on_durable()

    def _unknown_kind(self, run: RunningAttempt) -> Outcome:
        """Nacked the first time, since another worker may know it; permanent the second."""
        text = f"no handler for kind {run.kind!r}"
        if run.task_id in self._unknown:
            logger.error("task %d failed: %s", run.task_id, text)
            return Failed(text, permanent=True)
        self._unknown[run.task_id] = None
        if len(self._unknown) > UNKNOWN_MAX:
            self._unknown.popitem(last=False)
        return Nacked(text)

    async def _run_async(self, handler: Handler, attempt: Attempt, run: RunningAttempt) -> None:
        outcome: Outcome = _INTERRUPTED
        try:
            if run.stop is None:
                outcome = await handler.run_async(attempt, run)
            else:
                outcome = run.stop.failure
        except BaseException:
            self.report(run, outcome)
            raise
        if self.session.has_waiting and self._tasks.get(run) is not None:
            # Handlers that waited often wake in one turn of the loop. If their slots were refilled
            # together in the next turn, each would be idle while all the others end and start.
            # The task of a handler that never waited is not in `_tasks` yet; it is still starting.
            self._ended.append((run, outcome))
            contextvars.Context().run(self._flush)
        else:
            self.report(run, outcome)

    def _run_blocking(self, handler: Handler, attempt: Attempt, run: RunningAttempt) -> None:
        outcome = self._outcome_in_thread(handler, attempt, run)
        # The thread keeps its slot for the next waiting lease, which saves two thread switches.
        while self.session.is_prefetching and (following := self._take_for_thread()) is not None:
            self.report(run, outcome)
            run, found = following, self._handlers.find(following.kind)
            assert found is not None
            outcome = contextvars.Context().run(
                self._outcome_in_thread, found, Attempt(run, self), run
            )
        self.report(run, outcome)

    def _outcome_in_thread(
        self, handler: Handler, attempt: Attempt, run: RunningAttempt
    ) -> Outcome:
        if run.stop is not None:  # It may have waited for a thread.
            return run.stop.failure
        self._in_threads.add(run)
        try:
            return handler.run_blocking(attempt, run)
        except BaseException:
            self.report(run, _INTERRUPTED)  # or heartbeats would keep its lease for ever
            raise
        finally:
            self._in_threads.discard(run)

    def _take_for_thread(self) -> RunningAttempt | None:
        """Takes the next waiting lease, unless only the event loop can start it."""
        if self._backlog or self._stopping is not None or self._budget is not None:
            return None
        for run in self.session.take_waiting(1, time.monotonic(), self._is_plain_blocking):
            self._tasks[run] = None
            return run
        return None

    def _is_plain_blocking(self, run: RunningAttempt) -> bool:
        handler = self._handlers.find(run.kind)
        return handler is not None and not handler.is_async and not run.journal_rows

    def report(self, run: RunningAttempt, outcome: Outcome | StepRecord) -> None:
        """Queues a report for the next turn of the loop; callable from any thread."""
        self._ended.append((run, outcome))
        if not self._is_flushing:
            self._is_flushing = True
            # The flush starts timers, which must not keep this handler's context variables.
            context = contextvars.Context()
            if asyncio._get_running_loop() is self._loop:
                self._loop.call_soon(self._flush, context=context)
            else:
                context.run(post, self._loop, self._flush)

    def _flush(self) -> None:
        """Reports all that ended since the last turn."""
        self._is_flushing = False
        ended: list[Reported] = []
        while self._ended:
            ended.append(self._ended.popleft())
        tasks = self._tasks
        for run, outcome in ended:
            if type(outcome) is not StepRecord:
                tasks.pop(run, None)
        if self._children is not None:
            self._start_waiting()  # First, so that the child works while the report is written.
        if self._budget is not None:
            self._offer_slots()  # Before the report frees a slot.
            for run, outcome in ended:
                if type(outcome) is not StepRecord:
                    self._budget.note_end(run)
        if self.session.report(ended, time.monotonic()):
            self._time_held_reports()
        self._start_waiting()
        if self._stopping is not None:
            self._change_event.set()

    def _time_held_reports(self) -> None:
        if not self._is_holding:
            self._is_holding = True
            self._loop.call_later(REPORT_HOLD_MAX_S, self._end_hold)
        if not self._is_lingering and self.session.is_prefetching:
            self._is_lingering = True
            self._loop.call_later(REPORT_LINGER_S, self._end_linger)

    def _end_linger(self) -> None:
        self._is_lingering = False
        self.session.end_linger()

    def _end_hold(self) -> None:
        self._is_holding = False
        self.session.flush()

    def _cancel(self, runs: list[RunningAttempt]) -> None:
        for run in runs:
            if run in self._backlog:
                self._backlog.remove(run)
                self.report(run, Nacked("stopped before it began"))
            # A handler that polls may have obeyed already; the hook is still called for it.
            task = self._tasks.get(run)
            if task is not None:
                # Not at once: a task cancelled before its first step would never say that it ended.
                self._loop.call_soon(task.cancel)
            if self._children is not None:
                self._children.stop_run(run)
            reason = run.stop_reason or (run.stop.value if run.stop is not None else "")
            logger.info("task %d: handler asked to stop: %s", run.task_id, reason)
            self._hook("on_abort", Attempt(run, self), reason)

    # --- stopping -------------------------------------------------------------------------------

    async def until(self, is_true: Callable[[], bool]) -> None:
        """Waits for a fact that some event of this worker brings about.

        Raises:
            GaveUpError: The worker gave up.
            ClosedError: The worker was stopped, so that no event will come.
        """
        while not is_true():
            if self.failure is not None:
                raise self.failure
            if self.is_stopped:
                raise ClosedError("the worker was stopped")
            self._change_event.clear()
            if not is_true() and self.failure is None:
                await self._change_event.wait()

    async def stop(self, drain_timeout: float) -> None:
        """Stops the worker, from its own event loop or any other."""
        if asyncio.get_running_loop() is self._loop:
            # The caller may be cancelled; the stop itself goes on.
            await asyncio.shield(self._begin_stop(drain_timeout))
        elif post(self._loop, self._begin_stop, drain_timeout):
            await asyncio.wrap_future(self._stopped)

    def _begin_stop(self, drain_timeout: float) -> asyncio.Task[None]:
        ends_at = self._loop.time() + drain_timeout
        if self._stopping is None or ends_at < self._drain_ends_at:
            self.connection.limit_delays(drain_timeout)
        if self._stopping is None:
            self._drain_ends_at = ends_at
            self._stopping = self._loop.create_task(self._stop())
            self._stopping.add_done_callback(lambda _: self._stopped.set_result(None))
        elif ends_at < self._drain_ends_at:
            self._drain_ends_at = ends_at
            self._change_event.set()
        return self._stopping

    async def _stop(self) -> None:
        if self._is_connecting:
            await self._drain()
        if (children := self._children) is not None:
            children.dismiss_all()
            self._drain_ends_at = max(self._drain_ends_at, self._loop.time() + STOP_GRACE_S)
            await self._until_drained(lambda: children.is_empty)
            children.kill_all()
            await self._until(lambda: children.is_empty, self._loop.time() + KILL_S)
            children.close()
        self._note_leftovers()
        self._threads.close()
        self._fetcher.close()
        await self._hook_tasks.wait()
        self.is_stopped = True
        self._change_event.set()

    def _note_leftovers(self) -> None:
        for run in self._in_threads.copy():
            self._leftovers.add(functools.partial(self._in_threads.__contains__, run))
        for task in self._tasks.copy().values():
            if task is not None:
                self._leftovers.add(functools.partial(_can_go_on, task))

    async def _drain(self) -> None:
        self.session.drain()
        if self._children is not None:
            self._children.drain()
        if self.failure is not None:
            # No server will take their outcomes, so nothing is worth waiting for.
            self._drain_ends_at = self._loop.time()
        while self._backlog:
            self.report(self._backlog.popleft(), self.session.unstarted(STOPPING))
        await self._until_drained(lambda: not self._tasks and not self._ended)
        if self._tasks:
            await self._cancel_rest()
        if seconds(self._options.drain_timeout) >= FOREVER_S:
            # The server may have been stopped for good, as in a shutdown of the whole machine.
            self._drain_ends_at = min(self._drain_ends_at, self._loop.time() + RECEIPTS_GRACE_S)
            self.connection.limit_delays(self._drain_ends_at - self._loop.time())
        self._drain_ends_at = max(self._drain_ends_at, self._loop.time() + STOP_GRACE_S)
        self.connection.close()
        # Leases may be under way already. The server takes them back unused only after
        # SetSlots(0), which follows its answer to Register.
        await self._until(
            lambda: not self.connection.is_registering, self._loop.time() + STOP_GRACE_S
        )
        await self._until_drained(lambda: self.session.is_settled or self.connection.is_over)
        feeds_end_at = min(self._drain_ends_at, self._loop.time() + FEEDS_GRACE_S)
        await self._until(lambda: self.session.feeds.is_settled, feeds_end_at)
        await self._close_connection()

    async def _until_drained(self, is_true: Callable[[], bool]) -> None:
        """Waits for a fact, at most until the drain's end, which a second stop may draw nearer."""
        while not is_true() and self._loop.time() < (ends_at := self._drain_ends_at):
            await self._until(lambda: is_true() or self._drain_ends_at < ends_at, ends_at)

    async def _until(self, is_true: Callable[[], bool], ends_at: float) -> None:
        """Waits for a fact, at most until `ends_at`."""
        while not is_true():
            left = ends_at - self._loop.time()
            if left <= 0:
                return
            self._change_event.clear()
            if is_true():
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await self._change_event.wait()

    async def _cancel_rest(self) -> None:
        """Time is up: handlers are cancelled, and what does not end is reported without them."""
        stopped = self.session.stop_runs(Stop.STOPPED)
        self._cancel(stopped)
        self._drain_ends_at = self._loop.time() + STOP_GRACE_S
        await self._until_drained(lambda: not self._tasks and not self._ended)
        if self._children is not None:
            self._children.dismiss_all()
            await self._until(lambda: not self._tasks, self._loop.time() + KILL_S)
        rest = self.session.open_runs()
        if rest:
            HANDLER_ABANDONED.set()
            warn_of("handlers of tasks %s do not end", [run.task_id for run in rest])
            self.session.report([(run, run.left_running()) for run in rest], time.monotonic())

    async def _close_connection(self) -> None:
        unconfirmed = self.session.unconfirmed_tasks()
        if unconfirmed:
            warn_of("stopped before the server confirmed tasks %s", unconfirmed)
        connection = self.connection
        connection.half_close()
        await self._until(lambda: connection.is_ended, self._loop.time() + END_S)
        if not connection.is_ended:
            connection.abandon()
            await self._until(lambda: connection.is_ended, self._loop.time() + END_S)
        if (goodbye := connection.say_goodbye()) is not None:
            await self._until(goodbye.is_set, self._loop.time() + 2 * END_S)
