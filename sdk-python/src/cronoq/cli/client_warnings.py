"""Shows the client's warnings in a command's own form, instead of logging them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from .show import Output


@contextmanager
def showing_warnings(output: Output) -> Iterator[None]:
    """Shows each `warning` of a record once, for as long as the block lasts."""
    shown: set[str] = set()

    def show(record: logging.LogRecord) -> bool:
        if (warning := getattr(record, "warning", "")) and warning not in shown:
            shown.add(warning)
            output.warn(warning)
        return not warning

    logger = logging.getLogger("cronoq.client")
    logger.addFilter(show)
    try:
        yield
    finally:
        logger.removeFilter(show)
