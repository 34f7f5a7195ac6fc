"""A client that sends sequenced tasks to an older server in rows. Breaks SR-01."""

from __future__ import annotations

from cronoq.client import _batch, _pool_batcher


def apply() -> None:
    """Lets every task fall back."""

    def without_columns(self: _pool_batcher.PoolBatcher, batch: _batch.Batch, _: object) -> None:
        self._knows_columns = batch.is_sequenced = False

    _pool_batcher.PoolBatcher._without_columns = without_columns  # type: ignore[method-assign]
