"""`WorkerGroup`: the workers of one program, which start and stop together."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any, Protocol, Self

from cronoq import _default_logging
from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._safe_logger import SafeLogger
from cronoq.client import Client
from cronoq.errors import DeadlineError, UnavailableError
from cronoq.options import FOREVER_S, ConnectOptions, Seconds, WorkerOptions
from cronoq.spec import TaskFilter, TaskStatus
from cronoq.transport import _grpc
from cronoq.transport._connection import post
from cronoq.transport._gevent import patched_by, run_apart
from cronoq.views import TaskInfo

from ._budget import AttemptBudget
from ._handlers import Handlers
from ._health import serve_health
from ._options import RunOptions
from ._shutdown import run_loop, run_with_signals
from ._slow_start import exiting_if_signalled, warning_if_slow
from .processes._child import run_child
from .processes._options import ChildHooks, ChildOptions
from .processes._pool import PoolSettings
from .processes._template import Template

logger = SafeLogger("cronoq.worker")


EMPTY_POLL_S = 0.25
NOT_EMPTY_LOG_S = 30.0
_UNFINISHED = (TaskStatus.READY, TaskStatus.RUNNING, TaskStatus.RETRYING)


class Member(Protocol):
    """What a group needs of a `Worker`."""

    options: WorkerOptions
    _handlers: Handlers
    _child_hooks: ChildHooks
    _budget: AttemptBudget | None
    _processes: PoolSettings | None

    @property
    def is_ready(self) -> bool:
        """Whether it receives work."""

    @property
    def _is_idle(self) -> bool: ...

    def _use_processes(
        self, count: int, load: Callable[[], Any], options: ChildOptions
    ) -> None: ...

    async def run(self) -> None:
        """Runs until it is stopped."""

    async def stop(self, *, drain_timeout: Seconds | None = None) -> None:
        """Drains."""


class WorkerSource(Protocol):
    """Makes the workers of a program, as an `App` does.

    It may have a `client_token`, if its workers' token is not allowed to list tasks, a
    `before_fork` method that closes the connections which forked children must not inherit, and a
    `prepare_workers` method that is called instead of `put_schedules`, with the pools that the user
    names. A `signalled` method is told of each SIGTERM and SIGINT, and returns whether handlers may
    still finish.
    """

    def pools(self) -> list[str]:
        """Returns the pools to serve if the user names none."""

    def worker(self, pool: str, **options: Any) -> Member:
        """Returns a new `Worker` for a pool, with these of its options changed."""

    async def put_schedules(self) -> int:
        """Saves the program's schedules."""


async def until_available[T](prepare: Callable[[], Awaitable[T]]) -> T:
    """Repeats a worker's preparation while no server answers, as the worker itself would."""
    while True:
        try:
            return await prepare()
        except (UnavailableError, DeadlineError) as error:
            logger.warning("waiting for the server: %s", error)
            await asyncio.sleep(1)


def _load_worker(load: Callable[[], WorkerSource], pool: str) -> Member:
    return load().worker(pool)


class WorkerGroup:
    """Runs several workers, with the hooks, probes and signal handling of a whole program.

    Attributes:
        workers: One for each pool.
    """

    def __init__(
        self,
        workers: Sequence[Member],
        options: RunOptions | None = None,
        prepare: Callable[[], Awaitable[object]] | None = None,
        client_token: str | None = None,
    ) -> None:
        """Makes a group.

        Args:
            workers: One for each pool.
            options: How to run them.
            prepare: Awaited before the workers start.
            client_token: Lists tasks for `until_empty`, instead of the workers' token.
        """
        self._client_token = client_token
        self._next_wait_log = 0.0
        self.workers = workers
        self._options = options or RunOptions()
        self._prepare = prepare
        self._preparing: asyncio.Future[object] | None = None
        self._is_stopping = False
        self._last_stop: asyncio.Task[None] | None = None
        self._before_fork: Callable[[], None] | None = None
        self._signalled: Callable[[signal.Signals], bool] | None = None
        self._template: Template | None = None
        if self._options.start_method is not None and not self._options.has_processes:
            raise ValueError("start_method needs processes")
        if self._options.has_processes and (library := patched_by()):
            raise ValueError(
                f"processes: children need real threads and sockets, which {library} has replaced "
                "in this program; use slots instead, or do not patch in the worker"
            )
        first_index = 0
        for worker in workers:
            if worker._processes is not None:
                worker._processes = dataclasses.replace(worker._processes, first_index=first_index)
                first_index += worker._processes.size

    @classmethod
    def of(
        cls,
        source: WorkerSource,
        options: RunOptions,
        *,
        load: Callable[[], WorkerSource] | None = None,
    ) -> Self:
        """Makes a worker for each pool.

        Args:
            source: Makes the workers.
            options: How to run them.
            load: A picklable function that returns the same source in a child process.

        Raises:
            ValueError: An option is out of its range, or processes lack `load`.
        """
        changed = {name: getattr(options, name) for name in ("slots", "prefetch", "drain_timeout")}
        changed = {name: value for name, value in changed.items() if value is not None}
        workers: list[Member] = []
        # Without a pool, the source gets to say what it lacks.
        for pool, count in (options.pools or dict.fromkeys(source.pools() or [""])).items():
            workers.append(worker := source.worker(pool, **changed))
            if options.has_processes:
                if load is None:
                    raise ValueError("processes: load is required")
                load_worker = functools.partial(_load_worker, load, pool)
                worker._use_processes(count or options.processes or 1, load_worker, options)
        prepare = source.put_schedules
        if hasattr(source, "prepare_workers"):
            prepare = functools.partial(source.prepare_workers, list(options.pools or ()))
        group = cls(workers, options, prepare, getattr(source, "client_token", None))
        group._before_fork = getattr(source, "before_fork", None)
        group._signalled = getattr(source, "signalled", None)
        return group

    @property
    def is_ready(self) -> bool:
        """True while every worker receives work."""
        return all(worker.is_ready for worker in self.workers)

    def run_forever(
        self, around: contextlib.AbstractAsyncContextManager[Any] | None = None
    ) -> None:
        """Runs until SIGTERM or SIGINT, then drains; a second signal ends the drain.

        Args:
            around: Entered on the event loop before the run, and left after it.
        """

        async def run() -> None:
            async with around or contextlib.nullcontext():
                await self.run()

        async def stop(may_drain: bool) -> None:
            await self.stop(drain_timeout=None if may_drain else 0.0)

        with self.template():
            run_apart(lambda: run_loop(run_with_signals(run, stop, self._signalled)))

    @contextlib.contextmanager
    def template(self) -> Iterator[None]:
        """With the start method `fork`, holds the process from which children are copied.

        `run_forever` does this. Around `run`, enter it before the event loop starts.
        """
        if self._options.start_method != "fork":
            yield
            return
        if self._before_fork is not None:
            self._before_fork()
        _grpc.load()  # so that the children share it
        template = Template([functools.partial(run_child, worker) for worker in self.workers])
        self._template = template
        for number, worker in enumerate(self.workers):
            assert worker._processes is not None
            start = functools.partial(template.fork, number)
            worker._processes = dataclasses.replace(worker._processes, start=start)
        try:
            yield
        finally:
            self._template = None
            template.close()

    async def run(self) -> None:
        """Runs until `stop` is called or the task is cancelled; drains in both cases.

        Raises:
            GaveUpError: The server returned a non-retryable error.
            ChildStartError: The first child processes cannot import the handlers.
            CronoqError: The schedules cannot be saved, or `until_empty` may not list tasks.
            OSError: `health_addr` cannot be listened on.
        """
        if self._options.start_method == "fork" and self._template is None:
            raise RuntimeError(
                "the start method fork needs `with group.template():` around the loop"
            )
        async with contextlib.AsyncExitStack() as stack:
            if (address := self._options.health_addr) is not None:
                stack.enter_context(serve_health(address, lambda: self.is_ready))
            await self._prepare_unless_stopped()
            if not self._options.has_processes and not self._is_stopping:
                await stack.enter_async_context(self._hooks_in_process())
            if not self._is_stopping:
                await self._run_workers()

    async def stop(self, *, drain_timeout: Seconds | None = None) -> None:
        """Ends `run`: the workers take no more tasks, finish the running ones, and report."""
        self._is_stopping = True
        if (preparing := self._preparing) is not None:
            post(preparing.get_loop(), preparing.cancel)  # It may be another thread's.
        stops = (one.stop(drain_timeout=drain_timeout) for one in self.workers)
        await asyncio.shield(asyncio.gather(*stops))  # They begin even if the caller is cancelled.

    async def _prepare_unless_stopped(self) -> None:
        """A stop must not wait for a server."""
        if self._prepare is not None and not self._is_stopping:
            self._preparing = asyncio.ensure_future(until_available(self._prepare))
            try:
                await asyncio.gather(self._preparing, return_exceptions=True)
                if not self._is_stopping:
                    self._preparing.result()
            finally:
                self._preparing = None

    @contextlib.asynccontextmanager
    async def _hooks_in_process(self) -> AsyncIterator[None]:
        """Runs each hook once, although the workers of several pools share it."""
        hooks = [worker._child_hooks for worker in self.workers]
        for hook in dict.fromkeys(hook for each in hooks for hook in each.on_start):
            what = f"the start hook {getattr(hook, '__qualname__', hook)}"
            with exiting_if_signalled(what), _default_logging.replaceable(hook):
                with warning_if_slow(what):
                    result = hook()
                if inspect.isawaitable(result):
                    with warning_if_slow(what, with_stack=False):
                        await result
        for each in hooks:
            each.is_active = True
        try:
            yield
        finally:
            for each in hooks:
                each.is_active = False
            for hook in reversed(dict.fromkeys(hook for each in hooks for hook in each.on_stop)):
                what = f"the stop hook {getattr(hook, '__qualname__', hook)}"
                try:
                    with exiting_if_signalled(what):
                        if inspect.isawaitable(result := hook()):
                            await result
                except Exception:
                    logger.exception("hook %r failed", hook)

    def _stop_after_last(self) -> None:
        self._last_stop = asyncio.create_task(self.stop(drain_timeout=FOREVER_S))

    async def _run_workers(self) -> None:
        limit = self._options.max_tasks
        budget = AttemptBudget(limit, self._stop_after_last) if limit else None
        for worker in self.workers:
            worker._budget = budget
        runs = [asyncio.ensure_future(worker.run()) for worker in self.workers]
        waits: list[asyncio.Future[Any]] = [asyncio.gather(*runs)]
        if self._options.until_empty:
            waits.append(asyncio.ensure_future(self._until_empty()))
        try:
            done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for each in (*runs, *waits[1:]):
                each.cancel()
            with ignoring_repeated_cancellation():
                await asyncio.gather(*runs, *waits, return_exceptions=True)

    async def _until_empty(self) -> None:
        own = self.workers[0].options
        options = dataclasses.replace(own, token=self._client_token or own.token)
        names = [field.name for field in dataclasses.fields(ConnectOptions)]
        async with Client(**{name: getattr(options, name) for name in names}) as client:
            # Twice, since a listing is not a snapshot: a task may become ready behind its cursor.
            empty_checks = 0
            while empty_checks < 2:
                await asyncio.sleep(EMPTY_POLL_S)
                empty_checks = empty_checks + 1 if await self._is_empty(client) else 0

    async def _is_empty(self, client: Client) -> bool:
        for worker in self.workers:
            if not worker.is_ready or not worker._is_idle:
                return False
            try:
                if await _has_tasks(client, worker, self._log_wait):
                    return False
            except UnavailableError, DeadlineError:
                return False
        return True

    def _log_wait(self, task: TaskInfo) -> None:
        if task.waiting_for and (now := time.monotonic()) >= self._next_wait_log:
            self._next_wait_log = now + NOT_EMPTY_LOG_S
            state = "; ".join([task.status.name.lower(), *task.waiting_for])
            logger.info("pool %s is not empty yet: task %s is %s", task.pool, task.id, state)


async def _has_tasks(client: Client, worker: Member, report: Callable[[TaskInfo], None]) -> bool:
    """Whether the server has, or may have, an unfinished task for a worker; reports the first."""
    if not (pool := worker.options.pool):
        pools = await client.pools()
        pool = pools[0].name if len(pools) == 1 else "default"
    kinds = worker._handlers.declared_kinds()
    # Kinds are compared here: an app may have more than a filter takes.
    pages = client.list(TaskFilter(pools=[pool], statuses=_UNFINISHED), page_size=100)
    async for task in pages._without_warnings():
        if (not kinds or task.kind in kinds) and task.kind not in worker._handlers.background_kinds:
            report(task)
            return True
    return bool(pages.unavailable_shards)
