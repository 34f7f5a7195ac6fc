"""Reads one page of a bulk redrive from the store.

A batch or an awaited key can give a parent a higher id than its child. A page does not end between
the two, so that the next page needs nothing but its cursor, even on another leader. It ends before
such a child, or, if it would then be empty, grows beyond its size, but not the caller's limit.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.engine import Engine
from cronoq_server.engine.events import Bulk
from cronoq_server.engine.insight.queries import within
from cronoq_server.engine.model import TaskRef
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.tasks.bulk import matches_redrive
from cronoq_server.engine.tasks.redrive import REDRIVABLE
from cronoq_server.runtime.histories import BYTES_AT_ONCE, HistoryLoader, task_bytes
from cronoq_server.runtime.linked_children import ends_with_children
from cronoq_server.runtime.named import find_outlines, finished_parts, split_for_loading
from cronoq_server.stores.base import FinishedQuery, Store

PAYLOADS_AT_ONCE: Final = 50
"""Most tasks to be redriven that one query reads whole."""

GROWTH: Final = 200
"""Tasks that one query finds for a page that grows."""

TASKS_MAX: Final = 10_000
"""A page is one step of the engine, so it grows no further than the highest `limits.max_list`."""


async def parents_of(store: Store, tasks: Sequence[StoredTask]) -> dict[TaskRef, StoredTask]:
    """Loads the finished parents of tasks to be redriven, whose edges are checked again."""
    names = dict.fromkeys(edge.target for task in tasks for edge in task.spec.dependencies)
    return await find_outlines(store, names)


class RedrivePage:
    """The lookup of one page."""

    def __init__(self, engine: Engine, store: Store, loader: HistoryLoader, event: Bulk) -> None:
        self._engine = engine
        self._store = store
        self._loader = loader
        self._event = event
        self._wanted = within(event.filter, event.scope)
        self._parents: dict[TaskRef, StoredTask] = {}

    async def read(self) -> Bulk:
        """The event with its whole tasks, their parents and their histories."""
        event = self._event
        tasks, following, lacks_parents = await self._tasks()
        has_lost_pages = event.dry_run and event.revived is None
        earlier = {one.task_id for one in self._parents.values() if one.task_id <= event.after}
        return replace(
            event,
            found=tuple(await ends_with_children(self._store, tasks)),
            found_next=following,
            parents=self._parents,
            earlier_parents=await self._selected(earlier if has_lost_pages else ()),
            lacks_parents=lacks_parents,
            histories=self._loader.histories,
        )

    async def _tasks(self) -> tuple[list[StoredTask], int, bool]:
        """The tasks, their cursor, and whether the page is too large to reach all parents."""
        event, loader = self._event, self._loader
        tasks: list[StoredTask] = []
        reach = 0  # the highest selected parent so far
        complete = 0  # how many of the first tasks need no later one
        size = 0
        room = event.caller_limit or TASKS_MAX  # subtasks and superseded tasks take none
        part, following = await self._part(event.after, event.limit)
        is_growing = False
        while True:
            for task, last_parent in zip(part, await self._last_parents(part), strict=True):
                if task.task_id > reach:
                    complete = len(tasks)
                if is_growing or loader.is_full or not room:
                    if complete:
                        return tasks[:complete], tasks[complete - 1].task_id, False
                    if not room or len(tasks) >= TASKS_MAX or not loader.may_grow(size):
                        return tasks, tasks[-1].task_id, True
                tasks.append(task)
                reach, size = max(reach, last_parent), size + task_bytes(task)
                if not task.spec.starter:
                    room -= matches_redrive(task, self._wanted)
                    await loader.add(task, event.rewind)
            is_short = len(tasks) == room == event.limit < GROWTH and size < BYTES_AT_ONCE
            if following and part and is_short:
                # None was selected, and a low limit would take a call for every few such tasks.
                part, following = await self._part(following, GROWTH)
                continue
            if not following or reach <= following:
                return tasks, following, False
            if complete:
                return tasks[:complete], tasks[complete - 1].task_id, False
            part, following = await self._part(following, GROWTH, stop_at=reach)
            is_growing = True

    async def _part(self, after: int, limit: int, stop_at: int = 0) -> tuple[list[StoredTask], int]:
        """The next tasks, up to `BYTES_AT_ONCE` of payloads, and their cursor."""
        wanted = self._wanted
        statuses = tuple(s for s in REDRIVABLE if not wanted.statuses or s in wanted.statuses)
        if not statuses:
            return [], 0
        query = FinishedQuery(
            filter=replace(wanted, statuses=statuses), after=after, limit=limit, stop_at=stop_at
        )
        page = await self._store.find_finished(query)
        ids = [task.task_id for task in page.tasks]
        whole: list[StoredTask] = []
        size = 0
        for start in range(0, len(ids), PAYLOADS_AT_ONCE):
            for part in await split_for_loading(self._store, ids[start : start + PAYLOADS_AT_ONCE]):
                some = await self._store.load_tasks(part)
                whole += sorted(some, key=lambda task: task.task_id)
                size += sum(len(task.spec.payload) for task in some)
                if size >= BYTES_AT_ONCE and part[-1] != ids[-1]:
                    return whole, part[-1]
        return whole, page.next_after

    async def _last_parents(self, tasks: Sequence[StoredTask]) -> list[int]:
        """Loads their parents; returns for each task the last selected one behind it, or 0."""
        self._parents |= await parents_of(self._store, tasks)
        later = [
            {i for i in self._engine.ended_parents(task, self._parents) if i > task.task_id}
            for task in tasks
        ]
        selected = await self._selected({i for ids in later for i in ids})
        return [max(ids & selected, default=0) for ids in later]

    async def _selected(self, parents: Collection[int]) -> frozenset[int]:
        """Those parents that the redrive selects; their outlines lack what a filter reads."""
        ids = {
            one.task_id
            async for part in finished_parts(self._store, parents)
            for one in part.values()
            if not one.spec.starter and matches_redrive(one, self._wanted)
        }
        return frozenset(filter(self._event.covers, ids))
