"""The logger for code that decides how an attempt ends."""

from __future__ import annotations

import contextlib
import logging
from typing import Any


class _SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A filter that raises, or a closed stream, must not keep an outcome from being reported."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        with contextlib.suppress(Exception):
            super().log(level, msg, *args, stacklevel=2, **kwargs)


logger = _SafeLogger(logging.getLogger("cronoq.worker"))
