"""Runs log handlers for the blocking clients' event loops, in order, on another thread."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import threading
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

_MAX_RECORDS = 1000
_WAIT_S = 0.2
_DROPPED = "%d log records were dropped because a log handler is too slow"


@dataclass
class _Entry:
    logger: logging.Logger
    record: logging.LogRecord
    context: contextvars.Context
    # The exit waits for earlier records, which it would cut off. Later ones might never end.
    is_after_exit: bool = field(default_factory=lambda: not threading.main_thread().is_alive())
    handled: threading.Event = field(default_factory=threading.Event)
    dropped_after: int = 0

    def handle(self) -> None:
        self._run(self.logger.handle, self.record)
        if self.dropped_after:
            self._run(self.logger.warning, _DROPPED, self.dropped_after)
        self.handled.set()

    def _run(self, log: Callable[..., None], *args: object) -> None:
        try:
            self.context.run(log, *args)
        except BaseException:  # noqa: BLE001 - the thread must reach the later records
            with contextlib.suppress(Exception):  # Standard error may be closed.
                traceback.print_exc()


class LogQueue:
    """A bounded queue of records. One thread runs while it is not empty."""

    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()  # A finalizer may log while its thread holds it.
        self._entries: deque[_Entry] = deque()  # The first one is being handled.
        self._is_behind = False

    def put(
        self, logger: logging.Logger, record: logging.LogRecord, context: contextvars.Context
    ) -> None:
        """Queues a record, and waits briefly for its handlers unless they are behind already."""
        entry = _Entry(logger, record, context)
        with self._lock:
            if len(self._entries) >= _MAX_RECORDS:
                self._entries[-1].dropped_after += 1
                return
            is_first = not self._entries
            self._entries.append(entry)
            if is_first:
                self._is_behind = False
        if is_first:
            self._start(is_daemon=entry.is_after_exit)
        if not self._is_behind and not entry.handled.wait(_WAIT_S):
            self._is_behind = True

    def _start(self, *, is_daemon: bool) -> None:
        thread = threading.Thread(
            target=self._drain, args=(self._entries,), name="cronoq-log", daemon=is_daemon
        )
        try:
            thread.start()
        except RuntimeError:  # At exit, or at the limit of threads.
            with self._lock:
                entries, self._entries = self._entries, deque()
            for entry in entries:
                entry.handle()

    def _drain(self, entries: deque[_Entry]) -> None:
        while entries is self._entries:  # Under gevent, this thread survives a fork.
            if entries[0].is_after_exit and not threading.current_thread().daemon:
                self._start(is_daemon=True)
                return
            entries[0].handle()
            with self._lock:
                entries.popleft()
                if not entries:
                    return
