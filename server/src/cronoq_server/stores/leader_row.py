"""Checks of the leader and identity rows that both SQL stores share."""

from __future__ import annotations

from cronoq_server.stores.base import Fenced, Misconfigured, Unusable

_MISSING = "the table cronoq_leader is empty: rebuild its row with `cronoq-server raise-epoch`"


def required[T](row: T | None) -> T:
    """Returns what was read from the leader row; raises `Misconfigured` if it is missing."""
    if row is None:
        raise Misconfigured(_MISSING)
    return row


def check_holder(row: tuple[int, str | None] | None, epoch: int, holder: str) -> None:
    """Raises `Fenced` unless the leader row names this term."""
    if row is None:
        raise Fenced(_MISSING)
    if tuple(row) != (epoch, holder):
        raise Fenced(f"epoch {epoch} is over, {row[0]} is the last one")


def check_shard(row: tuple[int | None] | None, shard: int | None) -> None:
    """Raises `Unusable` if there is an identity row and it names another shard."""
    if row is not None and row[0] != shard:
        raise Unusable(f"this store belongs to shard {row[0] or 'none'}, not to {shard or 'none'}")
