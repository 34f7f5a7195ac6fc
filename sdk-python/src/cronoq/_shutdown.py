"""Handles SIGTERM and SIGINT for `run_forever`."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine
from typing import Any

_SIGNALS = [each for each in signal.Signals if each.name in ("SIGTERM", "SIGINT", "SIGBREAK")]

Serve = Callable[[], Coroutine[Any, Any, None]]
Stop = Callable[[bool], Coroutine[Any, Any, None]]


async def run_with_signals(run: Serve, stop: Stop) -> None:
    """Runs until a signal stops it.

    Args:
        run: Ends when it is stopped.
        stop: Called at each signal; its argument says whether handlers may finish, which is so at
            the first.
    """
    loop = asyncio.get_running_loop()
    stops: set[asyncio.Task[None]] = set()

    def on_signal() -> None:
        stops.add(loop.create_task(stop(not stops)))

    with contextlib.ExitStack() as restore:
        # Only the main thread gets signals; elsewhere the program calls stop() itself.
        is_main = threading.current_thread() is threading.main_thread()
        for number in _SIGNALS if is_main else ():
            if (previous := signal.getsignal(number)) is not None:
                restore.callback(signal.signal, number, previous)
            try:
                loop.add_signal_handler(number, on_signal)
            except NotImplementedError:  # Windows
                signal.signal(number, lambda *_: loop.call_soon_threadsafe(on_signal))
            else:
                restore.callback(loop.remove_signal_handler, number)
        await run()
