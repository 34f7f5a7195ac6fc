"""The SDK's loggers, which never raise."""

from __future__ import annotations

import contextlib
import logging
from typing import Any


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A filter or handler that raises must not end a worker's thread, or change an outcome."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Drops a record that cannot be written."""
        kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1
        with contextlib.suppress(Exception):
            self.logger.log(level, msg, *args, **kwargs)
