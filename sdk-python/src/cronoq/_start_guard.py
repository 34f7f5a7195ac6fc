"""Lets the pytest plugin warn of a worker that starts before the test's server."""

from __future__ import annotations

from collections.abc import Callable

GUARDS: list[Callable[[str], None]] = []
"""One for each fixture that is being set up, innermost last; it gets the endpoint."""


def check_start(endpoint: str) -> None:
    """Precedes the start of a worker whose endpoint `cronoq_server` would replace."""
    for guard in GUARDS[-1:]:
        guard(endpoint)
