"""Lets a task become scheduled or ready only on its turn.

It is a task's turn while it is the head of its sequence and no aborted handler of the sequence may
still run. Until then it is blocked: in no queue, with no timer for its start and no booking.
Whoever gives it its turn puts it into `unit.unblocked`.
"""

from __future__ import annotations

from collections.abc import Iterable

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Status
from cronoq_server.engine.schedules.starts import book_again

_BLOCKED = Status.BLOCKED


def on_their_turn(unit: UnitOfWork, tasks: Iterable[Task]) -> list[Task]:
    """Blocks the tasks whose turn has not come, and returns the others."""
    state = unit.state
    sequence_of, booked = state.sequences.of, state.starts.booked
    passing: list[Task] = []
    blocked: list[Task] = []
    for task in tasks:
        if not task.spec.sequence:
            passing.append(task)
            continue
        sequence = sequence_of(task.spec)
        if sequence.head is task and not sequence.handlers:
            passing.append(task)
            if task.miss_at is not None and not task.attempt and task.id not in booked:
                book_again(state, task)
            continue
        if booked:
            state.unbook(task)
        if not task.status:
            blocked.append(task)
        elif task.status != _BLOCKED:
            unit.transition(task, Cause.WAITS_FOR_TURN)
    if blocked:
        unit.transition_all(blocked, Cause.WAITS_FOR_TURN)
    return passing


def inherit_ages(unit: UnitOfWork, tasks: Iterable[Task]) -> None:
    """Gives tasks that become ready the queue age of those that they superseded."""
    to_mono = unit.now.mono - unit.now.wall
    for task in tasks:
        inherited = task.spec.inherited
        if inherited and inherited.ready_at is not None and not (task.attempt or task.put_back):
            task.since = min(task.since, inherited.ready_at + to_mono)
