"""Handles SIGTERM and SIGINT for `run_forever`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import traceback
from _thread import allocate_lock, get_ident, start_new_thread
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from cronoq._safe_logger import SafeLogger

from ._descriptors import fill_standard_descriptors
from ._executor import observe_executors
from ._exits import contain_exits

logger = SafeLogger("cronoq.worker")

SLOW_EXIT_S = 15.0
BLOCKED_GRACE_S = 10.0
_SIGNALS = [each for each in signal.Signals if each.name in ("SIGTERM", "SIGINT", "SIGBREAK")]

Serve = Callable[[], Coroutine[Any, Any, None]]
Stop = Callable[[bool], Coroutine[Any, Any, None]]


class ForkGuard(threading.local):
    """Gives forked children the default signal handling back.

    A child inherits the loop's handlers and its wake-up socket. It would ignore SIGTERM, and pass
    it on to the worker. Signals are blocked during the fork, since one may come at once.
    """

    is_active = False  # Set on the class; only the saved mask belongs to the forking thread.
    _mask: set[int | signal.Signals] | None = None

    def before(self) -> None:
        if self.is_active:
            self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def unblock(self) -> None:
        mask, self._mask = self._mask, None
        if mask is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def in_child(self) -> None:
        if self._mask is not None:
            ForkGuard.is_active = False
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            self.unblock()


if hasattr(os, "register_at_fork"):
    _guard = ForkGuard()
    os.register_at_fork(
        before=_guard.before, after_in_parent=_guard.unblock, after_in_child=_guard.in_child
    )


def may_come_from_signal(interrupt: KeyboardInterrupt) -> bool:
    """Whether a signal may have raised it. With a program's own signal handlers, any may."""
    if ForkGuard.is_active or threading.current_thread() is not threading.main_thread():
        return False
    for handler in filter(callable, map(signal.getsignal, _SIGNALS)):
        module = getattr(getattr(handler, "func", handler), "__module__", None)
        if module not in ("asyncio.runners", "asyncio.unix_events"):
            return True
    # `asyncio.run` raises it at the second Ctrl-C.
    frames = traceback.walk_tb(interrupt.__traceback__)
    return any(frame.f_globals is vars(asyncio.runners) for frame, _ in frames)


async def _warning_of_slow_exit(main: Coroutine[Any, Any, None]) -> None:
    """Runs `main`, and later names the tasks for which `asyncio.run` still waits.

    They are not abandoned: a task that ignores its cancellation looks like one that cleans up.
    """

    def warn(left: set[asyncio.Task[Any]]) -> None:
        if pending := [task for task in left if not task.done()]:
            logger.warning(
                "the worker cannot exit until its cancelled asyncio tasks end (%d), such as %r; "
                "code that catches CancelledError must raise it again",
                len(pending),
                pending[0],
            )

    try:
        await main
    finally:
        asyncio.get_running_loop().call_later(SLOW_EXIT_S, warn, asyncio.all_tasks())


def run_loop(main: Coroutine[Any, Any, None]) -> None:
    """Runs a worker's event loop, and logs why if the program ends it."""
    # As descriptor 2, the loop's wake-up socket would take error output for signal numbers.
    fill_standard_descriptors()
    try:
        asyncio.run(_warning_of_slow_exit(main))
    except SystemExit:
        logger.warning("the worker stopped, since sys.exit ended its event loop", exc_info=True)
        raise
    except asyncio.CancelledError:
        logger.error(
            "the worker stopped, since its asyncio task was cancelled; handlers share its event "
            "loop, and must not cancel all of asyncio.all_tasks()"
        )
        raise


def _exit_if_blocked(loop: asyncio.AbstractEventLoop) -> None:
    """Ends the process unless this thread's loop runs a callback within `BLOCKED_GRACE_S`."""
    # Not `threading`, whose locks the code that a signal interrupted may hold.
    caller, blocked = get_ident(), allocate_lock()
    blocked.acquire()

    def watch() -> None:
        if not blocked.acquire(timeout=BLOCKED_GRACE_S):
            frame = sys._current_frames().get(caller)
            logger.error(
                "exiting: the event loop is still blocked %g s after a second signal%s",
                BLOCKED_GRACE_S,
                "; it is at\n" + "".join(traceback.format_stack(frame)).rstrip() if frame else "",
            )
            os._exit(1)

    loop.call_soon_threadsafe(blocked.release)
    start_new_thread(watch, ())


@contextlib.contextmanager
def _handling(
    number: int, on_signal: Callable[[int], None], on_arrival: Callable[[int], None]
) -> Iterator[None]:
    """Calls `on_arrival` in the signal handler, and `on_signal` on the loop once for each signal.

    asyncio loses a signal if calls from threads have filled its wake-up socket, and the program
    may replace a Python handler. So both count the signals, and the one that is ahead reports.
    """
    loop = asyncio.get_running_loop()
    counts = {"socket": 0, "handler": 0}

    def count(source: str) -> None:
        reported = max(counts.values())
        counts[source] += 1
        if counts[source] > reported:
            on_signal(number)

    def handle(*_: object) -> None:
        loop.call_soon_threadsafe(count, "handler")
        on_arrival(number)

    with contextlib.ExitStack() as restore:
        if (previous := signal.getsignal(number)) is not None:
            restore.callback(signal.signal, number, previous)
        with contextlib.suppress(NotImplementedError):  # Windows
            loop.add_signal_handler(number, count, "socket")
            restore.callback(loop.remove_signal_handler, number)
        signal.signal(number, handle)
        if hasattr(signal, "siginterrupt"):
            signal.siginterrupt(number, False)  # as asyncio had it
        yield


async def run_with_signals(
    run: Serve, stop: Stop, signalled: Callable[[signal.Signals], bool] | None = None
) -> None:
    """Runs until a signal stops it, on a loop that exists for this alone.

    Args:
        run: Ends when it is stopped.
        stop: Called at each signal; its argument says whether handlers may finish, which is so at
            the first.
        signalled: Called with each signal, to decide that instead. Only a second SIGINT then ends
            a blocked loop.
    """
    loop = asyncio.get_running_loop()
    observe_executors(loop)
    contain_exits(loop, may_come_from_signal)
    stops: set[asyncio.Task[None]] = set()
    arrivals = 0

    def on_arrival(number: int) -> None:
        nonlocal arrivals
        if signalled is None or number == signal.SIGINT:
            arrivals += 1
            if arrivals > 1:
                _exit_if_blocked(loop)

    def on_signal(number: int) -> None:
        may_drain = not stops if signalled is None else signalled(signal.Signals(number))
        stops.add(loop.create_task(stop(may_drain)))

    with contextlib.ExitStack() as restore:
        # Only the main thread gets signals; elsewhere the program calls stop() itself.
        is_main = threading.current_thread() is threading.main_thread()
        if is_main:
            ForkGuard.is_active = True
            restore.callback(setattr, ForkGuard, "is_active", False)
        for number in _SIGNALS if is_main else ():
            restore.enter_context(_handling(number, on_signal, on_arrival))
        await run()
