"""`Worker`: handler registration and lifecycle."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import os
import pickle
import socket
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, overload

from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._codec.payload import Codec
from cronoq._safe_logger import SafeLogger
from cronoq._start_guard import check_start
from cronoq.attempt import Attempt, Interceptor
from cronoq.errors import ClosedError
from cronoq.options import (
    Backoff,
    Keepalive,
    Seconds,
    TlsOptions,
    WorkerOptions,
    checked_seconds,
    or_environment,
)
from cronoq.transport._convert import as_dict, enum_values
from cronoq.transport._endpoint import parse_configured

from ._budget import AttemptBudget
from ._declarations import Definition, warn_of_unstoppable
from ._group import WorkerGroup
from ._handlers import AnyHandler, Handler, Handlers
from ._leftovers import Leftovers
from ._options import RunArguments, RunOptions
from ._run import Hooks, WorkerRun
from .processes._loading import loader_of, stop_if_importing
from .processes._options import ChildHooks, ChildOptions
from .processes._pool import PoolSettings

logger = SafeLogger("cronoq.worker")

F = TypeVar("F", bound=AnyHandler)


def _warn_if_generator(hook: Callable[..., object]) -> None:
    function = inspect.unwrap(hook)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        logger.warning("hook %r yields, but hooks are only called, not iterated or entered", hook)


class Worker:
    """Runs handlers for the tasks of one pool.

    Use it as an async context manager, or `await run()`, or call `run_forever()` from a program
    that has no event loop.
    """

    def __init__(
        self,
        *,
        endpoint: str | None = None,
        pool: str = "",
        slots: int = 1,
        prefetch: int = 0,
        name: str = "",
        labels: Mapping[str, str] | None = None,
        token: str | None = None,
        tls: TlsOptions | None = None,
        insecure_redirect_http: bool = False,
        drain_timeout: Seconds = 30.0,
        backoff: Backoff | None = None,
        session_reset: Seconds = 50.0,
        connect_timeout: Seconds = 5.0,
        keepalive: Keepalive | None = None,
        codec: Codec | None = None,
        max_message_bytes: int = 4 * 1024 * 1024,
        interceptors: Sequence[Interceptor] = (),
        on_connect: Callable[[str], object] | None = None,
        on_disconnect: Callable[[str, str], object] | None = None,
        on_redirect: Callable[[str, str], object] | None = None,
        on_abort: Callable[[Attempt, str], object] | None = None,
        declare_kinds: bool = True,
    ) -> None:
        """Makes a worker; nothing is sent before it is started.

        Args:
            endpoint: `host:port`, `http://…` or `https://…`; when None, CRONOQ_ENDPOINT or
                `127.0.0.1:7070`.
            pool: Pool to work for; empty is the server's default.
            slots: Attempts that may run at once.
            prefetch: Tasks that may wait in the worker for a slot.
            name: Shown in listings; host and process id when empty.
            labels: What this worker can do.
            token: Bearer token; when None, CRONOQ_TOKEN.
            tls: TLS files.
            insecure_redirect_http: Send the token over plain http when following a redirect.
            drain_timeout: Time that running attempts get at a stop, seconds.
            backoff: Delays between connections.
            session_reset: A session lasting this long resets the backoff, seconds.
            connect_timeout: Time to get a connection, seconds.
            keepalive: How a dead connection is detected.
            codec: How values become bytes.
            max_message_bytes: Largest message until a server names its own.
            interceptors: Factories of synchronous context managers, entered around every handler.
            on_connect: Called with the endpoint when a server accepted the worker. This hook and
                the next three may be async; a stop waits up to 5 s for them.
            on_disconnect: Called with endpoint and reason when such a stream ended.
            on_redirect: Called with the endpoint of a redirect, and why it is not followed
                (empty if it is).
            on_abort: Called with attempt and reason when a handler is asked to stop.
            declare_kinds: Declare the options and schemas of the typed definitions that it handles.

        Raises:
            EndpointError: The endpoint is malformed.
            ValueError: An option is out of its range.
        """
        self._is_endpoint_given = endpoint is not None
        endpoint, token = or_environment(endpoint, token)
        defaults = WorkerOptions()
        self.options = WorkerOptions(
            endpoint=endpoint,
            pool=enum_values(pool),
            slots=slots,
            prefetch=prefetch,
            name=name or f"{socket.gethostname()}:{os.getpid()}",
            labels=as_dict(labels or {}),
            token=token,
            tls=tls,
            insecure_redirect_http=insecure_redirect_http,
            drain_timeout=drain_timeout,
            backoff=backoff or defaults.backoff,
            session_reset=session_reset,
            connect_timeout=connect_timeout,
            keepalive=keepalive or defaults.keepalive,
            codec=codec or defaults.codec,
            max_message_bytes=max_message_bytes,
            declare_kinds=declare_kinds,
        )
        self._endpoint = parse_configured(endpoint, tls=tls is not None)
        self._interceptors = tuple(interceptors)
        for one in self._interceptors:
            code = getattr(one, "__code__", None)
            is_async = getattr(code, "co_qualname", "") == "asynccontextmanager.<locals>.helper"
            if is_async or inspect.iscoroutinefunction(one):
                raise TypeError(f"interceptors must be synchronous context managers, not {one!r}")
        self._hooks: Hooks = {
            "on_abort": on_abort,
            "on_connect": on_connect,
            "on_disconnect": on_disconnect,
            "on_redirect": on_redirect,
        }
        self._handlers = Handlers()
        self._child_hooks = ChildHooks()
        self._budget: AttemptBudget | None = None
        self._before_start: Callable[[Worker], None] | None = None
        self._withholds_slots = False
        self._processes: PoolSettings | None = None
        self._worker_run: WorkerRun | None = None
        self._leftovers = Leftovers()

    def __repr__(self) -> str:
        options = self.options
        return f"Worker({options.endpoint!r}, pool={options.pool!r}, slots={options.slots})"

    # --- handlers -------------------------------------------------------------------------------

    @overload
    def handler(self, kind: str) -> Callable[[F], F]: ...
    @overload
    def handler(self, kind: F) -> F: ...
    def handler(self, kind: str | F) -> F | Callable[[F], F]:
        """Makes a function the handler of a kind: `@worker.handler("mail")`.

        Without parentheses, `@worker.handler`, the kind is the function's name.

        Raises:
            ValueError: The kind has a handler already.
            TypeError: The signature cannot be called; see `cronoq` on handlers.
        """
        kind = enum_values(kind)
        name = kind if isinstance(kind, str) else getattr(kind, "__name__", None)
        if name is None:
            raise TypeError(f"kind: expected a string or a function with a name, got {kind!r}")

        def register(function: F) -> F:
            self._handlers.add(name, self._handler_of(function))
            return function

        return register if isinstance(kind, str) else register(kind)

    def default_handler(self, function: F) -> F:
        """Makes a function the handler of every kind that has no other.

        Raises:
            ValueError: There is a default handler already.
            TypeError: The signature cannot be called.
        """
        self._handlers.add_default(self._handler_of(function))
        return function

    def _handle_typed(
        self, kind: str, function: AnyHandler, payload_type: Any, definition: Definition
    ) -> None:
        self._handlers.add(kind, self._handler_of(function, (("payload",), payload_type)))
        self._handlers.definitions.append(definition)

    def _handler_of(
        self, function: AnyHandler, signature: tuple[tuple[str, ...], Any] | None = None
    ) -> Handler:
        if self._is_started and self._handlers.declared_kinds():
            logger.warning("handler %r gets no tasks until the worker is started again", function)
        return Handler(function, self.options.codec, self._interceptors, signature)

    # --- child processes ------------------------------------------------------------------------

    def on_child_start(self, hook: F) -> F:
        """Registers a function, sync or async, that each child calls before its first task.

        Without processes, `run_forever` and `cronoq worker` call it once.
        """
        _warn_if_generator(hook)
        self._child_hooks.on_start.append(hook)
        return hook

    def on_child_stop(self, hook: F) -> F:
        """Registers a function that a child calls before it exits; see `on_child_start`."""
        _warn_if_generator(hook)
        self._child_hooks.on_stop.append(hook)
        return hook

    def on_child_death(self, hook: F) -> F:
        """Registers a function of an `Attempt` and a `ChildDeath`.

        If a child dies or is killed during an attempt, another child calls it before the attempt's
        end is reported. If children keep failing to start, or a drain ends first, the worker logs
        an error instead. The hooks have 30 s together, unless one calls `set_time_limits`.
        If their own child dies, they run once more.
        """
        _warn_if_generator(hook)
        self._child_hooks.on_death.append(hook)
        return hook

    def _use_processes(self, count: int, load: Callable[[], Any], options: ChildOptions) -> None:
        """Makes handlers run in `count` children, in which `load` returns the same worker."""
        if os.name != "posix":
            raise ValueError("processes: not supported on Windows; run several workers instead")
        self.options = dataclasses.replace(self.options, slots=count)
        self._processes = PoolSettings(count, pickle.dumps(load), options, self._child_hooks)

    def _with_options(self, **options: Any) -> Worker:
        """Returns a worker that has the same handlers and hooks, and is not started."""
        other = copy.copy(self)
        other._worker_run, other._leftovers = None, Leftovers()
        other._set_options(**options)
        return other

    def _set_options(self, **options: Any) -> None:
        self.options = dataclasses.replace(self.options, **options)
        self._endpoint = parse_configured(self.options.endpoint, tls=self.options.tls is not None)

    # --- life -----------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        """True while this worker receives work: connected, accepted, neither side stopping."""
        worker_run = self._here()
        return worker_run is not None and worker_run.is_ready

    @property
    def _is_started(self) -> bool:
        worker_run = self._here()
        return worker_run is not None and not worker_run.is_stopped

    @property
    def _is_idle(self) -> bool:
        worker_run = self._here()
        return worker_run is None or (worker_run.is_idle and not self._withholds_slots)

    def start(self) -> None:
        """Starts the worker on the running loop; returns at once, connects in the background.

        Raises:
            ValueError: There is no handler.
            ClosedError: The worker runs already.
        """
        if not self._handlers:
            raise ValueError("the worker has no handler")
        if self._is_started:
            raise ClosedError("the worker was started already")
        if not self._is_endpoint_given:
            check_start(self.options.endpoint)
        if self._before_start is not None:
            self._before_start(self)
        if self._processes is None:
            warn_of_unstoppable(self._handlers.definitions, self.options.pool)
            self._warn_of_skipped_hooks()
        self._worker_run = WorkerRun(
            self.options,
            self._handlers,
            self._hooks,
            self._processes,
            self._leftovers,
            self._budget,
        )
        if self._withholds_slots:
            self._worker_run.withhold_slots(True)
        self._worker_run.start(self._endpoint)

    def _withhold_slots(self, withholds: bool) -> None:
        """Lets an integration finish its start between the connection and the first task."""
        self._withholds_slots = withholds
        if (worker_run := self._here()) is not None:
            worker_run.withhold_slots(withholds)

    def _warn_of_skipped_hooks(self) -> None:
        hooks = self._child_hooks
        if not hooks.is_active and (skipped := hooks.on_start + hooks.on_stop):
            logger.warning(
                "this worker does not call the hooks %r; `run_forever`, `App.run` and "
                "`cronoq worker` do",
                skipped,
            )

    async def wait_ready(self) -> None:
        """Waits until the worker receives work.

        Raises:
            GaveUpError: The server returned a non-retryable error.
            ClosedError: It is not running, or was stopped meanwhile.
        """
        await self._current().until(lambda: self.is_ready)

    async def stop(self, *, drain_timeout: Seconds | None = None) -> None:
        """Takes no more work, lets handlers finish, reports, disconnects. May be called again.

        Args:
            drain_timeout: Time for running handlers, seconds, instead of the option's.
        """
        worker_run = self._here()
        if worker_run is None:
            return
        timeout = self.options.drain_timeout if drain_timeout is None else drain_timeout
        await worker_run.stop(checked_seconds("drain_timeout", timeout))
        if self._worker_run is worker_run:
            self._worker_run = None

    async def run(self) -> None:
        """Runs until `stop` is called or the task is cancelled; drains in both cases.

        Raises:
            GaveUpError: The server returned a non-retryable error.
        """
        self.start()
        worker_run = self._current()
        try:
            await worker_run.until(lambda: worker_run.is_stopped)
        finally:
            if self._worker_run is worker_run:  # It may have been started again meanwhile.
                with ignoring_repeated_cancellation():
                    await self.stop()

    def run_forever(self, **options: Unpack[RunArguments]) -> None:
        """Runs until SIGTERM or SIGINT, then drains; a second signal ends the drain.

        Outside the main thread it gets no signals: end it with `asyncio.run(worker.stop())`.

        Args:
            options: `processes`, `health_addr` and the others of `RunOptions`. Children import
                the worker again, so it must be a global variable of a module.

        Raises:
            GaveUpError: The server returned a non-retryable error.
            ChildStartError: The first child processes cannot import the handlers.
            ValueError: An option is out of its range.
        """
        stop_if_importing(self)
        checked = RunOptions(**options)
        before = self.options, self._processes
        if checked.prefetch is not None:
            self._set_options(prefetch=checked.prefetch)
        if checked.processes:
            self._use_processes(checked.processes, loader_of(self), checked)
        try:
            WorkerGroup([self], checked).run_forever()
        finally:
            self.options, self._processes = before
            self._budget = None

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        worker_run = self._here()
        failure = worker_run.failure if worker_run is not None else None
        with ignoring_repeated_cancellation():
            await self.stop()
        if failure is not None and error is None:
            raise failure

    def _here(self) -> WorkerRun | None:
        """What runs in this process; a forked child has the parent's in memory, not in fact."""
        worker_run = self._worker_run
        return worker_run if worker_run is not None and worker_run.is_here else None

    def _current(self) -> WorkerRun:
        worker_run = self._here()
        if worker_run is None:
            raise ClosedError("the worker is not running")
        return worker_run
