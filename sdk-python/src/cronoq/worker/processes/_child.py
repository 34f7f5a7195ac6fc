"""The program of a child process: loads the worker, then runs one job at a time.

Handlers run on the main thread. Another thread reads the socket, so that a handler can be stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import inspect
import io
import os
import pickle
import queue
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from cronoq import _default_logging
from cronoq._safe_logger import SafeLogger
from cronoq.attempt import Attempt
from cronoq.options import WorkerOptions
from cronoq.transport._reported import Failed, Outcome
from cronoq.worker._executor import observe_executors
from cronoq.worker._handlers import Handler, Handlers
from cronoq.worker._reports import within_limit
from cronoq.worker._shutdown import ForkGuard

from . import _messages as messages
from ._host import ChildHost, Link
from ._inherited_pools import renew_pools
from ._options import ChildHooks, Interrupted
from ._resource_tracker import use_tracker

logger = SafeLogger("cronoq.worker")

_index: int | None = None


def is_child() -> bool:
    """Returns whether this process is a child of a worker."""
    return _index is not None


def child_index() -> int | None:
    """Returns this child's number among those of all pools, from 0; None outside a child.

    A replacement takes over the number of the child before it, so it can choose a GPU or a port.
    """
    return _index


class Loaded(Protocol):
    """What a child needs of a `Worker`."""

    options: WorkerOptions
    _handlers: Handlers
    _child_hooks: ChildHooks


def _resident_bytes() -> int:
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import resource  # Windows lacks it.

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


class _Child:
    def __init__(self, link: Link, worker: Loaded, measures_memory: bool) -> None:
        self._link = link
        self._codec = worker.options.codec
        self._handlers = worker._handlers
        self._hooks = worker._child_hooks
        self._memory: Callable[[], int] = _resident_bytes if measures_memory else int
        self._jobs: queue.SimpleQueue[ChildHost | None] = queue.SimpleQueue()
        self._host: ChildHost | None = None
        self._task: asyncio.Task[Outcome] | None = None
        # One loop for the child's life, so that connections opened by hooks stay usable.
        self._loop = asyncio.new_event_loop()
        observe_executors(self._loop)

    def start(self) -> None:
        kinds = set(self._handlers.declared_kinds())
        for hook in self._hooks.on_start:
            with _default_logging.replaceable(hook):
                self._call_hook(hook)
        # No declared kinds means all kinds.
        if kinds and (added := set(self._handlers.declared_kinds() or ["*"]) - kinds):
            logger.warning(
                "a start hook added handlers for %s, which get no tasks in a child process; "
                "register them at import",
                ", ".join(sorted(added)),
            )

    def serve(self, incoming: Iterator[messages.ToChild]) -> None:
        threading.Thread(
            target=self._read, args=(incoming,), name="cronoq-parent", daemon=True
        ).start()
        self._link.send(messages.Ready(self._handlers.declared_kinds(), self._memory()))
        while self._run_next():
            pass
        for hook in reversed(self._hooks.on_stop):
            self._try_hook(hook)
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()

    def _call_hook(self, hook: Callable[..., object], *arguments: Any) -> None:
        if inspect.isawaitable(result := hook(*arguments)):
            self._loop.run_until_complete(result)

    def _try_hook(self, hook: Callable[..., object], *arguments: Any) -> None:
        try:
            self._call_hook(hook, *arguments)
        except Exception:
            logger.exception("hook %r failed", hook)

    # --- on the reading thread ------------------------------------------------------------------

    def _read(self, incoming: Iterator[messages.ToChild]) -> None:
        try:
            for message in incoming:
                self._take(message)
                if isinstance(message, messages.Exit):
                    return  # A live thread would keep the program's files open and unflushed.
        except Exception:
            logger.exception("a message from the parent cannot be read")
        os.killpg(0, signal.SIGKILL)  # Nobody would report what this process does.

    def _take(self, message: messages.ToChild) -> None:
        host = self._host
        match message:
            case messages.Job():
                self._host = ChildHost(self._link, self._codec, message)
                self._jobs.put(self._host)
            case messages.StopJob(job, stop, reason) if host is not None and host.job == job:
                is_first = host.run.stop is None
                host.run.interrupt(stop, reason)
                if is_first:
                    self._interrupt(host, Interrupted(reason or stop.value))
            case messages.SoftLimit(job) if host is not None and host.job == job:
                if (soft_error := host.soft_error) is not None:
                    self._interrupt(host, soft_error())
            case messages.Draining():
                self._link.is_draining = True
            case messages.Exit():
                self._jobs.put(None)
            case _:
                pass

    def _interrupt(self, host: ChildHost, error: BaseException) -> None:
        handler = self._handlers.find(host.run.kind)
        if handler is None or not handler.is_async:
            self._link.interrupter.interrupt(error)
        elif (task := self._task) is not None:
            self._loop.call_soon_threadsafe(task.cancel)

    # --- on the main thread ---------------------------------------------------------------------

    def _run_next(self) -> bool:
        if (host := self._jobs.get()) is None:
            return False
        attempt, outcome = Attempt(host.run, host), None
        if host.death is not None:
            for hook in self._hooks.on_death:
                self._try_hook(hook, attempt, host.death)
        else:
            outcome = self._run(attempt, host)
        if self._link.is_forked:  # The handler forked, and returned in both processes.
            os._exit(0)
        host.end()
        self._host = None
        self._link.send(messages.Ended(host.job, outcome, host.version_needed, self._memory()))
        return True

    def _run(self, attempt: Attempt, host: ChildHost) -> Outcome:
        run = host.run
        if (handler := self._handlers.find(run.kind)) is None:
            return Failed(f"no handler for kind {run.kind!r} in the child process")
        try:
            if handler.is_async:
                outcome = self._loop.run_until_complete(self._run_async(handler, attempt, host))
            else:
                # No copy of the context: Django keeps its cache connections there.
                outcome = handler.run_blocking(attempt, run, self._link.interrupter.call_handler)
        except asyncio.CancelledError:
            outcome = Failed("CancelledError") if run.stop is None else run.stop.failure
        except GeneratorExit:  # As the error of an awaited future, it closes the coroutine.
            outcome = Failed("GeneratorExit")
        return within_limit(run, outcome, host.max_output_bytes)

    async def _run_async(self, handler: Handler, attempt: Attempt, host: ChildHost) -> Outcome:
        self._task = asyncio.current_task()
        try:
            if host.run.stop is not None:
                return host.run.stop.failure
            return await handler.run_async(attempt, host.run)
        finally:
            self._task = None


def _ignore_stop_signals() -> None:
    # The parent drains at these. They are caught, since subprocesses would inherit SIG_IGN.
    for number in messages.STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)


def _leave_terminal() -> None:
    """Makes a password prompt fail, which would otherwise stop this background process group."""
    import fcntl  # Windows has neither module.
    import termios

    with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        fcntl.ioctl(terminal, termios.TIOCNOTTY)


def _prepare_process() -> None:
    _leave_terminal()
    _ignore_stop_signals()
    ForkGuard.is_active = True
    signal.pthread_sigmask(signal.SIG_UNBLOCK, messages.STOP_SIGNALS)
    # A killed child flushes nothing.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    if sys.stderr:
        faulthandler.enable(2)  # The program may have replaced the stream.


def main() -> None:
    """Runs a spawned child; its arguments are the descriptors of its socket and any tracker."""
    if len(sys.argv) > 2:
        use_tracker(int(sys.argv[2]))
    run_child(None, int(sys.argv[1]))


def run_child(inherited: Loaded | None, descriptor: int) -> None:
    """Runs the handlers of the worker that a forked child has inherited, or else imports them."""
    global _index
    _prepare_process()
    link = Link(descriptor)
    incoming = link.receive()
    if not isinstance(start := next(incoming, None), messages.Start):
        return
    sys.argv[:], _index = start.argv, start.index
    child = None
    try:
        renew_pools()
        child = _Child(link, inherited or pickle.loads(start.load)(), start.measures_memory)
        _ignore_stop_signals()  # The import may have set handlers that are meant for the parent.
        child.start()
    except Exception, SystemExit:  # noqa: BLE001 - the parent reports it
        link.send(messages.StartFailed(traceback.format_exc().rstrip(), is_import=child is None))
        sys.exit(1)
    child.serve(incoming)
