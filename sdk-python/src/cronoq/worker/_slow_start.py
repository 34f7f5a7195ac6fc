"""Says what a worker waits for, so that a hook that hangs can be found and ended."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import traceback
from _thread import allocate_lock, get_ident, start_new_thread
from collections.abc import Iterator
from types import FrameType

from cronoq._safe_logger import SafeLogger

from ._shutdown import ForkGuard

logger = SafeLogger("cronoq.worker")

SLOW_START_S = 30.0
STOP_GRACE_S = 10.0
_FRAMES = 6


@contextlib.contextmanager
def warning_if_slow(what: str, *, with_stack: bool = True) -> Iterator[None]:
    """Warns at doubling intervals while a block runs; it may be loading a model, so it goes on.

    Args:
        what: The subject of the warning.
        with_stack: Whether to show where the calling thread is.
    """
    # Not `threading`: the block may patch it with gevent, which breaks the threads that it has.
    caller, running = get_ident(), allocate_lock()
    running.acquire()

    def watch() -> None:
        waited_s = 0.0
        while not running.acquire(timeout=(delay := waited_s or SLOW_START_S)):
            waited_s += delay
            frame = sys._current_frames().get(caller) if with_stack else None
            stack = "".join(traceback.format_stack(frame, _FRAMES)).rstrip() if frame else ""
            logger.warning(
                "%s has not returned after %g s, and the worker takes no task until it has%s",
                what,
                waited_s,
                stack and f"; it is at\n{stack}",
            )

    start_new_thread(watch, ())
    try:
        yield
    finally:
        running.release()


@contextlib.contextmanager
def exiting_if_signalled(what: str) -> Iterator[None]:
    """Ends the process if a block still runs `STOP_GRACE_S` after SIGTERM or SIGINT.

    The block may hold up the event loop, or wait for a thread, so it cannot be cancelled. The loop
    still gets the signal, and stops in good order if the block returns.
    """
    if not ForkGuard.is_active or threading.current_thread() is not threading.main_thread():
        yield  # The signals are not the worker's.
        return
    has_returned = threading.Event()

    def watch() -> None:
        if not has_returned.wait(STOP_GRACE_S):
            logger.error("exiting: %s has not returned %g s after the signal", what, STOP_GRACE_S)
            os._exit(1)

    def on_signal(number: int, frame: FrameType | None) -> None:
        start_new_thread(watch, ())
        if callable(handler := previous[signal.Signals(number)]):
            handler(number, frame)

    numbers = (signal.SIGTERM, signal.SIGINT) if sys.platform != "win32" else ()
    previous = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        signal.signal(number, on_signal)
    try:
        yield
    finally:
        has_returned.set()
        for number, handler in previous.items():
            if signal.getsignal(number) is on_signal:  # The block may have set its own.
                signal.signal(number, handler)
                signal.siginterrupt(number, False)  # as asyncio had it
