"""Guards the calls other than submits that can add much to the engine's memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.memory import limits, upkeep
from cronoq_server.engine.model import BulkAction
from cronoq_server.engine.tasks.bulk import candidates, redrive_candidates

PAGE_HISTORY_BYTES: Final = 8 * 1024 * 1024
"""Bytes of evicted histories that one page of a bulk cancel may have to write again."""

PAGE_SUBTASKS: Final = 10_000
"""About how many subtasks one page may cancel with their starters."""

SCHEDULE_RESERVE_BYTES: Final = 1024 * 1024
"""Room for new schedules beyond the ceiling.

A worker gives up if a schedule that it declares is refused, and it takes workers to free memory.
"""

_OF_LIVE_TASKS: Final = (BulkAction.CANCEL, BulkAction.RESCHEDULE)

GUARDED: Final = (
    events.Redrive,
    events.Bulk,
    events.Signal,
    events.PutSchedule,
    events.TriggerSchedule,
    events.BackfillSchedule,
)


def guarded(handler: Callable[[UnitOfWork, Any], None]) -> Callable[[UnitOfWork, Any], None]:
    """A handler of one of `GUARDED` that refuses its call beyond `limits.ceiling`."""

    def handle(unit: UnitOfWork, event: Any) -> None:
        state = unit.state
        if not limits.is_overdrawn(state):
            state.memory.reserve_used = 0
        elif _adds(state, event) and not _take_reserve(state, event):
            unit.reply(event.call, limits.full_refusal(state))
            return
        if type(event) is events.Bulk and event.action in _OF_LIVE_TASKS and not event.dry_run:
            event = replace(event, limit=min(event.limit, _cancels_at_once(state)))
        handler(unit, event)

    return handle


def _take_reserve(state: State, event: events.Event) -> bool:
    """Charges a new schedule to the reserve; returns whether it fitted."""
    if not isinstance(event, events.PutSchedule):
        return False
    used = state.memory.reserve_used + upkeep.SCHEDULE + len(event.spec.template.payload)
    if used > SCHEDULE_RESERVE_BYTES:
        return False
    state.memory.reserve_used = used
    return True


def _cancels_at_once(state: State) -> int:
    """A step's mutations are in memory until they are committed, so heavy pages are short."""
    by_history = PAGE_HISTORY_BYTES // max(1, state.memory.abridger.largest)
    subtasks = len(state.steps.subtasks)
    if subtasks <= PAGE_SUBTASKS:
        return by_history
    starters = sum(pool.suspended for pool in state.capacity.pools.values())
    return max(1, min(by_history, PAGE_SUBTASKS * starters // subtasks))


def _adds(state: State, event: events.Event) -> bool:
    if isinstance(event, events.Bulk):
        if event.dry_run:
            return False
        # An empty page passes, since its cursor may lead to a shard that has room.
        if event.action == BulkAction.RETRY:
            return any(not task.spec.starter for task in redrive_candidates(state, event))
        # A new priority takes a journal for each task. A new start may let tasks end.
        return bool(event.change and event.change.priority and candidates(state, event)[0])
    if isinstance(event, events.Redrive):
        return not event.dry_run
    if isinstance(event, events.PutSchedule):
        return event.spec.name not in state.schedules.by_name
    if isinstance(event, events.Signal):
        # A signal for a task with a journal may let it end, and its mailbox is bounded.
        task = state.tasks.resolve(event.target, event.scope)
        return isinstance(task, Task) and task.id not in state.steps.journals
    return True
