"""Pausing a kind: its tasks keep their places and bookings, and take no slot or permit."""

from __future__ import annotations

from typing import Final

from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done
from cronoq_server.engine.events import SetKindPaused
from cronoq_server.engine.kinds.declaring import pool_refusal, store_refusal
from cronoq_server.engine.model import ErrorReason, Refusal
from cronoq_server.engine.mutations import DeclarationsChanged, PausedKind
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
        _update_paused_bookings(state, event)
        row = PausedKind(pool, name)
        if event.paused:
            unit.others.append(DeclarationsChanged((row,)))
        else:
            unit.others.append(DeclarationsChanged(removed=(row.key,)))
    prefetched = state.workers.prefetched(pool) if event.paused else ()
    answer_after(unit, event, Done(True), (task for task in prefetched if task.spec.kind == name))


def _update_paused_bookings(state: State, event: SetKindPaused) -> None:
    bookings = state.capacity.pools[event.pool].paused_bookings
    update = bookings.add if event.paused else bookings.remove
    for task_id, stretch in state.starts.booked.items():
        spec = state.tasks.live[task_id].spec
        if spec.kind == event.name and spec.pool == event.pool:
            update(*stretch)
