"""Runs sync handlers in daemon threads, created on demand.

A thread cannot be killed, so its slot stays taken until it returns. As a daemon, an abandoned
thread does not keep the process alive.
"""

from __future__ import annotations

import contextvars
import os
import queue
import threading
from collections.abc import Callable

from cronoq._safe_logger import SafeLogger

Work = Callable[[], None]

logger = SafeLogger("cronoq.worker")


class HandlerThreads:
    """Runs work on at most `size` threads."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._queue: queue.SimpleQueue[tuple[contextvars.Context, Work] | None] = (
            queue.SimpleQueue()
        )
        self._lock = threading.Lock()
        self._count = 0
        self._is_at_limit = False
        self._open = 0  # work begun or queued

    def submit(self, work: Work) -> None:
        """Has a thread do `work`, in a copy of the caller's context.

        Raises:
            RuntimeError: There is no thread, and none can be started; `work` will not run.
        """
        if self._pid != os.getpid():  # Threads do not survive a fork.
            self._reset()
        with self._lock:
            if self._open >= self._count and self._count < self._size:
                self._add_thread()
            self._open += 1
        self._queue.put((contextvars.copy_context(), work))

    def _add_thread(self) -> None:
        name = f"cronoq-handler-{self._count + 1}"
        try:
            threading.Thread(target=self._serve, name=name, daemon=True).start()
        except RuntimeError as error:
            if not self._count:
                raise
            if not self._is_at_limit:
                logger.warning("%s; work waits for one of %d threads", error, self._count)
            self._is_at_limit = True
        else:
            self._is_at_limit = False
            self._count += 1

    def _serve(self) -> None:
        while (item := self._queue.get()) is not None:
            context, work = item
            context.run(work)
            del item, context, work  # An idle thread must not keep its last payload.
            with self._lock:
                self._open -= 1

    def close(self) -> None:
        """Lets idle threads end; busy ones end when their work does."""
        with self._lock:
            count = self._count
        for _ in range(count):
            self._queue.put(None)
