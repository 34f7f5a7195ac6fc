"""Deletes the finished tasks that match a filter."""

from __future__ import annotations

from typing import Final

from cronoq_server.engine.filters import passes
from cronoq_server.engine.model import TaskFilter, TaskRef
from cronoq_server.engine.mutations import HoldRemoved, TaskDeleted
from cronoq_server.engine.tasks.tombstones import stored_tombstone
from cronoq_server.rescue.backlog import Backlog
from cronoq_server.stores.base import FinishedQuery, MeasuringStore
from cronoq_server.stores.deletion_budget import budget_bytes

UNFINISHED: Final = "they have not ended; cancel them first"
PARENTS: Final = "an unfinished task depends on them"
RELEASES: Final = "some tasks hold their sequences; deleting them lets the next tasks run"

_PAGE: Final = 200
"""Few enough for the longest histories."""


async def delete(backlog: Backlog, wanted: TaskFilter) -> None:
    """Raises `StoreError`; what was committed until then stays."""
    parents: set[TaskRef] = set()  # recovery would take a missing one as satisfied
    holds: set[int] = set()
    async for chunk in backlog.chunks():
        holds.update(hold.task_id for hold in chunk.holds)
        for task in chunk.live:
            parents.update(edge.target for edge in task.spec.dependencies)
            if passes(task.spec, 0, wanted, "" if task.change is None else task.change.message):
                backlog.left[UNFINISHED] += 1
    query = FinishedQuery(filter=wanted, limit=_PAGE)
    store, room = backlog.store, budget_bytes()
    while True:
        page = await store.find_finished(query)
        ids = [task.task_id for task in page.tasks]
        sizes = await store.measure_stored(ids) if isinstance(store, MeasuringStore) else {}
        for task in page.tasks:
            end = task.change
            if end is None or not passes(task.spec, end.status, wanted, end.message, end.at):
                continue
            if task.task_id in parents or (task.spec.key and task.spec.key in parents):
                backlog.left[PARENTS] += 1
                continue
            if task.task_id in holds:
                backlog.warnings.add(RELEASES)
                backlog.write([HoldRemoved(task.task_id)])
            if store.capabilities.tombstones:
                backlog.write([stored_tombstone(task)])
            backlog.write([TaskDeleted(task.task_id)])
            backlog.count(task.spec)
            room -= sizes.get(task.task_id, 0)
            if room <= 0 or backlog.is_full:
                await backlog.commit()
                room = budget_bytes()
        if not page.next_after:
            await backlog.commit()
            return
        query = query.behind(page)
