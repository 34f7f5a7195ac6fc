"""Checks that leaving histories to the store loses none of their attempts."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from cronoq_server.engine.mutations import ABRIDGED, HISTORY_MAX, StatusChanged, StoredAttempts
from cronoq_server.stores.base import Batch

INVARIANT = "past attempts are stored whole"


def check_histories(
    stored: Mapping[int, StatusChanged], batch: Batch, broken: Callable[[str, str], object]
) -> None:
    """Each change continues the stored history of its task; a redrive marks its last attempt."""
    for task_id, change in batch.changed.items():
        before = stored[task_id].history if task_id in stored else ()
        if before and change.put_back != stored[task_id].put_back:
            before = (*before[:-1], replace(before[-1], was_last=True))
        added = tuple(past for past in change.history if past not in before)
        if added and added[0].repeats and before:  # it stands for the snoozes before it too
            before = tuple(p for p in before if p.number < added[0].number - added[0].repeats)
        if (
            change.history != (before + added)[-HISTORY_MAX:]
            or any(isinstance(past, StoredAttempts) for past in added)
            or change.message.endswith(ABRIDGED)
        ):
            broken(INVARIANT, f"task {task_id}: {before} -> {change}")
