"""Puts back the past attempts and messages that the engine has left to the store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.effects import TaskDetail, TaskView
from cronoq_server.engine.filters import passes
from cronoq_server.engine.model import TaskFilter
from cronoq_server.engine.mutations import (
    ABRIDGED,
    StatusChanged,
    StoredAttempts,
    made_whole,
    whole_history,
    whole_message,
)
from cronoq_server.runtime.named import finished_parts
from cronoq_server.stores.base import Batch, ChangeStore, Store

_TASKS_AT_ONCE: Final = 100
"""Few enough for long histories, and for a store that reads payloads with them."""


async def complete_batch(store: Store, batch: Batch) -> None:
    """Completes the partial changes of a batch; all earlier batches must be durable.

    Raises:
        Unavailable: The store can't be reached; the batch is unchanged.
    """
    ids = list(batch.partial)
    stored = await last_changes(store, ids)
    # Pruning may have moved a row during the read, so a miss is confirmed.
    if missing := [task_id for task_id in ids if task_id not in stored]:
        stored |= await _with_payloads(store, missing)
    for task_id in ids:
        batch.changed[task_id] = made_whole(batch.changed[task_id], stored.get(task_id))
    batch.partial.clear()


async def complete_view(store: Store, view: TaskView) -> TaskView:
    """The view of a live task with its whole message. Raises `Unavailable`."""
    if not view.message.endswith(ABRIDGED):
        return view
    stored = await _changes_or_ends(store, [view.task_id])
    return replace(view, message=_message_of(view, stored.get(view.task_id)))


async def complete_matches(store: Store, views: Sequence[TaskView], text: str) -> list[TaskView]:
    """The views of live tasks with their whole messages, without those that then lack the text.

    Raises:
        Unavailable: The store can't be reached.
    """
    abridged = [view for view in views if view.message.endswith(ABRIDGED)]
    if not abridged:
        return list(views)
    found, wanted = {view.task_id: view for view in views}, TaskFilter(text=text)
    for start in range(0, len(abridged), _TASKS_AT_ONCE):
        some = abridged[start : start + _TASKS_AT_ONCE]
        stored = await _changes_or_ends(store, [view.task_id for view in some])
        for view in some:
            message = _message_of(view, stored.get(view.task_id))
            if passes(view.spec, view.status, wanted, message.removesuffix(ABRIDGED)):
                found[view.task_id] = replace(view, message=message)
            else:
                del found[view.task_id]
    return list(found.values())


async def complete_detail(store: Store, detail: TaskDetail) -> TaskDetail:
    """The detail of a live task with its whole history and message. Raises `Unavailable`."""
    if not detail.attempts or not isinstance(detail.attempts[0], StoredAttempts):
        return detail
    view = detail.view
    stored = (await _with_payloads(store, [view.task_id])).get(view.task_id)
    history = whole_history(detail.attempts, stored)
    return replace(
        detail,
        view=replace(view, message=_message_of(view, stored)),
        attempts=tuple([past for past in history if past.number <= view.attempt]),
    )


async def last_changes(store: Store, ids: list[int]) -> dict[int, StatusChanged]:
    """The last changes of these live tasks, by id. Raises `Unavailable`."""
    if isinstance(store, ChangeStore):
        return await store.load_changes(ids)
    return await _with_payloads(store, ids)


async def _changes_or_ends(store: Store, ids: list[int]) -> dict[int, StatusChanged]:
    """The last changes of tasks that may have ended since the engine answered."""
    found = await last_changes(store, ids)
    async for part in finished_parts(store, [task_id for task_id in ids if task_id not in found]):
        found |= {task.task_id: task.change for task in part.values() if task.change is not None}
    return found


def _message_of(view: TaskView, stored: StatusChanged | None) -> str:
    """The view's whole message, which is in the history if the task has moved on since."""
    message = whole_message(view.message, stored)
    if stored is not None and message.endswith(ABRIDGED):
        line = message.removesuffix(ABRIDGED)
        for past in reversed(stored.history):
            if past.number <= view.attempt and line in past.message:
                return past.message
    return message


async def _with_payloads(store: Store, ids: list[int]) -> dict[int, StatusChanged]:
    """Also finds the tasks that have ended."""
    found: dict[int, StatusChanged] = {}
    for start in range(0, len(ids), _TASKS_AT_ONCE):
        tasks = await store.load_tasks(ids[start : start + _TASKS_AT_ONCE])
        found |= {task.task_id: task.change for task in tasks if task.change is not None}
    return found
