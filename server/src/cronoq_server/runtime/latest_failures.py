"""Reads this shard's failures from the latest end back.

A listing goes by id, so it must pass every newer task that was cancelled, however long ago. In the
order of their ends, only those of the window are in the way.
"""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.effects import Page, TaskView
from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.insight.views import stored_view
from cronoq_server.engine.model import TaskFilter
from cronoq_server.runtime.forgotten import forgotten_among
from cronoq_server.stores.base import LATEST, FinishedQuery, Store

PAGE = 500


async def latest_failures(store: Store, wanted: TaskFilter, most: int) -> Page:
    """Those of the filter's pools, without forgotten subtasks; `next_after` says if there are more.

    Raises:
        StoreError: The store cannot be read.
    """
    # Pools are compared here, since a filter on specs would shorten the store's windows.
    query = FinishedQuery(filter=replace(wanted, pools=()), ended_until=LATEST, limit=PAGE)
    found: list[TaskView] = []
    while True:
        page = await store.find_finished(query)
        tasks = [task for task in page.tasks if task.spec.pool in wanted.pools]
        starters = {
            task.task_id: task.spec.starter
            for task in tasks
            if task.spec.starter and not is_compensation(task.spec)
        }
        forgotten = await forgotten_among(store, starters)
        for task in tasks:
            if len(found) == most:
                return Page(tuple(found), task.task_id)
            if task.task_id not in forgotten:
                found.append(stored_view(task))
        if not page.next_after:
            return Page(tuple(found), 0)
        query = query.behind(page)
