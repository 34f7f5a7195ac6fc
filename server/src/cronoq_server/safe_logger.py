"""The server's loggers. An embedded scheduler shares their handlers with its application."""

from __future__ import annotations

import contextlib
import logging
from typing import Any


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A filter, handler or record factory that raises must not stop the scheduler."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Drops a record that cannot be written."""
        with contextlib.suppress(Exception):
            try:
                self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
            except KeyError:  # a record factory may have set one of the extra fields
                if kwargs.pop("extra", None):
                    self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
