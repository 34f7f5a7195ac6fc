"""The logging that `cronoq worker` sets up for programs that configure none."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

_handlers: list[logging.Handler] = []


def configure(level: str, log_format: str) -> None:
    """Logs to stderr, unless the root logger has a handler."""
    if not logging.root.handlers:
        logging.basicConfig(level=level, format=log_format)
        _handlers[:] = logging.root.handlers


@contextlib.contextmanager
def replaceable() -> Iterator[None]:
    """Lets `basicConfig` in a start hook take effect; it does nothing once there is a handler."""
    if not _handlers:
        yield
        return
    original = logging.basicConfig

    def basic_config(**options: Any) -> None:
        if _handlers and logging.root.handlers == _handlers:
            logging.root.removeHandler(_handlers.pop())
        original(**options)

    logging.basicConfig = basic_config
    try:
        yield
    finally:
        logging.basicConfig = original
