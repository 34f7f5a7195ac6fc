"""Makes gRPC and the blocking client cooperate with gevent, in programs that it has patched."""

from __future__ import annotations

import asyncio
import functools
import importlib
import socket
import sys
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeAlias

_State: TypeAlias = tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None]
_IDLE: _State = (None, None)
_GRPC_THREADS_MAX = 1000


def is_patched() -> bool:
    """Whether threads are greenlets in this program."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def patched_by() -> str | None:
    """Returns the library that has replaced this program's sockets or threads, if any."""
    library = "gevent" if is_patched() else socket.socket.__module__.partition(".")[0]
    return library if library in ("gevent", "eventlet") else None


def prepare_grpc() -> None:
    """Keeps gRPC's threads, which are greenlets then, from blocking the whole process."""
    if is_patched():
        _init_grpc()


@functools.cache
def _init_grpc() -> None:
    """Gives gRPC its own threads: each busy channel holds one, and the hub's ten also serve DNS."""
    hub = sys.modules["gevent"].get_hub()
    shared = hub.threadpool
    hub.threadpool = importlib.import_module("gevent.threadpool").ThreadPool(_GRPC_THREADS_MAX)
    try:
        importlib.import_module("grpc.experimental.gevent").init_gevent()
    finally:
        hub.threadpool = shared


def main_hub() -> Any:
    """Gevent's hub, if threads are greenlets and this is the native main thread; otherwise None."""
    hub = sys.modules["gevent"].get_hub() if is_patched() else None
    return hub if getattr(hub, "main_hub", False) else None


def call_under[T](hub: Any, function: Callable[[], T]) -> T:
    """Calls it in a greenlet of `hub`, if given: that of a pool's thread stops between jobs."""
    if hub is None or hub is main_hub():
        return function()
    outcome: Future[T] = Future()

    def call() -> None:
        try:
            outcome.set_result(function())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            outcome.set_exception(error)

    hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, call)
    return outcome.result()


def run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Runs a loop on the calling thread or greenlet until it is stopped."""
    while True:
        try:
            return run_apart(loop.run_forever)
        except (KeyboardInterrupt, SystemExit) as error:
            if (hub := main_hub()) is None:
                raise
            # A signal's handler runs in whichever greenlet is active, but means the main one.
            hub.loop.run_callback(hub.handle_system_error, type(error), error)


def run_apart(run: Callable[[], None]) -> None:
    """Calls a function that runs an event loop, which other greenlets will not see."""
    if not is_patched():
        run()
        return
    greenlet = sys.modules["greenlet"]
    switcher = greenlet.gettrace()
    if not isinstance(switcher, _LoopSwitcher):
        switcher = _LoopSwitcher(switcher)
        greenlet.settrace(switcher)
    switcher.run(greenlet.getcurrent(), run)


def _swap(state: _State) -> _State:
    """Sets this thread's running loop and current task, and returns the previous ones."""
    loop: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()
    task = None
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        asyncio.tasks._leave_task(loop, task)
    next_loop, next_task = state
    asyncio._set_running_loop(next_loop)
    if next_loop is not None and next_task is not None:
        asyncio.tasks._enter_task(next_loop, next_task)
    return loop, task


class _LoopSwitcher:
    """Shows a background loop as running only within its own greenlet.

    asyncio keeps the running loop per native thread, and the current task too. Other
    greenlets would see ours: a second client could not start, and libraries that refuse to block
    inside a loop would raise.
    """

    def __init__(self, next_tracer: Any) -> None:
        self._next_tracer = next_tracer
        self._states: dict[object, _State] = {}
        self._outer: _State = _IDLE

    def run(self, current: object, run: Callable[[], None]) -> None:
        self._states[current] = _IDLE
        self._outer = _swap(_IDLE)
        try:
            run()
        finally:
            del self._states[current]
            _swap(self._outer)

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        origin, target = greenlets
        if origin in self._states:
            self._states[origin] = _swap(self._outer)
        if target in self._states:
            self._outer = _swap(self._states[target])
        if self._next_tracer is not None:
            self._next_tracer(event, greenlets)
