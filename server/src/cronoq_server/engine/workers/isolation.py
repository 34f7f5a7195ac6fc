"""Keeps tasks that may kill their worker away from each other.

The tasks of a worker that dies are retried together, and would die together again until all are
dead-lettered. After two such attempts in a row a task is a *suspect*, and a worker runs at most one
suspect at a time. So only the culprit uses up its budget, and one crash slows nothing down.
"""

from __future__ import annotations

from cronoq_server.engine.core.records import Session, Task, TimerKind
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import SECOND, Outcome, Status

RECHECK_AFTER = SECOND
"""How long a suspect stays excluded from a worker before that is looked at again."""

_WORKER_LOST = (Outcome.LEASE_EXPIRED, Outcome.WORKER_LOST)


def is_suspect(task: Task) -> bool:
    """Whether the last two attempts of a task that have ended both lost their worker."""
    if len(task.history) < 2:
        return False
    before, last = task.history[-2:]
    in_a_row = before.number + 1 == last.number >= task.attempt - 1
    return in_a_row and before.outcome in _WORKER_LOST and last.outcome in _WORKER_LOST


def _runs_suspect(session: Session) -> bool:
    return session.suspect is not None and session.suspect.session == session.number


def admit(unit: UnitOfWork, placed: list[tuple[Task, int]]) -> list[tuple[Task, int]]:
    """Returns the placements that may start. The others are excluded from their workers."""
    if not [task for task, _ in placed if task.history]:
        return placed
    admitted = []
    taken: set[int] = set()
    for task, number in placed:
        if task.history and is_suspect(task):
            session = unit.state.workers.sessions[number]
            if number in taken or _runs_suspect(session):
                _turn_away(unit, session, task)
                continue
            taken.add(number)
            session.suspect = task
        admitted.append((task, number))
    return admitted


def _turn_away(unit: UnitOfWork, session: Session, task: Task) -> None:
    _exclude(unit, session, task)
    session.turned_away.append(task)
    undo_placement(unit, session, task)
    unit.requeue(task)


def undo_placement(unit: UnitOfWork, session: Session, task: Task) -> None:
    """Frees what was taken for a task that has no lease yet. The caller requeues it."""
    state = unit.state
    if state.capacity.pools[task.spec.pool].settings.fair_share:
        state.placement.refund(task.spec.pool, task)
    state.placement.finished(task)
    state.capacity.resources.refund(task.demand.needs)
    unit.touched[session.number] = session


def _exclude(unit: UnitOfWork, session: Session, task: Task) -> None:
    until = unit.now.mono + RECHECK_AFTER
    task.refused(session.number, until)
    unit.state.timers.mono.arm(until, TimerKind.EXCLUSION, task)


def extend_exclusions(unit: UnitOfWork, task: Task) -> None:
    """Keeps a suspect excluded from the workers that still run another."""
    if is_suspect(task):
        for number, until in task.refusals:
            session = unit.state.workers.sessions.get(number)
            if until <= unit.now.mono and session is not None and _runs_suspect(session):
                _exclude(unit, session, task)


def admit_next(unit: UnitOfWork, session: Session) -> None:
    """Lets the longest waiting suspect have a worker whose own has ended."""
    if _runs_suspect(session):
        return
    session.suspect = None
    while session.turned_away:
        task = session.turned_away.popleft()
        if task.status == Status.READY and task.refusals:
            task.refused(session.number, unit.now.mono)
            unit.state.placement.lift_exclusions(task, task.excluded(unit.now.mono))
            return
