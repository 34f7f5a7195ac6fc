"""Routes records of the `logging` module to the log of the attempt that made them."""

from __future__ import annotations

import logging
from typing import ClassVar

from cronoq.attempt import CURRENT


class LogHandler(logging.Handler):
    """Copies what is logged inside an attempt to that attempt's log.

    Add it after `logging.basicConfig`, if you call that, and before the worker starts:
    `logging.getLogger().addHandler(cronoq.LogHandler())`. Warnings and errors that no other handler
    takes still go to stderr.

    It follows the context into asyncio tasks and `asyncio.to_thread`; other threads need
    `contextvars.copy_context().run` or `Attempt.log`.
    """

    # Once one exists, the error of every failed attempt goes to its log.
    is_used: ClassVar[bool] = False

    def __init__(self, level: int | str = logging.NOTSET) -> None:
        """Takes records from `level` on; the logger's own level applies first."""
        super().__init__()
        self.setLevel(level)
        LogHandler.is_used = True

    def setLevel(self, level: int | str) -> None:  # noqa: N802
        """Sets the lowest level that is copied."""
        super().setLevel(level)
        # Warnings must get here in any case, to be passed on to stderr.
        self._copy_level, self.level = self.level, min(self.level, logging.WARNING)

    def handle(self, record: logging.LogRecord) -> bool:
        """Copies a record, and does what `logging` would do without this handler."""
        fallback = logging.lastResort
        if fallback and record.levelno >= fallback.level and self._stands_in(record.name):
            fallback.handle(record)
        return record.levelno >= self._copy_level and super().handle(record)

    def _stands_in(self, name: str) -> bool:
        """Whether a logger has no handlers of another class, and this is its first."""
        handlers: list[logging.Handler] = []
        logger: logging.Logger | None = logging.getLogger(name)
        while logger is not None:
            handlers += logger.handlers
            logger = logger.parent if logger.propagate else None
        return handlers[:1] == [self] and all(isinstance(one, LogHandler) for one in handlers)

    def emit(self, record: logging.LogRecord) -> None:
        """Writes one record; never blocks on the server and never raises."""
        attempt = CURRENT.get()
        if attempt is None or record.name in ("cronoq.worker", "cronoq.task"):
            return
        try:
            if not attempt.is_replaying and (feeds := attempt._feeds()) is not None:
                feeds.log(self.format(record), record.levelno)
        except Exception:  # noqa: BLE001 - the contract of logging handlers
            self.handleError(record)
