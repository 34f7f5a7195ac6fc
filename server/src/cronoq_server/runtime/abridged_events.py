"""Status events whose message only the store has, until they are sent to a watcher."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cronoq_server.engine.effects import StatusEvent
from cronoq_server.engine.insight.signature import headline
from cronoq_server.engine.model import FIRST_TERMINAL
from cronoq_server.engine.mutations import ABRIDGED, StatusChanged
from cronoq_server.runtime.evicted_histories import last_changes
from cronoq_server.runtime.named import finished_parts
from cronoq_server.stores.base import Store


def text_bytes(event: StatusEvent) -> int:
    """About what an event holds of the texts that can be long."""
    return len(event.message) + (len(event.failure.details_json) if event.failure else 0)


def abridge(end: StatusEvent) -> StatusEvent:
    """The event of a stored end, without the texts that `complete_events` puts back."""
    short = headline(end.message) + ABRIDGED
    return replace(end, message=short, failure=None) if len(short) < text_bytes(end) else end


async def complete_events(store: Store, events: Sequence[StatusEvent]) -> list[StatusEvent]:
    """The events with their whole messages.

    The task may have moved on since. Its message is then in the history, under the event's attempt.
    The headline stays only if the task is deleted, or has failed 20 more times.

    Raises:
        Unavailable: The store can't be reached.
    """
    whole = list(events)
    places: dict[int, list[int]] = {}
    for at, event in enumerate(events):
        if event.message.endswith(ABRIDGED):
            places.setdefault(event.task_id, []).append(at)

    def put_back(change: StatusChanged) -> None:
        for at in places[change.task_id]:
            whole[at] = _completed(whole[at], change)
        if all(whole[at] is not events[at] for at in places[change.task_id]):
            del places[change.task_id]

    async def read_live(ids: list[int]) -> None:
        if not ids:
            return
        for change in (await last_changes(store, ids)).values():
            put_back(change)

    await read_live([i for i, ats in places.items() if events[ats[-1]].status < FIRST_TERMINAL])
    async for part in finished_parts(store, list(places)):
        for task in part.values():
            if task.change is not None:
                put_back(task.change)
    await read_live(list(places))  # they were redriven
    return whole


def _completed(event: StatusEvent, change: StatusChanged) -> StatusEvent:
    if not event.message.endswith(ABRIDGED):
        return event
    if event.status >= FIRST_TERMINAL and (change.status, change.at) == (event.status, event.at):
        return replace(event, message=change.message, failure=change.failure)
    line = event.message.removesuffix(ABRIDGED)
    for past in reversed(change.history):
        if past.number == event.attempt and line in past.message:
            return replace(event, message=past.message)
    return event
