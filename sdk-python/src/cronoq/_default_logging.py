"""The logging that `cronoq worker` sets up for programs that configure none."""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
from collections.abc import Iterator
from typing import Any

_handlers: list[logging.Handler] = []


def configure(level: str, log_format: str) -> None:
    """Logs to stderr, unless the root logger has a handler."""
    if not logging.root.handlers:
        logging.basicConfig(level=level, format=log_format)
        _handlers[:] = logging.root.handlers


@contextlib.contextmanager
def replaceable(hook: object) -> Iterator[None]:
    """Lets `basicConfig` in a start hook take effect; it does nothing once there is a handler.

    The call of an installed library does not count, unless the hook belongs to it.
    """
    if not _handlers:
        yield
        return
    original = logging.basicConfig
    while isinstance(hook, functools.partial):
        hook = hook.func
    package = (getattr(hook, "__module__", None) or "").partition(".")[0]

    def basic_config(**options: Any) -> None:
        caller = sys._getframe(1)
        is_own = caller.f_globals.get("__name__", "").partition(".")[0] == package
        is_installed = "-packages" in caller.f_code.co_filename  # site- or dist-
        if (is_own or not is_installed) and _handlers and logging.root.handlers == _handlers:
            logging.root.removeHandler(_handlers.pop())
        original(**options)

    logging.basicConfig = basic_config
    try:
        yield
    finally:
        logging.basicConfig = original
