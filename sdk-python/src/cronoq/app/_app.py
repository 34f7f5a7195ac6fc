"""`App`: turns functions into tasks with `@app.task`, on top of a client and workers.

app = App()                                     knows the server and the task functions
@app.task(retries=3, timeout=60)                makes a function one of them
await app.submit(send, "ann", subject="hi")     a task that will call it
app.run_forever()                               a worker that does

Arguments are bound to the function's signature on submit, sent as one JSON object keyed by name,
and decoded by their type hints on the worker. A task function can still be called directly.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, TypeVarTuple, Unpack, overload

import msgspec

from cronoq._codec.payload import Codec, JsonCodec, Transform, TransformingCodec
from cronoq._iterators import repeatable
from cronoq._proto import admin_pb2
from cronoq._safe_logger import SafeLogger
from cronoq._start_guard import check_start
from cronoq.attempt import Attempt, Interceptor
from cronoq.client import Client, TaskOptions
from cronoq.client._frozen_clock import FROZEN_CLOCKS
from cronoq.errors import CronoqError, DeadlineError, UnavailableError
from cronoq.kinds import Declared, KindSpec, PoolSpec, ResourceSpec
from cronoq.options import Seconds, TlsOptions, or_environment
from cronoq.spec import RetryPolicy, ScheduleSpec, TaskSpec
from cronoq.transport._connection import post
from cronoq.transport._convert import enum_values
from cronoq.worker import RunOptions, Worker, WorkerGroup
from cronoq.worker._declarations import DEFAULT_POOL, Definition
from cronoq.worker._group import until_available
from cronoq.worker._handlers import Handlers
from cronoq.worker._options import RunArguments
from cronoq.worker.processes._loading import loader_of, second_import_of, stop_if_importing
from cronoq.worker.processes._options import ChildHooks

from ._blocking import BlockingApp
from ._handles import AppHandle
from ._lifespan import draining, starting
from ._reused_arguments import ReuseCheck
from ._schedules import Cron, as_cron, put_if_new
from ._task_function import Async, TaskDecorator, TaskFunction, task_function

__all__ = ["App", "AppHandle", "BlockingApp", "Cron", "TaskFunction"]

logger = SafeLogger("cronoq.worker")

_TEST_CONNECT_S = 30.0
_NO_TASKS = "the app has no task function: is the module imported that has them?"

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[[], object])
Ts = TypeVarTuple("Ts")


class App:
    """Task functions, the client that submits them, and the workers that run them.

    The client is made when it is first needed; `close` closes it, as does leaving `async with app`
    or `running`.
    """

    def __init__(
        self,
        endpoint: str | None = None,
        *,
        token: str | None = None,
        tls: TlsOptions | None = None,
        pool: str = "",
        slots: int = 1,
        prefetch: int = 0,
        labels: Mapping[str, str] | None = None,
        drain_timeout: Seconds = 30.0,
        deadline: Seconds = 60.0,
        transforms: Sequence[Transform] = (),
        interceptors: Sequence[Interceptor] = (),
        trace_context: Callable[[], Mapping[str, str]] | None = None,
        check_arguments: bool = True,
        send_defaults: bool = False,
        strict_payloads: bool = False,
        declare_kinds: bool = True,
        capacity: Iterable[PoolSpec | ResourceSpec] = (),
    ) -> None:
        """Makes an app; nothing is sent before it is used.

        Args:
            endpoint: `host:port`, `http://…` or `https://…`; when None, CRONOQ_ENDPOINT of the
                environment at the time of the first use, or `127.0.0.1:7070`.
            token: Bearer token; when None, CRONOQ_TOKEN of the environment at that time, if any.
            tls: TLS files.
            pool: Pool of task functions that name none; empty is the server's default.
            slots: Attempts that each worker runs at once.
            prefetch: Tasks that may wait in each worker for a slot.
            labels: What the workers can do.
            drain_timeout: Time that running attempts get when a worker stops, seconds.
            deadline: Time that a call to the server may take with all its retries, seconds.
            transforms: What arguments and results go through: compression, encryption.
            interceptors: Factories of context managers, entered around every call.
            trace_context: Supplies the trace context of each task that has none.
            check_arguments: Validate arguments against their type hints before sending, so that a
                mismatch fails in the caller.
            send_defaults: Send the defaults of omitted arguments too, for workers in other
                languages. A Python worker refuses a parameter that it does not have yet.
            strict_payloads: Refuse bytes in a field that the sender may have meant differently,
                instead of warning once.
            declare_kinds: Whether workers declare the options and schemas of the task functions.
            capacity: Pools and resources that the app needs; see `declare`.
        """
        self._endpoint = endpoint
        self._token = token
        self._tls = tls
        self._pool = pool
        self._deadline = deadline
        self._trace_context = trace_context
        self._worker_options = {
            "slots": slots,
            "prefetch": prefetch,
            "labels": repeatable(labels),
            "drain_timeout": drain_timeout,
            "interceptors": repeatable(interceptors),
            "declare_kinds": declare_kinds,
        }
        self._capacity = tuple(capacity)
        json = JsonCodec(strict=strict_payloads)
        self.codec: Codec = TransformingCodec(json, transforms) if transforms else json
        self.check_arguments = check_arguments
        self.send_defaults = send_defaults
        self._tasks: dict[str, TaskFunction[..., Any]] = {}
        self._client: Client | None = None
        self._blocking: BlockingApp | None = None
        self._users = 0
        self._child_hooks = ChildHooks()
        self._group: WorkerGroup | None = None
        self._workers: list[Worker] = []
        # Of workers that have not started here. A child process keeps only their handlers.
        self._unstarted_handlers: weakref.WeakSet[Handlers] = weakref.WeakSet()
        self._reuse_check = ReuseCheck()
        self._saves_schedules = False
        self._schedule_declarations: list[admin_pb2.RecurringRequest] = []
        self._declares_capacity = False
        self._late_puts: dict[str, asyncio.Task[None]] = {}

    def __repr__(self) -> str:
        return f"App({self.endpoint!r}, {len(self._tasks)} task functions)"

    # --- task functions -------------------------------------------------------------------------

    @overload
    def task(self, function: Callable[[*Ts, Attempt], R], /) -> TaskFunction[..., R]: ...
    @overload
    def task(self, function: Callable[Concatenate[Attempt, P], R], /) -> TaskFunction[..., R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
    @overload
    def task(
        self,
        function: None = None,
        /,
        *,
        kind: str = "",
        retries: int | None = None,
        schedule: str | Cron | timedelta | None = None,
        **options: Unpack[TaskOptions],
    ) -> TaskDecorator: ...
    def task(
        self,
        function: Any = None,
        /,
        *,
        kind: str = "",
        retries: int | None = None,
        schedule: str | Cron | timedelta | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Makes a function a task function, with or without options: `@app.task` or `@app.task(…)`.

        Args:
            function: Async or not; a parameter annotated `Attempt` is filled by the worker.
            kind: The task kind; the function's name when empty.
            retries: Attempts after the first one; the pool's when None.
            schedule: A cron expression, a `Cron` for more options, or an interval.
            options: Default options for its tasks, see `TaskSpec`.

        Raises:
            ValueError: The kind has a function already, or an option contradicts another.
            TypeError: It is not a function, or there is no such option.
        """

        def register(function: Any) -> TaskFunction[..., Any]:
            name = enum_values(kind) or getattr(function, "__name__", "")
            if not callable(function) or not name:
                raise TypeError(f"app.task: {function!r} is not a named function")
            if name in self._tasks:
                raise ValueError(f"app.task: kind {name!r} has a function already; give it a kind")
            cron = None if schedule is None else as_cron(schedule, name)
            whole = _with_retries(name, retries, {"pool": self._pool, **options})
            task = self._tasks[name] = TaskFunction(self, function, name, whole, cron)
            self._reuse_check.add(name, options, cron)
            if self._unstarted_handlers or any(worker._is_started for worker in self._workers):
                logger.warning(
                    "task %r was added after the app's workers were made, so they do not run it; "
                    "import its module earlier",
                    name,
                )
            return task

        return register if function is None else register(function)

    @property
    def tasks(self) -> Mapping[str, TaskFunction[..., Any]]:
        """The task functions by kind."""
        return dict(self._tasks)

    # --- submitting -----------------------------------------------------------------------------

    @property
    def endpoint(self) -> str:
        """Where the server is."""
        return or_environment(self._endpoint or None, None)[0]

    def _access(self) -> dict[str, Any]:
        endpoint, token = or_environment(self._endpoint or None, self._token or None)
        return {"endpoint": endpoint, "token": token, "tls": self._tls, "codec": self.codec}

    def client_options(self) -> dict[str, Any]:
        """Returns the options for this app's client."""
        trace = {"trace_context": self._trace_context}
        return {**self._access(), "deadline": self._deadline, **trace}

    @property
    def client(self) -> Client:
        """The underlying client, created on first use."""
        if FROZEN_CLOCKS and self._client is not None:
            self._set_aside_for_test("_client", self._client)
        if self._client is None:
            self._client = Client(**self.client_options())
            if cleanups := self._test_cleanups(self._client):
                cleanups.push_async_callback(self._close_if_current, self._client)
        return self._client

    @property
    def blocking(self) -> BlockingApp:
        """The calls of this app for programs without an event loop; close it when done."""
        if FROZEN_CLOCKS and self._blocking is not None:
            self._set_aside_for_test("_blocking", self._blocking.client._client)
        if self._blocking is None or self._blocking.is_closed:
            former, opened = self._blocking, BlockingApp(self)
            if self._blocking is not former:  # another thread was faster
                opened.close()
                return self.blocking
            self._blocking = opened
            if cleanups := self._test_cleanups(self._blocking.client._client):
                cleanups.push_async_callback(asyncio.to_thread, self._blocking.close)
        return self._blocking

    def _set_aside_for_test(self, attribute: str, client: Client) -> None:
        """A client from before a test's server would send that test's tasks elsewhere."""
        named = os.getenv("CRONOQ_ENDPOINT")
        clock = next((one for at, one in FROZEN_CLOCKS.copy().items() if at.target == named), None)
        if clock and not self._endpoint and self._test_cleanups(client) is not clock.cleanups:
            clock.cleanups.callback(setattr, self, attribute, getattr(self, attribute))
            setattr(self, attribute, None)

    def _test_cleanups(self, client: Client) -> contextlib.AsyncExitStack | None:
        """Those of a test server that the environment names; the next test's is another."""
        clock = None if self._endpoint else FROZEN_CLOCKS.get(client._caller.connection.endpoint)
        return clock.cleanups if clock else None

    async def _close_if_current(self, client: Client) -> None:
        if self._client is client:
            await self.close()

    @overload
    async def submit(
        self, task: TaskFunction[P, Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AppHandle[R]: ...
    @overload
    async def submit(
        self, task: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AppHandle[R]: ...
    async def submit(
        self, task: TaskFunction[..., Any], /, *args: Any, **kwargs: Any
    ) -> AppHandle[Any]:
        """Submits a call of a task function; concurrent submits share requests.

        Args:
            task: The function; `task.options(delay=60)` sets options for this call.
            args: Positional arguments of the call.
            kwargs: Keyword arguments of the call.

        Returns:
            The handle, once the task is acknowledged durably.

        Raises:
            TypeError: The arguments do not bind, or it is not a task function.
            PayloadError: An argument cannot be encoded, or does not fit its hint.
            CronoqError: As `Client.submit`.
        """
        spec = task_function(task).spec(*args, **kwargs)
        handle = await self.client.submit(spec)
        return AppHandle(self.client, handle, task.returns)

    async def submit_many(
        self, calls: Iterable[TaskSpec], *, call_deadline: Seconds | None = None
    ) -> list[AppHandle[Any] | CronoqError]:
        """Submits many calls, independently: `app.submit_many(square.spec(n) for n in ns)`.

        Returns:
            Per call, in order, its handle or the error that refused it.
        """
        kinds: list[str] = []

        def noted() -> Iterable[TaskSpec]:
            for spec in calls:
                kinds.append(getattr(spec, "kind", ""))
                yield spec

        answers = await self.client.submit_many(noted(), call_deadline=call_deadline)
        return [
            answer
            if isinstance(answer, CronoqError)
            else AppHandle(self.client, answer, self.returns_of(kind))
            for kind, answer in zip(kinds, answers, strict=True)
        ]

    async def submit_batch(
        self, calls: Sequence[TaskSpec], *, call_deadline: Seconds | None = None
    ) -> list[AppHandle[Any]]:
        """Submits calls as one: all are admitted, or none; they may depend on each other's keys."""
        calls = self.client._read_all(calls)
        handles = await self.client.submit_batch(calls, call_deadline=call_deadline)
        return [
            AppHandle(self.client, handle, self.returns_of(spec.kind))
            for spec, handle in zip(calls, handles, strict=True)
        ]

    def returns_of(self, kind: str) -> Any:
        """Returns the type that results of a kind are decoded into; `Any` if it is not known."""
        task = self._tasks.get(kind)
        return Any if task is None else task.returns

    def schedules(self) -> list[ScheduleSpec]:
        """Returns the schedules that the task functions declare."""
        return [
            task.schedule.spec(task.spec(*task.schedule.args, **task.schedule.kwargs))
            for task in self._tasks.values()
            if task.schedule is not None
        ]

    async def put_schedules(self) -> int:
        """Creates or updates the declared schedules; unchanged ones are left alone.

        One that an operator paused stays paused. One that is no longer declared stays until
        `Client.remove_schedule`.

        Returns:
            How many were new or changed.

        Raises:
            CronoqError: As `Client.put_schedule`.
        """
        self._saves_schedules = True
        return sum([await put_if_new(self.client, spec) for spec in self.schedules()])

    def declarations(self) -> dict[str, list[KindSpec]]:
        """Returns the declarations of the task functions by pool; `""` is the server's default."""
        found: dict[str, list[KindSpec]] = {}
        for task in self._tasks.values():
            found.setdefault(enum_values(task.pool), []).append(task.declaration())
        return found

    async def declare(self, client: Client | None = None) -> Declared:
        """Declares the app's `capacity` and then its task functions, as a deploy script does.

        Pools and resources need the role admin. An operator's resizes and pauses stay.

        Args:
            client: Makes the calls; the app's own when None.

        Raises:
            CronoqError: As `Client.declare_capacity` and `Client.declare_kinds`.
        """
        client = client or self.client
        declarations = self.declarations()
        capacity = await self._declare_capacity(client, keep_existing=False)
        kinds = [
            (pool, name)
            for pool, specs in declarations.items()
            for name in await client.declare_kinds(pool, specs)
        ]
        return msgspec.structs.replace(capacity, kinds=tuple(kinds))

    async def _declare_capacity(self, client: Client, *, keep_existing: bool) -> Declared:
        if not self._capacity:
            return Declared()
        self._declares_capacity = True
        return await client.declare_capacity(
            pools=[one for one in self._capacity if isinstance(one, PoolSpec)],
            resources=[one for one in self._capacity if not isinstance(one, PoolSpec)],
            keep_existing=keep_existing,
        )

    async def prepare_workers(self, pools: Sequence[str] = ()) -> None:
        """Declares the app's new `capacity` and saves its schedules, before workers start.

        Only `declare` changes an earlier declaration, since this may be an old worker that restarts
        during a rollout. If one differs, or the server refuses the capacity, perhaps because only
        the deploy script has the role admin, this logs a warning and goes on.

        The schedules of a shard that is down are saved once it returns, unless the app is closed
        by then.

        Args:
            pools: Those of the workers; all when empty. Only their schedules are reported once no
                worker declares them, since another pool's shard would not see these workers.

        Raises:
            CronoqError: The schedules cannot be saved, or no server answers.
        """
        if not self._endpoint:
            check_start(self.endpoint)
        self._saves_schedules = True
        if self._capacity:
            try:
                declared = await self._declare_capacity(self.client, keep_existing=True)
            except UnavailableError, DeadlineError:
                raise
            except CronoqError as error:
                declared = Declared(warnings=(f"not declared: {error}",))
            for name in declared.pools:
                logger.info("declared pool %s", name)
            for name in declared.resources:
                logger.info("declared resource %s", name)
            for warning in declared.warnings:
                logger.warning("pools and resources: %s", warning)
        specs = self.schedules()
        self._schedule_declarations = [self.client._schedule_declaration(one) for one in specs]
        reachable = await self._pools_in_outage() if specs else None
        refusal: CronoqError | None = None
        for spec in specs:
            try:
                await self._declare_or_defer(spec, pools, reachable)
            except UnavailableError, DeadlineError:
                raise
            except CronoqError as error:  # Workers that start late run without this one alone.
                if refusal is not None:
                    logger.warning("schedule %r is not saved: %s", spec.name, error)
                refusal = refusal or error
        if refusal is not None:
            raise refusal

    async def _declare_or_defer(
        self, spec: ScheduleSpec, served: Sequence[str], reachable: set[str] | None
    ) -> None:
        pool = enum_values(spec.template.pool) or DEFAULT_POOL
        if reachable is None:
            await self._declare_schedule(spec, served)
        elif pool in reachable:
            await self._declare_schedule(spec, served, pool)
        elif (put := self._late_puts.get(spec.name)) is None or put.done():
            logger.warning("schedule %r is saved once pool %r is available", spec.name, pool)
            self._late_puts[spec.name] = asyncio.create_task(self._declare_late(spec, served, pool))

    async def _pools_in_outage(self) -> set[str] | None:
        """The pools that can still be reached; None unless a shard is known to be down."""
        try:
            found = await self.client.pools()
        except UnavailableError, DeadlineError:
            raise
        except CronoqError:  # Saving a schedule does not depend on this call.
            return None
        return {pool.name for pool in found} if found.unavailable_shards else None

    async def _declare_schedule(
        self, spec: ScheduleSpec, served: Sequence[str], pool: str | None = None
    ) -> bool:
        is_saved = await put_if_new(self.client, spec, pool=pool, is_from_worker=True)
        try:
            await self.client._mark_declared(
                spec.name, [one or DEFAULT_POOL for one in served], is_saved=is_saved
            )
        except CronoqError as error:  # An unchanged schedule needs no right to put it.
            logger.info("schedule %r is not marked as declared: %s", spec.name, error)
        return is_saved

    async def _declare_late(self, spec: ScheduleSpec, served: Sequence[str], pool: str) -> None:
        try:
            await until_available(lambda: self._declare_schedule(spec, served, pool))
        except Exception:
            logger.exception("schedule %r is not saved", spec.name)

    def _schedule_names(self) -> list[str]:
        return [task.schedule.name or kind for kind, task in self._tasks.items() if task.schedule]

    def _note_start(self, worker: Worker, *, is_endpoint_given: bool) -> None:
        if not is_endpoint_given:
            check_start(worker.options.endpoint)
        self._unstarted_handlers.discard(worker._handlers)
        self._workers = [*(one for one in self._workers if one._is_started), worker]
        worker._handlers.schedule_declarations = self._schedule_declarations
        self._warn_if_unprepared()

    def _warn_of_second_import(self) -> None:
        name, copy = second_import_of(self)
        if isinstance(copy, App) and (missing := copy._tasks.keys() - self._tasks.keys()):
            logger.warning(
                "the tasks %s do not run: they belong to a second app, made when their module "
                "imported this script; move the app to another module, or run `cronoq worker %s`",
                ", ".join(sorted(missing)),
                name,
            )

    def _warn_if_unprepared(self) -> None:
        if self._capacity and not self._declares_capacity:
            logger.warning(
                "a worker from app.worker() does not declare the capacity %s; "
                "await app.prepare_workers() first, or use app.run_forever()",
                ", ".join(one.name for one in self._capacity),
            )
        if not self._saves_schedules and (names := self._schedule_names()):
            logger.warning(
                "a worker from app.worker() does not save the schedules %s; "
                "await app.prepare_workers() first, or use app.run_forever()",
                ", ".join(names),
            )

    async def close(self) -> None:
        """Closes the client; the next use makes another."""
        puts, self._late_puts = self._late_puts, {}
        for put in puts.values():
            post(put.get_loop(), put.cancel)  # It may be another thread's.
        client, self._client = self._client, None
        if client is not None:
            await client.close()

    async def __aenter__(self) -> Self:
        self._users += 1
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._users -= 1
        if self._users == 0:
            await self.close()

    # --- working --------------------------------------------------------------------------------

    def worker(self, pool: str | None = None, **options: Any) -> Worker:
        """Returns a worker for one pool that can run all task functions; it is not started.

        It saves no schedules and declares no `capacity`: call `prepare_workers` before it starts.

        Args:
            pool: Its pool; the app's when None.
            options: Options of `Worker` that differ from the app's.

        Raises:
            ValueError: There is not a task function, or an option is out of its range.
            TypeError: A type hint of a function cannot be resolved.
        """
        self._warn_of_second_import()
        if not self._tasks:
            raise ValueError(_NO_TASKS)
        whole = {**self._access(), **self._worker_options, "pool": pool, **options}
        if pool is None:
            whole["pool"] = self._pool
        worker = Worker(**whole)
        for kind, task in self._tasks.items():
            worker.handler(kind)(task.handler())
        worker._handlers.schedules = self._schedule_names()
        is_given = bool(options.get("endpoint", self._endpoint))
        worker._before_start = functools.partial(self._note_start, is_endpoint_given=is_given)
        self._unstarted_handlers.add(worker._handlers)
        # Functions without a pool belong to the default one, unless this worker's is theirs too:
        # one that no function names, as with `cronoq worker --pool staging`.
        unnamed = DEFAULT_POOL if worker.options.pool in self.pools() else ""
        worker._handlers.definitions += [
            Definition(enum_values(task.pool) or unnamed, task.declaration, task._unstoppable_kind)
            for task in self._tasks.values()
        ]
        for hook in self._child_hooks.on_start:
            worker.on_child_start(hook)
        for hook in self._child_hooks.on_stop:
            worker.on_child_stop(hook)
        return worker

    def on_child_start(self, hook: F) -> F:
        """Registers a function, sync or async, that each child calls before its first task.

        Without processes, `run`, `run_forever` and `cronoq worker` call it once.
        """
        self._child_hooks.on_start.append(hook)
        return hook

    def on_child_stop(self, hook: F) -> F:
        """Registers a function that a child calls before it exits; see `on_child_start`."""
        self._child_hooks.on_stop.append(hook)
        return hook

    def pools(self) -> list[str]:
        """Returns the pools that the task functions name."""
        return sorted({enum_values(task.pool) for task in self._tasks.values()})

    @contextlib.asynccontextmanager
    async def running(
        self, *, worker: bool = False, pools: Sequence[str] = (), endpoint: str | None = None
    ) -> AsyncIterator[Self]:
        """Keeps the client, and workers if wanted, for a `with` block; drains and closes after it.

        Args:
            worker: Call `prepare_workers` and run a worker for each pool.
            pools: Which pools to work for; those that the task functions name when empty.
            endpoint: Overrides the endpoint within the block, for tests.

        Raises:
            CronoqError: The schedules cannot be saved; on exit, a worker's fatal error.
        """
        before = self._endpoint
        if endpoint is not None:
            await self.close()
            self._endpoint = endpoint
        try:
            async with self, contextlib.AsyncExitStack() as stack:
                if worker:
                    await self.prepare_workers(pools)
                    workers = [self.worker(pool) for pool in pools or self.pools()]
                    await stack.enter_async_context(draining(workers))
                    for each in workers:
                        each.start()
                        await _join_test_server(each)
                yield self
        finally:
            self._endpoint = before

    def lifespan(self, _web: object = None) -> AbstractAsyncContextManager[None]:
        """The client for the life of a web application: `FastAPI(lifespan=app.lifespan)`."""
        return _nothing_of(self.running())

    @contextlib.asynccontextmanager
    async def worker_lifespan(self, _web: object = None) -> AsyncIterator[None]:
        """Client and workers for the life of a web application, on its event loop.

        Run CPU-heavy functions in a separate process instead. If no server answers for 10 s, the
        application starts, and the workers follow once the schedules are saved.
        """
        workers = [self.worker(pool) for pool in self.pools()]
        async with self, draining(workers), starting(self.prepare_workers, workers) as has_started:
            for worker in workers if has_started else ():
                await _join_test_server(worker)
            yield

    async def run(self, *pools: str) -> None:
        """Runs workers until `stop` is called or the task is cancelled; drains in both cases.

        Args:
            pools: Which pools to work for; those that the task functions name when empty.

        Raises:
            CronoqError: The schedules cannot be saved.
            GaveUpError: The server returned a non-retryable error.
        """
        if not (pools or self._tasks):
            logger.warning(_NO_TASKS)
            self._warn_of_second_import()
            return
        self._group = WorkerGroup.of(self, RunOptions(pools=dict.fromkeys(pools)))
        async with self:
            await self._group.run()

    async def stop(self, *, drain_timeout: Seconds | None = None) -> None:
        """Ends `run`: workers stop taking tasks, finish the running ones, and report.

        Args:
            drain_timeout: Time for running calls, seconds, instead of the option's.
        """
        if self._group is None:
            await asyncio.sleep(0)  # A task for `run` may have yet to begin.
        if self._group is not None:
            await self._group.stop(drain_timeout=drain_timeout)

    def run_forever(self, *pools: str, **options: Unpack[RunArguments]) -> None:
        """Runs workers until SIGTERM or SIGINT, then drains; a second signal ends the drain.

        Args:
            pools: Which pools to work for; those that the task functions name when empty.
            options: `processes` for each pool, `health_addr` and the others of `RunOptions`.
                Children import the app again, so it must be a global variable of a module.

        Raises:
            GaveUpError: The server returned a non-retryable error.
            ChildStartError: The first child processes cannot import the task functions.
            ValueError: An option is out of its range.
        """
        stop_if_importing(self)
        if not (pools or self._tasks):
            logger.warning(_NO_TASKS)
            self._warn_of_second_import()
            return
        checked = RunOptions(pools=dict.fromkeys(pools), **options)
        load = loader_of(self) if checked.has_processes else None
        self._group = WorkerGroup.of(self, checked, load=load)
        self._group.run_forever(around=self)


@contextlib.asynccontextmanager
async def _nothing_of(running: AbstractAsyncContextManager[App]) -> AsyncIterator[None]:
    """The same block without a value: what a lifespan yields becomes state of the application."""
    async with running:
        yield


def _with_retries(name: str, retries: int | None, options: dict[str, Any]) -> dict[str, Any]:
    """The options, with the number of retries as a policy."""
    if retries is None:
        return options
    if "retry" in options:
        raise ValueError(f"task {name!r}: retries and retry say the same; give one of them")
    if retries < 0:
        raise ValueError(f"task {name!r}: retries is {retries}, but has to be at least 0")
    return {**options, "retry": RetryPolicy(max_attempts=retries + 1)}


async def _join_test_server(worker: Worker) -> None:
    """Lets a worker connect before a test moves the clock past the attempts that it should run."""
    if worker._endpoint in FROZEN_CLOCKS:
        # As with any server, a fatal error is raised when the block ends.
        with contextlib.suppress(CronoqError, TimeoutError):
            await asyncio.wait_for(worker.wait_ready(), _TEST_CONNECT_S)
