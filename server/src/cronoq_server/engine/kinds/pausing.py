"""Pausing a kind: its tasks keep their places, and take no slot, permit or booking meanwhile."""

from __future__ import annotations

from typing import Final

from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done
from cronoq_server.engine.events import SetKindPaused
from cronoq_server.engine.kinds.declaring import pool_refusal, store_refusal
from cronoq_server.engine.model import ErrorReason, Refusal, Status
from cronoq_server.engine.mutations import DeclarationsChanged, PausedKind
from cronoq_server.engine.schedules.starts import book_again
from cronoq_server.engine.workers.undecided import answer_after

PAUSED_MAX: Final = 10_000


def set_paused(unit: UnitOfWork, event: SetKindPaused) -> None:
    """Pauses or resumes a kind; running attempts go on."""
    state, pool, name = unit.state, event.pool, event.name
    if refusal := store_refusal(state) or pool_refusal(state, pool):
        unit.reply(event.call, refusal)
        return
    paused = state.capacity.paused_kinds
    if ((pool, name) in paused) != event.paused:
        if event.paused and len(paused) >= PAUSED_MAX:
            text = f"name: there would be too many paused kinds, the limit is {PAUSED_MAX}"
            details = (("field", "name"), ("limit", str(PAUSED_MAX)))
            unit.reply(event.call, Refusal(ErrorReason.TOO_LARGE, text, details))
            return
        state.capacity.set_kind_paused(pool, name, event.paused)
        row = PausedKind(pool, name)
        if event.paused:
            _release_bookings(state, pool, name)
            unit.others.append(DeclarationsChanged((row,)))
        else:
            _restore_bookings(state, pool, name)
            unit.others.append(DeclarationsChanged(removed=(row.key,)))
    prefetched = state.workers.prefetched(pool) if event.paused else ()
    answer_after(unit, event, Done(True), (task for task in prefetched if task.spec.kind == name))


def _release_bookings(state: State, pool: str, name: str) -> None:
    for task in [state.tasks.live[task_id] for task_id in state.starts.booked]:
        if task.spec.kind == name and task.spec.pool == pool and task.status != Status.RUNNING:
            state.unbook(task)


def _restore_bookings(state: State, pool: str, name: str) -> None:
    """Only a pool with a `max` has bookings. No index leads to a kind's tasks, so this scans."""
    if state.capacity.pools[pool].settings.max is None:
        return
    for task in state.tasks.live.values():
        if task.miss_at is not None and not task.attempt and task.id not in state.starts.booked:
            spec = task.spec
            if spec.kind == name and spec.pool == pool:
                book_again(state, task)
