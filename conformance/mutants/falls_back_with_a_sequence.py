"""A client that sends sequenced tasks to an older server in rows. Breaks SR-01."""

from __future__ import annotations

from cronoq.client import _coalesce


def apply() -> None:
    """Lets every task fall back."""

    def without_columns(self: _coalesce._PoolBatcher, batch: _coalesce._Batch, _: object) -> None:
        self._knows_columns = batch.is_sequenced = False

    _coalesce._PoolBatcher._without_columns = without_columns  # type: ignore[method-assign]
