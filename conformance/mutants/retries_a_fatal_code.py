"""A worker that goes on asking although no retry can change the answer. Breaks RR-06."""

from __future__ import annotations

from cronoq.worker import _reconnect


def apply() -> None:
    """Treats every code as retryable."""
    _reconnect.FATAL_CODES = frozenset()
