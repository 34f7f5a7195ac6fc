"""A client that sends sequenced tasks while earlier ones are unanswered. Breaks SR-02."""

from __future__ import annotations

from cronoq.client import _coalesce


def apply() -> None:
    """Treats all requests alike."""

    def may_send(self: _coalesce._PoolBatcher) -> bool:
        return bool(self._queue) and len(self._in_flight) < _coalesce.IN_FLIGHT_MAX

    _coalesce._PoolBatcher._may_send = may_send  # type: ignore[method-assign]
