"""Routes records of the `logging` module to the log of the attempt that made them."""

from __future__ import annotations

import copy
import logging
import re
import sys
import weakref
from contextlib import nullcontext, suppress
from functools import cache
from logging.handlers import MemoryHandler, QueueListener
from typing import Any, ClassVar

from cronoq.attempt import CURRENT, Attempt

# These pass a record on later, when another attempt or none may be current.
_DEFERRING = (MemoryHandler.flush.__code__, QueueListener.handle.__code__)

_COLORS = re.compile(r"\x1b\[[0-9;]*m")

# Not an attribute of the record, which other handlers would print or pickle.
_origins: weakref.WeakKeyDictionary[logging.LogRecord, weakref.ref[Attempt]] = (
    weakref.WeakKeyDictionary()
)


@cache
def _track_origins() -> None:
    """Notes from now on which attempt makes each record."""
    make = logging.getLogRecordFactory()

    def make_tracked(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if (attempt := CURRENT.get()) is not None:
            with suppress(TypeError):  # a custom record may be unhashable
                _origins[record] = weakref.ref(attempt)
        return record

    logging.setLogRecordFactory(make_tracked)


def _is_of_current_attempt(record: logging.LogRecord) -> bool:
    with suppress(KeyError, TypeError):
        return (origin := _origins[record]()) is not None and origin is CURRENT.get()
    return False


def _handlers_of(name: str) -> list[logging.Handler]:
    handlers: list[logging.Handler] = []
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        handlers += logger.handlers
        logger = logger.parent if logger.propagate else None
    return handlers


def _structlog_text(record: logging.LogRecord, event: dict[str, Any]) -> str:
    """Only its formatter renders and redacts an event, so without one the fields stay out."""
    for handler in _handlers_of(record.name):
        if hasattr(handler.formatter, "wrap_for_formatter"):
            return _COLORS.sub("", handler.format(record))
    return str(event.get("event", ""))


class LogHandler(logging.Handler):
    """Copies what is logged inside an attempt to that attempt's log.

    Add it after `logging.basicConfig`, if you call that, and before the worker starts:
    `logging.getLogger().addHandler(cronoq.LogHandler())`. Warnings and errors that no other handler
    takes still go to stderr.

    It follows the context into asyncio tasks and `asyncio.to_thread`; other threads need
    `contextvars.copy_context().run` or `Attempt.log`. A record that a `QueueListener` or
    `MemoryHandler` passes on outside its attempt is not copied, with one warning on stderr.
    As a loguru sink it needs `enqueue=False`, the default; otherwise it copies nothing.
    """

    # Once one exists, the error of every failed attempt goes to its log.
    is_used: ClassVar[bool] = False

    def __init__(self, level: int | str = logging.NOTSET) -> None:
        """Takes records from `level` on; the logger's own level applies first."""
        super().__init__()
        self.setLevel(level)
        self._has_refused = False
        LogHandler.is_used = True
        _track_origins()

    def setLevel(self, level: int | str) -> None:  # noqa: N802
        """Sets the lowest level that is copied."""
        super().setLevel(level)
        # Warnings must get here in any case, to be passed on to stderr.
        self._copy_level, self.level = self.level, min(self.level, logging.WARNING)

    def handle(self, record: logging.LogRecord) -> bool:
        """Copies a record, and does what `logging` would do without this handler."""
        if sys._getframe(1).f_code in _DEFERRING and not _is_of_current_attempt(record):
            self._refuse()
            return False
        fallback = logging.lastResort
        if fallback and record.levelno >= fallback.level and self._stands_in(record.name):
            fallback.handle(record)
        if record.levelno < self._copy_level:
            return False
        if type(self).emit is not LogHandler.emit:
            return super().handle(record)  # A subclass may rely on the lock.
        # Without the handler's lock: a finalizer may log on a thread that holds the feeds' lock.
        kept: Any = self.filter(record)  # It may be another record.
        if kept:
            self.emit(kept if isinstance(kept, logging.LogRecord) else record)
        return bool(kept)

    def _refuse(self) -> None:
        if not self._has_refused and sys.stderr:
            self._has_refused = True
            sys.stderr.write(
                "cronoq.LogHandler copies nothing that a QueueListener or MemoryHandler passes on "
                "outside its attempt: add it to the logger itself; it never blocks\n"
            )

    def _stands_in(self, name: str) -> bool:
        """Whether a logger has no handlers of another class, and this is its first."""
        handlers = _handlers_of(name)
        return handlers[:1] == [self] and all(isinstance(one, LogHandler) for one in handlers)

    def _needs_lock(self) -> bool:
        """Only the standard formatter is known to be safe across threads."""
        is_standard = self.formatter is None or type(self.formatter) is logging.Formatter
        return not is_standard or type(self) is not LogHandler

    def format(self, record: logging.LogRecord) -> str:
        """Leaves the record as it is, since other formatters would reuse its cached traceback."""
        if isinstance(record.msg, dict) and hasattr(record, "_logger"):
            if hasattr(self.formatter, "wrap_for_formatter"):
                return _COLORS.sub("", super().format(copy.copy(record)))
            text, record = _structlog_text(record, record.msg), copy.copy(record)
            record.msg, record.args, record.exc_info, record.exc_text = text, (), None, None
        return super().format(copy.copy(record) if record.exc_info else record)

    def emit(self, record: logging.LogRecord) -> None:
        """Writes one record; never blocks on the server and never raises."""
        attempt = CURRENT.get()
        if attempt is None or record.name in ("cronoq.worker", "cronoq.task"):
            return
        try:
            if not attempt.is_replaying and (feeds := attempt._feeds()) is not None:
                # An argument's `__str__` may log too, and so take another handler's lock.
                with (self._needs_lock() and self.lock) or nullcontext():
                    text = self.format(record)
                feeds.log(text, record.levelno)
        except Exception:  # noqa: BLE001 - the contract of logging handlers
            self.handleError(record)
