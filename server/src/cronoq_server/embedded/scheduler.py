"""The embedded scheduler: its lifecycle and its public calls.

`async with` returns once calls can be made: when this process leads or, with `forward`, when it
stands by. A call that returned is durable, and its input passed the same checks as on a server.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import threading
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta, tzinfo
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self, Unpack, cast
from weakref import WeakKeyDictionary

import msgspec

import cronoq
from cronoq._embedding import JournalLimits, read_redrive, read_reschedule, seconds, write_change
from cronoq.errors import OutputUnavailableError
from cronoq.operations import HeldSequence
from cronoq_server import config as configuration
from cronoq_server._proto import admin_pb2, needs, tasks_pb2
from cronoq_server.api.access.auth import ANONYMOUS
from cronoq_server.api.messages.journal import JournalReader
from cronoq_server.api.webhooks.service import Webhooks, endpoints_of
from cronoq_server.api.wiring import build_api
from cronoq_server.assembly import (
    engine_settings,
    nanoseconds,
    replica_settings,
    store_settings,
)
from cronoq_server.embedded.calls import Calls
from cronoq_server.embedded.errors import (
    InvalidArgument,
    SchedulerError,
    TaskFailed,
    refusals,
    scheduler_error,
)
from cronoq_server.embedded.executor import STOP_GRACE_S, Executor
from cronoq_server.embedded.forwarding import Forwarder, needing, socket_path
from cronoq_server.embedded.handlers import Handlers
from cronoq_server.embedded.loop_end import LoopEnd
from cronoq_server.embedded.loops import on_own_loop, stream_on_own_loop
from cronoq_server.embedded.settings import (
    MemoryStore,
    Pool,
    PostgresStore,
    SqliteStore,
    check_types,
    document,
    shared_term,
)
from cronoq_server.embedded.settling import holding_clock
from cronoq_server.embedded.values import (
    DefaultCodec,
    TaskOptions,
    cron_of,
    filter_of,
    held_sequence_of,
    message_of,
    overlap_of,
    reference_of,
    with_status,
    zone_of,
)
from cronoq_server.engine import (
    SECOND,
    Engine,
    ErrorReason,
    Result,
    Status,
    StatusEvent,
    SubmitMode,
    TaskFilter,
    TaskRef,
    TaskView,
)
from cronoq_server.ha import Outcome, Replica
from cronoq_server.runtime import (
    Clock,
    Driver,
    Refused,
    SystemClock,
    SystemRandom,
    WatchFilter,
)
from cronoq_server.runtime.clock import after, cancel_and_wait, within
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import open_store
from cronoq_server.stores.base import Leadership, Store
from cronoq_server.stores.forks import warn_of_unsigned_ids

SLICE_S: Final = 60.0
"""Longest single wait; longer ones are made of several."""

READY_POLL_S: Final = 0.05
"""How often `leading_again` checks a leader whose store is slow to answer."""

LOOP_END_S = 10.0
"""How long the shutdown may hold up an `asyncio.run` that ends around the scheduler."""

STALLED_CLOCK_S = 5.0
"""Real seconds that a wait for a retry tolerates a manual clock that nobody advances."""

log = SafeLogger(__name__)

_open_files: Final[WeakKeyDictionary[Scheduler, str]] = WeakKeyDictionary()
"""The SQLite file of each entered scheduler, including those inherited through a fork."""


class Scheduler:
    """Runs tasks in this process, and leads whenever it can."""

    def __init__(
        self,
        *,
        pools: Sequence[Pool],
        store: MemoryStore | SqliteStore | PostgresStore | Store | None = None,
        settings: Mapping[str, Any] | None = None,
        clock: Clock | None = None,
        codec: cronoq.Codec | None = None,
        interceptors: Sequence[cronoq.Interceptor] = (),
        forward: bool | str | Path = False,
    ) -> None:
        """Creates the scheduler; `async with` starts it.

        Args:
            pools: The pools and their functions.
            store: Where state is kept; in memory if not given. A custom store will do.
            settings: Further tables of the configuration reference: limits, resources, outputs.
            clock: The time source. With a manual clock, sync handlers run in the event loop, so
                that moving the clock waits for them.
            codec: Encodes payloads and outputs; JSON if not given.
            interceptors: Context managers entered around each handler, as on a worker.
            forward: Whether a standby sends its calls to the leading process on this host, instead
                of waiting in `async with`. A path names the Unix socket to use for that.

        Raises:
            ConfigError: The settings are invalid; all errors are listed.
            TypeError: A store, pool or handler has the wrong type.
        """
        check_types(pools, store)
        config = configuration.within_store_limits(
            configuration.read(document(pools, store, settings or {}), "scheduler")
        )
        self._config = config
        self._clock = clock or SystemClock()
        self._codec = codec or DefaultCodec()
        own = store is None or isinstance(store, MemoryStore | SqliteStore | PostgresStore)
        built_in = store_settings(config, is_embedded=True) if own else None
        self._store: Store = open_store(built_in) if built_in else store  # type: ignore[assignment]
        self._has_database = isinstance(store, SqliteStore | PostgresStore)
        rules = replica_settings(config)
        if not own:
            rules = msgspec.structs.replace(rules, term=shared_term(config))
        self._grace = rules.grace
        # The driver outlasts the grace period, so that it records which attempts were interrupted.
        rules = msgspec.structs.replace(rules, grace=rules.grace + nanoseconds(2 * STOP_GRACE_S))
        self._replica = Replica(self._store, self._clock, self._engine, rules, self)
        api = build_api(config.limits, [pool.name for pool in config.pools], self._replica.leader)
        self._reader = api.reader
        local = Calls(api)
        self._forwarder = (
            Forwarder(socket_path(forward, config), local, self._replica) if forward else None
        )
        self._calls = cast(Calls, self._forwarder or local)
        self._loop_end = LoopEnd()
        self._executors = [
            Executor(
                pool.name,
                Handlers(pool.name, pool.handler, self._codec, interceptors),
                api.engine,
                JournalReader(api.reader, ANONYMOUS, pool.name),
                journal_limits=JournalLimits(
                    config.limits.max_journal_rows, config.limits.max_journal_bytes
                ),
                slots=pool.slots,
                prefetch=int(pool.prefetch),
                clock=self._clock,
                use_threads=clock is None,
                loop_end=self._loop_end,
            )
            for pool in pools
            if pool.handler is not None
        ]
        self._webhooks = Webhooks(endpoints_of(config.pools), config.limits)
        self._started = asyncio.Event()
        self._warned = False
        self._leads = asyncio.Event()
        self._running: asyncio.Task[Outcome] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._pid = 0
        self._thread: threading.Thread | None = None
        self._failure: BaseException | None = None

    # --- lifecycle -------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Starts, and returns when it leads or, with `forward`, stands by.

        Raises:
            Unusable: The store cannot be used as configured.
            SchedulerError: The store keeps rejecting commits.
        """
        if self._running is not None:
            raise RuntimeError("a Scheduler can be entered only once; create a new one")
        self._pid, self._thread = os.getpid(), threading.current_thread()
        self._register_file()
        self._loop_end.watch(self._interrupt, self._start_release, LOOP_END_S)
        self._running = running = self._loop_end.start(self._replica.run(), "scheduler")
        running.add_done_callback(self._log_abrupt_end)
        started = asyncio.create_task(self._started.wait())
        try:
            await asyncio.wait((running, started), return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                self._raise_failure(running.result())
        except BaseException:
            await self._close()
            raise
        finally:
            started.cancel()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._running is not None
        if not self._runs_here():
            return  # the store and the socket belong to the parent
        await self._close()
        if error is None:
            self._raise_failure(self._running.result())

    def _log_abrupt_end(self, running: asyncio.Task[Outcome]) -> None:
        """The application may not leave the context for a long time."""
        if running.cancelled():
            log.warning(
                "the scheduler was cancelled, so running tasks lose an attempt; "
                "leave its context before the main coroutine ends"
            )
        elif (error := running.exception()) and self._started.is_set():
            log.error("the scheduler has stopped", exc_info=error)

    def _runs_here(self) -> bool:
        """Whether this process entered it, or took over its loop after a fork, as daemons do."""
        if self._pid == os.getpid():
            return True
        needs_threads = self._config.store.kind == "sqlite" or self._forwarder is not None
        if self._running is not None and not needs_threads:
            with contextlib.suppress(RuntimeError):  # no loop is running
                if self._running.get_loop() is asyncio.get_running_loop():
                    self._pid = self._loop_end.pid = os.getpid()
        return self._pid == os.getpid()

    def _register_file(self) -> None:
        """Warns of an inherited connection, whose locks SQLite wrongly believes it still holds."""
        if self._config.store.kind != "sqlite":
            return
        path = os.path.realpath(str(self._config.store.path))
        if any(file == path and one._pid != self._pid for one, file in _open_files.copy().items()):
            log.warning(
                "%s was open when this process was forked, so SQLite cannot lock it safely; "
                "fork before entering a Scheduler, or use the start method spawn",
                path,
            )
        _open_files[self] = path

    @property
    def is_leading(self) -> bool:
        """Whether this process leads, and its store answers."""
        return self._replica.ready and self._runs_here()

    @on_own_loop
    async def leading_again(self) -> None:
        """Returns when `is_leading` is true.

        Raises:
            SchedulerError: The scheduler has stopped, so it never will.
        """
        await asyncio.sleep(0)  # a caller's retry loop must not starve the election
        while not self.is_leading:
            if self._running is not None and self._running.done():
                self._raise_failure(self._running.result())
                raise scheduler_error(ErrorReason.STOPPING, "the scheduler has stopped")
            if self._leads.is_set():  # the term is ending, or the store is slow
                await asyncio.sleep(READY_POLL_S)
            else:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._leads.wait(), READY_POLL_S)

    @on_own_loop
    async def _close(self) -> None:
        assert self._running is not None
        self._stop()
        # Bounded in real time too: nobody advances a manual clock while the context is left.
        draining = asyncio.wait({self._running}, timeout=self._grace / SECOND)
        try:
            await within(self._clock, after(self._clock.now(), self._grace), draining)
            await asyncio.shield(self._start_release())
        except asyncio.CancelledError:
            # This ends only the grace period. A slow store is released in the background.
            closing = self._start_release()
            waiting = asyncio.create_task(asyncio.wait({closing}, timeout=2 * STOP_GRACE_S))
            while not waiting.done():
                with contextlib.suppress(asyncio.CancelledError):  # AnyIO cancels every await
                    await asyncio.wait({waiting})
            raise

    def _interrupt(self) -> None:
        """Leaves no grace period: the loop's end cancels whatever the handlers depend on."""
        for executor in self._executors:
            executor.interrupt()
        if self._running is not None and not self._leads.is_set():
            # It has nothing to record, so a store that does not answer is not waited for.
            self._running.get_loop().call_later(STOP_GRACE_S, self._running.cancel)

    def _start_release(self) -> asyncio.Task[None]:
        if self._closing is None:
            self._stop()
            self._closing = self._loop_end.start(self._release())
        return self._closing

    def _stop(self) -> None:
        self._replica.stop()
        for executor in self._executors:
            executor.drain()

    async def _release(self) -> None:
        """Interrupts what still runs, and closes the socket and the store."""
        assert self._running is not None
        try:
            self._webhooks.interrupt()
            await asyncio.gather(*(executor.close() for executor in self._executors))
            await asyncio.wait({self._running})
            if self._forwarder is not None:
                await self._forwarder.close()
            await self._store.close()
            _open_files.pop(self, None)
        finally:
            await self._loop_end.unwatch()

    def _raise_failure(self, outcome: Outcome) -> None:
        if self._failure is not None:
            raise self._failure
        if outcome is Outcome.REJECTED:
            text = "the store keeps refusing what it is given; the log has the cause"
            raise scheduler_error(ErrorReason.STORE_UNAVAILABLE, text)

    @asynccontextmanager
    async def leading(self, driver: Driver) -> AsyncIterator[None]:
        """See `Stage.leading`."""
        earlier = [task for executor in self._executors for task in executor.exclusive_handlers()]
        tasks = [asyncio.create_task(executor.run(driver, earlier)) for executor in self._executors]
        for task in tasks:
            task.add_done_callback(self._note_end)
        try:
            async with (
                holding_clock(driver, has_database=self._has_database),
                self._webhooks.leading(driver, self._note_end),
                self._forwarder.serving() if self._forwarder else contextlib.nullcontext(),
            ):
                if self._warned and not self._started.is_set():
                    log.warning("the scheduler leads now")
                self._leads.set()
                self._started.set()
                yield
        finally:
            self._leads.clear()
            await cancel_and_wait(*tasks)

    async def stand_by(self) -> None:
        """See `Stage.stand_by`."""
        if self._forwarder is not None:
            self._started.set()
        elif not self._started.is_set() and not self._warned:
            self._warned = True
            log.warning(
                "the scheduler waits in `async with` until it leads its store; if several "
                "processes are to serve at once, as web workers do, pass forward=True to each"
            )

    def _note_end(self, task: asyncio.Task[None]) -> None:
        """Stops the scheduler when an executor crashes; leaving the context raises the error."""
        if not task.cancelled() and task.exception() is not None:
            self._failure = task.exception()
            log.error("the scheduler stops: %s", self._failure)
            self._replica.stop()

    def _engine(self, leadership: Leadership) -> Engine:
        settings = engine_settings(self._config, leadership, self._store)
        warn_of_unsigned_ids(settings)
        return Engine(settings, SystemRandom())

    # --- tasks -----------------------------------------------------------------------------------

    @on_own_loop
    async def submit(self, payload: object = None, **options: Unpack[TaskOptions]) -> int:
        """Submits a task and returns its id once it is durable.

        If the key already exists, returns the id of the existing task.

        Args:
            payload: What the function gets: bytes, or any value that the codec can encode.
            options: Task options, see `TaskOptions`.

        Raises:
            SchedulerError: It was refused.
        """
        with refusals():
            return (await self._submit([(payload, options)], SubmitMode.ONE))[0]

    @on_own_loop
    async def submit_batch(self, tasks: Sequence[tuple[object, TaskOptions]]) -> list[int]:
        """Submits tasks, all or none, and returns their ids in order.

        Raises:
            SchedulerError: One of them was refused.
        """
        with refusals():
            return await self._submit(tasks, SubmitMode.BATCH)

    async def _submit(
        self, tasks: Sequence[tuple[object, TaskOptions]], mode: SubmitMode
    ) -> list[int]:
        specs, need = [], needs.NOTHING
        for payload, options in tasks:
            message = message_of(payload, options, self._codec)
            specs.append(self._reader.read(message))
            need = max(need, needs.of_task_spec(message))
        ids: list[int] = await needing(self._calls, "submit", need)(specs, mode)
        return ids

    @on_own_loop
    async def get(self, target: TaskRef) -> TaskView:
        """Shows a task by id or key.

        Raises:
            SchedulerError: There is no such task.
        """
        with refusals():
            return with_status(await self._calls.get(reference_of(target)))

    @on_own_loop
    async def wait(self, target: TaskRef, timeout: cronoq.Seconds | None = None) -> Result:
        """Waits until a task has ended, for at most `timeout` seconds.

        Raises:
            SchedulerError: There is no such task, or with `WAIT_TIMEOUT`: it has not ended.
        """
        target = reference_of(target)
        try:
            left = math.inf if timeout is None else seconds(timeout)
        except TypeError, ValueError, OverflowError:
            left = math.nan
        if math.isnan(left):
            raise InvalidArgument(f"timeout: must be seconds or a timedelta, not {timeout!r}")
        with refusals():
            if isinstance(self._clock, ManualClock):
                return await self._wait_unless_stalled(target, left)
            return await self._wait(target, left)

    async def _wait(self, target: TaskRef, left: float) -> Result:
        while True:
            try:
                timeout = nanoseconds(max(0, min(left, SLICE_S)))
                return with_status(await self._calls.wait(target, timeout))
            except Refused as refused:
                left -= SLICE_S
                if refused.refusal.reason is not ErrorReason.WAIT_TIMEOUT or left <= 0:
                    raise

    async def _wait_unless_stalled(self, target: TaskRef, left: float) -> Result:
        """Fails a test that would hang, because a handler failed and its retry never comes due."""
        waiting = asyncio.create_task(self._wait(target, left))
        try:
            while True:
                before = self._clock.now().mono
                await asyncio.wait({waiting}, timeout=STALLED_CLOCK_S)
                if waiting.done():
                    return waiting.result()
                if self._clock.now().mono == before and (view := await self._retrying(target)):
                    raise scheduler_error(
                        ErrorReason.WAIT_TIMEOUT,
                        f"task {view.task_id} waits for a retry, but nobody advances the manual "
                        f"clock; attempt {view.attempt} failed with: {view.message}",
                    )
        finally:
            waiting.cancel()

    async def _retrying(self, target: TaskRef) -> TaskView | None:
        """The task, or one that it depends on or is behind, that waits for a retry."""
        pending, seen = [target], {target}
        while pending:
            with contextlib.suppress(Refused):  # a parent may have been pruned
                view = await self._calls.get(pending.pop())
                if view.status == Status.RETRYING:
                    return view
                if view.status == Status.BLOCKED:
                    parents = {edge.target for edge in view.spec.dependencies} - seen
                    parents |= {view.sequence_head} - {0} - seen
                    seen |= parents
                    pending += parents
        return None

    async def result(
        self, target: TaskRef, timeout: cronoq.Seconds | None = None, *, as_type: Any = Any
    ) -> Any:
        """Waits for the end of a task and returns its output, decoded into `as_type`.

        Raises:
            TaskFailed: It ended without success.
            PayloadError: The output is not of that type.
            OutputUnavailableError: The output is no longer kept.
            SchedulerError: As for `wait`.
        """
        result = await self.wait(target, timeout)
        if result.status != Status.SUCCEEDED:
            raise TaskFailed(result)
        if result.output is None:
            raise OutputUnavailableError(f"the output of task {result.task_id} is no longer kept")
        return self._codec.decode(result.output, result.content_type, as_type)

    @on_own_loop
    async def cancel(self, target: TaskRef, *, force: bool = False) -> bool:
        """Cancels a task and its running handler; `force` skips its compensations.

        Returns:
            Whether it is cancelled, or will be once `get` no longer shows it as `compensating`.
        """
        with refusals():
            call = self._calls.force_cancel if force else self._calls.cancel
            return await call(reference_of(target))

    @on_own_loop
    async def signal(
        self,
        target: TaskRef,
        name: str,
        payload: object = None,
        *,
        id: str = "",  # noqa: A002
    ) -> bool:
        """Sends a task a signal for `Attempt.receive`; false if it already had one with this `id`.

        Raises:
            SchedulerError: The task is unknown or has ended, or its mailbox is full.
        """
        try:
            # With an id, a forwarded call whose answer was lost can be repeated.
            request = tasks_pb2.SignalRequest(name=name, id=id or uuid.uuid4().hex)
        except (TypeError, ValueError) as error:
            raise InvalidArgument("signal: name and id must be valid Unicode strings") from error
        encoded = message_of(payload, {}, self._codec)
        request.payload, request.content_type = encoded.payload, encoded.content_type
        with refusals():
            is_new = await self._calls.signal(reference_of(target), request.SerializeToString())
        return is_new or not id

    @on_own_loop
    async def retry(self, target: TaskRef) -> bool:
        """Requeues a finished task with a fresh attempt budget; false if it had succeeded."""
        with refusals():
            return await self._calls.retry(reference_of(target))

    @on_own_loop
    async def redrive(
        self,
        target: TaskRef,
        *,
        from_entry: str = "",
        from_start: bool = False,
        keep_compensations: bool = False,
        dry_run: bool = False,
    ) -> cronoq.RedriveOutcome:
        """`retry` with the options and the answer of `cronoq.Client.redrive`.

        Raises:
            SchedulerError: The task has not ended, or cannot be redriven this way.
        """
        try:
            request = tasks_pb2.RedriveRequest(
                from_entry=from_entry,
                from_start=from_start,
                keep_compensations=keep_compensations,
                dry_run=dry_run,
            )
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"redrive: {error}") from error
        with refusals():
            response = await self._calls.redrive(reference_of(target), request.SerializeToString())
        return read_redrive(cast(Any, tasks_pb2.RedriveResponse.FromString(response)))

    @on_own_loop
    async def reschedule(
        self,
        target: TaskRef,
        *,
        delay: float | timedelta | None = None,
        not_before: datetime | None = None,
        priority: cronoq.Priority | None = None,
        dry_run: bool = False,
    ) -> cronoq.RescheduleOutcome:
        """Runs a waiting task now, or changes its start or priority, as `cronoq.Client` does.

        Raises:
            SchedulerError: The task has ended, or cannot be moved.
        """
        request = tasks_pb2.RescheduleRequest(dry_run=dry_run)
        try:
            change = write_change(delay, not_before, priority)
        except cronoq.CronoqError as error:
            raise InvalidArgument(f"reschedule: {error}") from error
        request.change.ParseFromString(change.SerializeToString())
        with refusals():
            answer = await self._calls.reschedule(reference_of(target), request.SerializeToString())
        return read_reschedule(cast(Any, tasks_pb2.RescheduleResponse.FromString(answer)))

    @on_own_loop
    async def delete(self, target: TaskRef) -> bool:
        """Deletes a finished task."""
        with refusals():
            return await self._calls.delete(reference_of(target))

    @on_own_loop
    async def held_sequences(self) -> list[HeldSequence]:
        """Returns the sequences that a failed task holds."""
        held: list[HeldSequence] = []
        with refusals():
            while page := await self._calls.holds(held[-1].task_id if held else 0):
                held += map(held_sequence_of, page)
        return held

    @on_own_loop
    async def release_sequence(
        self, name: str, *, pool: str = "", tenant: str = "", held_by: int | None = None
    ) -> bool:
        """Lets a held sequence continue without the task that failed; false if it was not held.

        With `held_by`, only a hold of the task with that id is released.
        """
        if held_by == 0:  # on the wire, that means any task
            raise InvalidArgument("held_by: must be above 0")
        try:
            request = admin_pb2.ReleaseSequenceRequest(
                pool=pool, tenant=tenant, sequence=name, held_by=0 if held_by is None else held_by
            )
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"release_sequence: {error}") from error
        with refusals():
            return await self._calls.release_sequence(request.SerializeToString())

    @stream_on_own_loop
    async def list(
        self, wanted: TaskFilter | cronoq.TaskFilter | None = None, *, starter: int = 0
    ) -> AsyncGenerator[TaskView]:
        """Yields all tasks that match a filter, in id order; with `starter`, only its subtasks.

        A payload that only the store has, as after the task's end, is empty here; `get` reads it.
        """
        checked, after = filter_of(wanted, starter), 0
        while True:
            with refusals():
                page = await self._calls.page(checked, after)
            for view in page.tasks:
                yield with_status(view)
            after = page.next_after
            if not after:
                return

    @stream_on_own_loop
    async def watch(
        self,
        wanted: WatchFilter = WatchFilter(),  # noqa: B008 - it is frozen
    ) -> AsyncGenerator[StatusEvent]:
        """Yields status changes as they become durable.

        Named tasks that have already ended are reported at once.

        Raises:
            SchedulerError: A named task is unknown, the reader was too slow, or leadership was
                lost.
        """
        given: object = wanted
        if isinstance(given, TaskFilter | cronoq.TaskFilter):
            raise InvalidArgument(
                "filter: watch takes a cronoq_server.runtime.WatchFilter, not a TaskFilter"
            )
        with refusals():
            async with contextlib.aclosing(self._calls.watch(wanted)) as events:
                async for event in events:
                    yield with_status(event)

    # --- schedules -------------------------------------------------------------------------------

    @on_own_loop
    async def put_schedule(
        self,
        name: str,
        cron: str,
        payload: object = None,
        *,
        zone: str | tzinfo = "UTC",
        overlap: str | cronoq.Overlap = "skip",
        **options: Unpack[TaskOptions],
    ) -> None:
        """Creates or replaces a schedule.

        Args:
            name: Its name.
            cron: When it is due.
            payload: What the function gets at each occurrence.
            zone: The IANA zone in which `cron` is read, as a name or a `ZoneInfo`.
            overlap: `skip`, `allow`, `queue` or `queue_on_success`.
            options: Options for its tasks.

        Raises:
            SchedulerError: The expression or something else was refused.
        """
        request = admin_pb2.RecurringRequest(name=name, cron=cron_of(cron), tz=zone_of(zone))
        request.overlap = overlap_of(overlap)  # type: ignore[assignment]
        request.template.CopyFrom(message_of(payload, options, self._codec))
        put = needing(self._calls, "put_schedule", needs.of_recurring_request(request))
        with refusals():
            await put(request.SerializeToString())
        with contextlib.suppress(SchedulerError), refusals():  # The schedule is saved either way.
            await self._warn_of_stranded(name)

    async def _warn_of_stranded(self, schedule: str) -> None:
        """After a rename, catching up creates an occurrence of the old kind before any put."""
        wanted = TaskFilter(statuses=(Status.READY,), schedule=schedule)
        for task in (await self._calls.page(wanted, 0)).tasks:
            if any(
                executor.lacks_handler(task.spec.pool, task.spec.kind)
                for executor in self._executors
            ):
                log.warning(
                    "schedule %r: no handler takes kind %r of its task %d, which can hold up its "
                    "later occurrences; cancel that task",
                    schedule,
                    task.spec.kind,
                    task.task_id,
                )
                return

    @on_own_loop
    async def remove_schedule(self, name: str) -> bool:
        """Removes a schedule; false if there is none. What it created stays."""
        with refusals():
            return await self._calls.remove_schedule(name)
