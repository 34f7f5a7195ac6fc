"""Keeps the end that a redrive or a deletion removes, for watchers that have not seen it yet."""

from __future__ import annotations

from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.mutations import StoredTask, Tombstone


def stored_tombstone(stored: StoredTask) -> Tombstone:
    """The tombstone for the end that the store has."""
    end = stored.change
    assert end is not None
    return Tombstone(
        task_id=stored.task_id,
        position=stored.position,
        pool=stored.spec.pool,
        status=end.status,
        attempt=end.attempt,
        at=end.at,
        superseded_by=end.superseded_by,
        key=stored.spec.key,
        message=end.message,
        progress=end.progress,
        failure=end.failure,
    )


def save_tombstone(unit: UnitOfWork, task_id: int, stored: StoredTask | None) -> None:
    """Call this before the engine forgets the end, which may be newer than the one looked up."""
    if not unit.state.settings.store_tombstones:
        return
    ended = unit.state.tasks.finished.get(task_id)
    end = stored.change if stored is not None and stored.task_id == task_id else None
    if ended is None or (end and (end.status, end.at) == (ended.status, ended.finished_at)):
        assert stored is not None
        unit.others.append(stored_tombstone(stored))
        return
    unit.others.append(
        Tombstone(
            task_id=task_id,
            position=0,
            pool=ended.pool,
            status=ended.status,
            attempt=ended.attempt,
            at=ended.finished_at,
            superseded_by=ended.superseded_by,
            key=ended.key,
            message=ended.message,
            failure=ended.failure,
        )
    )
