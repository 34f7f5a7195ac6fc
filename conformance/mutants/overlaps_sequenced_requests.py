"""A client that sends sequenced tasks while earlier ones are unanswered. Breaks SR-02."""

from __future__ import annotations

from cronoq.client import _pool_batcher


def apply() -> None:
    """Treats all requests alike."""

    def may_send(self: _pool_batcher.PoolBatcher) -> bool:
        return bool(self._queue) and len(self._in_flight) < _pool_batcher.IN_FLIGHT_MAX

    _pool_batcher.PoolBatcher._may_send = may_send  # type: ignore[method-assign]
