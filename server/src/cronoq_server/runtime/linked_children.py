"""Adds the children that only the store's links name; see `ChildLinked`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cronoq_server.engine.core.records import CHILDREN_SHOWN
from cronoq_server.engine.effects import TaskDetail
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.stores.base import ChildStore, Store


async def linked_children(store: Store, ids: Sequence[int]) -> dict[int, list[int]]:
    """The first linked children of these tasks. Raises `Unavailable`."""
    if ids and isinstance(store, ChildStore) and store.capabilities.children:
        return await store.load_children(ids, CHILDREN_SHOWN)
    return {}


async def detail_with_children(store: Store, detail: TaskDetail) -> TaskDetail:
    """Raises `Unavailable`."""
    task_id = detail.view.task_id
    linked = await linked_children(store, [task_id])
    return replace(detail, children=_first(detail.children, linked[task_id])) if linked else detail


async def ends_with_children(store: Store, tasks: Sequence[StoredTask]) -> list[StoredTask]:
    """Raises `Unavailable`."""
    linked = await linked_children(store, [task.task_id for task in tasks])
    return [
        replace(task, change=replace(end, children=_first(end.children, linked[task.task_id])))
        if task.task_id in linked and (end := task.change) is not None
        else task
        for task in tasks
    ]


def _first(known: Iterable[int], linked: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted({*known, *linked})[:CHILDREN_SHOWN])
